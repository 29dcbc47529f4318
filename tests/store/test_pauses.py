"""The work of a change does not grow with the store, whatever its member did before."""

import asyncio
import gc
import sys

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context
from clusterconsensus.store import StoreState, sharded
from clusterconsensus.store.model.atomic_operations import (
    Append,
    CacheAction,
    CacheWrite,
    Enqueue,
    Take,
)
from clusterconsensus.store.model.layout import waiter_name
from clusterconsensus.store.model.operations import (
    Compact,
    Delete,
    Put,
    Transaction,
)
from clusterconsensus.store.replicated import history, indexes, keyspace
from clusterconsensus.util import memory
from tests.store.states import reloaded, work

SIZES = (100, 1000)


def apply(state, change):
    return state.apply(change, Context(state.space.revision, 0, 1.0, 1, level=FEATURE_LEVEL))


def filled(changes):
    state = StoreState()
    for change in changes:
        apply(state, change)
    return state


def assert_constant(states, change):
    small, large = (work(apply, state, change) for state in states)
    assert large < small + 50


def waiters(count, prefix=b"lock/a/", first=1):
    return [Enqueue(prefix, waiter_name(id), b"", id, 9) for id in range(first, first + count)]


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [reloaded, lambda state: state], ids=["restarted", "running"])
@pytest.mark.parametrize("held", ["delayed", "taken"])
def test_claim_does_not_visit_held_entries(held, prepare):
    def state_with(count):
        entries = [Append(b"q", b"held", delay=60 * (held == "delayed"))] * count
        claims = [Take(b"q", 5, id + 1, 9) for id in range(count) if held == "taken"]
        return prepare(filled([*entries, *claims, Append(b"q", b"ready")]))

    states = list(map(state_with, SIZES))
    assert_constant(states, Take(b"q", 5, 10**6, 9))
    assert not any(each.space.available.keys for each in states)


def visited_by_a_full_collection(state):
    """Count the references that the garbage collector follows from a state's own containers."""
    gc.collect()
    pending, seen, count = [state.space, state.leases], set(), 0
    while pending:
        each = pending.pop()
        if id(each) not in seen and not callable(each):
            seen.add(id(each))
            pending += (parts := gc.get_referents(each))
            count += len(parts) * gc.is_tracked(each)
    return count


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [reloaded, lambda state: state], ids=["restarted", "running"])
def test_garbage_collector_visits_neither_keys_nor_leases(prepare, monkeypatch):
    def state_with(count):
        batches = [tuple((b"%d.%d" % (n, m), b"") for m in range(256)) for n in range(count // 256)]
        writes = [CacheWrite(b"c", CacheAction.SET, each, 60, 10**6, 2**30) for each in batches]
        state = prepare(filled(writes))
        assert len(state.leases) == count
        return state

    monkeypatch.setattr(sharded, "MAX_UNSHARDED", 100)
    small, large = (visited_by_a_full_collection(state_with(count)) for count in (1024, 3072))
    assert large - small < 2048 / 4


@pytest.mark.slow
def test_first_waiter_after_a_restart_does_not_index_the_wait_queue():
    states = [reloaded(filled(waiters(count))) for count in SIZES]
    assert_constant(states, *waiters(1, first=10**6))


def test_short_wait_queues_do_not_displace_the_index_of_a_long_one(monkeypatch):
    monkeypatch.setattr(indexes, "MAX_INDEXES", 2)
    others = [each for n in (1, 2, 3) for each in waiters(20, b"lock/%d/" % n, n * 10**4)]
    states = [filled(waiters(count) + others) for count in SIZES]
    assert_constant(states, *waiters(1, first=10**6))


@pytest.mark.parametrize(
    "change", [Take(b"q", 5, 1, 9), Append(b"q", b""), Delete(b"queue/", b"queue0")]
)
def test_interrupted_commit_leaves_the_available_entries_as_they_were(change, monkeypatch):
    def fail(self, revision):
        raise MemoryError

    monkeypatch.setattr(keyspace, "BULK_DELETE_KEYS", 2)
    state = filled([Append(b"q", b"")] * 3)
    before = list(state.space.available.keys.values())
    assert len(before) == 3
    monkeypatch.setattr(history.History, "append", fail)
    with pytest.raises(MemoryError):
        apply(state, change)
    assert list(state.space.available.keys.values()) == before


def test_large_compaction_frees_its_history_over_several_iterations(monkeypatch):
    monkeypatch.setattr(history, "FREED_AT_ONCE_BYTES", 100_000)
    monkeypatch.setattr(memory, "SLICE_OBJECTS", 1000)
    value, count = bytes(100), 3000
    unused = sys.getrefcount(value)
    puts = Transaction((), tuple(Put(b"%d" % number, value) for number in range(10)))
    state = filled([*[puts] * (count // 10), Delete(b"\0", b"\0"), Put(b"other", b"")])
    del puts
    held = [count]

    async def main():
        apply(state, Compact(state.space.revision))
        assert len(state.space.history) == 1
        for _ in range(100):
            held.append(sys.getrefcount(value) - unused)
            await asyncio.sleep(0)

    asyncio.run(main())
    assert held[-1] == 0
    assert max(map(int.__sub__, held, held[1:], strict=False)) <= 1000
