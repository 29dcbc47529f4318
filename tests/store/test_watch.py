"""A watch misses nothing, repeats nothing, and says so when it cannot go on."""

import asyncio
import gc
from itertools import pairwise

import pytest

from clusterconsensus.store import CompactedError, Put
from clusterconsensus.store.operations import Compact, Delete, Follow, Range
from clusterconsensus.store.state import StoreState
from clusterconsensus.store.watch import MAX_WAITING_REVISIONS
from tests.store.test_state import Store


def test_it_begins_in_the_past_and_goes_on_in_the_future():
    async def main():
        store = Store()
        for number in range(3):
            store(Put(b"k%d" % number))
        watch = store.state.watches.open(b"k", b"l", 3)
        seen = [await anext(watch), await anext(watch)]
        waiting = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(0)
        store(Put(b"other"))
        store(Delete(b"k0", b"k2"))
        seen.append(await waiting)
        assert [(revision, len(events)) for revision, events in seen] == [(3, 1), (4, 1), (6, 2)]

    asyncio.run(main())


def test_a_slow_reader_misses_nothing_as_long_as_history_reaches_back():
    async def main():
        store = Store()
        watch = store.state.watches.open(b"k", b"l", 0)
        store(Put(b"k"))
        assert (await anext(watch))[0] == 2
        for _ in range(3 * MAX_WAITING_REVISIONS):
            store(Put(b"k"))
        seen = [(await anext(watch))[0] for _ in range(3 * MAX_WAITING_REVISIONS)]
        assert all(after == before + 1 for before, after in pairwise(seen))
        for _ in range(2 * MAX_WAITING_REVISIONS):
            store(Put(b"k"))
        store(Compact(store.state.space.revision))
        backlog = [(await anext(watch))[0] for _ in range(MAX_WAITING_REVISIONS)]
        assert backlog[0] == seen[-1] + 1
        with pytest.raises(CompactedError, match="the oldest is"):
            await anext(watch)

    asyncio.run(main())


def test_a_watch_that_nobody_reads_any_more_costs_nothing():
    async def main():
        store = Store()
        for _ in range(100):
            store.state.watches.open(b"k", b"k\0", 0)
            store.state.watches.open(b"k", b"l", 0)
        gc.collect()
        assert len(store.state.watches) == 0

    asyncio.run(main())


def test_following_from_outside_tells_where_to_go_on():
    async def main():
        store = Store()
        store(Put(b"k"))
        store(Put(b"other"))
        found = await store.state.query(Follow(b"k", revision=1, seconds=0))
        assert [revision for revision, _ in found.revisions] == [2]
        found = await store.state.query(Follow(b"k", revision=found.next, seconds=0))
        assert (found.revisions, found.next) == ((), 4)
        waiting = asyncio.ensure_future(store.state.query(Follow(b"k", revision=found.next)))
        await asyncio.sleep(0)
        store(Put(b"k"))
        assert [revision for revision, _ in (await waiting).revisions] == [4]
        assert store.state.query(Range(b"k")).kvs[0].version == 2

    asyncio.run(main())


def test_single_keys_that_nobody_watches_any_more_are_forgotten():
    async def main():
        state = StoreState()
        for number in range(1_000):
            state.watches.open(b"left %d" % number, b"left %d\0" % number, 0)
            follow = Follow(b"asked %d" % number, seconds=0.0)
            await state.query(follow)
        assert not state.watches._watches

    asyncio.run(main())
