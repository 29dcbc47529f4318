"""A watch delivers each event exactly once, and raises an error if it cannot continue."""

import asyncio
import gc
import io
from functools import partial
from itertools import islice, pairwise
from random import Random

import pytest

from clusterconsensus.errors import BrokenInvariantError
from clusterconsensus.state import whole
from clusterconsensus.store import CompactedError, Put, Transaction
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.member.watch import MAX_WAITING_REVISIONS
from clusterconsensus.store.model.operations import Compact, Delete, Follow, Range
from clusterconsensus.store.replicated.history import events_in
from tests.store.random_changes import KEYS
from tests.store.states import Store
from tests.support.patience import PATIENCE
from tests.support.searches import how_many


def test_watch_from_a_past_revision_continues_with_new_events():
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


def test_slow_watcher_misses_no_events_until_history_is_compacted():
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


def test_unreferenced_watch_is_removed():
    async def main():
        store = Store()
        for _ in range(100):
            store.state.watches.open(b"k", b"k\0", 0)
            store.state.watches.open(b"k", b"l", 0)
        gc.collect()
        assert len(store.state.watches) == 0

    asyncio.run(main())


def test_follow_returns_the_revision_to_resume_from():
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


def test_ended_single_key_watches_leave_no_index_entries():
    async def main():
        state = StoreState()
        for number in range(1_000):
            state.watches.open(b"left %d" % number, b"left %d\0" % number, 0)
            follow = Follow(b"asked %d" % number, seconds=0.0)
            await state.query(follow)
        assert not state.watches._watches

    asyncio.run(main())


@pytest.mark.essential
@pytest.mark.search
@pytest.mark.sample(3, "seed")
@pytest.mark.parametrize("seed", range(how_many(10, 300)))
def test_watches_report_exactly_their_revisions_across_installs_and_compactions(seed, monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.replicated.history.SEGMENT_EVENTS", 8)
    monkeypatch.setattr("clusterconsensus.store.replicated.history.SCANNED_EVENTS", 2)
    monkeypatch.setattr("clusterconsensus.store.member.watch.MAX_DISPATCHED_EVENTS", 10)
    rng, master, member, log, watches = Random(seed), Store(), Store(), [], {}
    hub, lagging, ready = member.state.watches, False, set()
    hub.max_waiting = 3

    def read(watch, count):
        start, seen = watches[watch]
        try:
            seen += islice(iter(watch.poll, None), count)
        except CompactedError:
            assert watch.progress + 1 < member.state.space.compacted
            del watches[watch]
        assert seen == [
            (number, selected)
            for number, events in log
            if start <= number <= watch.progress
            and (selected := events_in(events, watch.first, watch.end))
        ]

    for step in range(1, 120):
        first, revision = rng.choice(KEYS), master.state.space.revision
        start = max(1, revision + rng.randrange(-9, 4))
        watch = hub.open(first, rng.choice([None, first + b"\0", rng.choice(KEYS)]), start)
        watch.on_ready = partial(ready.add, watch)
        watches[watch] = start, []
        ready.add(watch)
        cleared = [Delete(rng.choice(KEYS), b"\0")] * rng.randrange(2)
        changes = [Transaction((), (*cleared, *map(Put, rng.sample(KEYS, rng.randint(1, 3)))))]
        changes += [Compact(revision - 9)] * (step % 25 == 0)
        for change in changes:
            for store in [master] if lagging else [master, member]:
                store(change)
        log.append(master.state.space.history[-1])
        if lagging and rng.random() < 0.3:
            member.state.install(io.BytesIO(whole(master.state.snapshot())))
            lagging = False
        lagging |= rng.random() < 0.1
        if step % 7 == 0:
            hub.trim()
        read(rng.choice(list(watches)), 2)
        for each in rng.sample(list(watches), min(2, len(watches))):
            if each.progress < member.state.space.revision:
                assert each in ready
            ready.discard(each)
            read(each, None)
            assert each not in watches or each.progress == member.state.space.revision


def test_install_in_another_thread_wakes_a_waiting_reader():
    async def main():
        master, member = Store(), Store()
        master(Put(b"k"))
        reader = asyncio.ensure_future(anext(member.state.watches.open(b"k", b"l", 0)))
        await asyncio.sleep(0)
        await asyncio.to_thread(member.state.install, io.BytesIO(whole(master.state.snapshot())))
        assert (await asyncio.wait_for(reader, PATIENCE))[0] == 2

    asyncio.run(main())


def test_restore_ends_old_watches_and_keeps_the_keys():
    store = Store()
    store(Put(b"k"))
    watch = store.state.watches.open(b"k", b"l", 0)
    store.state.on_cluster_restored(10**15)
    assert store(Put(b"k", want_previous=True)).previous.mod_revision == 2
    with pytest.raises(CompactedError):
        watch.poll()
    assert store.state.watches.open(b"k", b"l", 10**15).poll()[0] == 10**15 + 1


def test_stalled_reader_does_not_keep_compacted_events():
    store = Store()
    stalled, prompt, idle = (store.state.watches.open(key, b"z", 0) for key in (b"k", b"k", b"x"))
    for change in (Put(b"k"), Put(b"k"), Compact(3)):
        store(change)
    store.state.watches.trim()
    assert prompt.poll()[0] == 2
    store.state.watches.trim()
    with pytest.raises(CompactedError):
        stalled.poll()
    assert (prompt.poll()[0], idle.poll(), idle.progress) == (3, None, 3)


def test_failing_callback_ends_the_watch_but_not_the_change(caplog):
    store = Store()
    watch = store.state.watches.open(b"k", b"l", 0)
    watch.on_ready = lambda: 1 / 0
    assert store(Put(b"k")).revision == watch.poll()[0]
    with pytest.raises(BrokenInvariantError, match="ZeroDivisionError"):
        watch.poll()
    assert "failed to notify" in caplog.text


def test_put_is_not_compared_with_every_watched_prefix():
    comparisons = []

    class Key(bytes):
        def __lt__(self, other):
            comparisons.append(other)
            return bytes(self) < other

    store = Store()
    watches = [store.state.watches.open(b"%04d/" % n, b"%04d0" % n, 0) for n in range(2_000)]
    store(Put(Key(b"1000/x")))
    assert [n for n, watch in enumerate(watches) if watch.poll()] == [1_000]
    assert 0 < len(comparisons) < 100
    for watch in watches:
        watch.close()
    assert store.state.watches._ranges._root is None
