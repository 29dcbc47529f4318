"""The index of the caches follows every change, and no change has to build it."""

from random import Random

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context
from clusterconsensus.store import Delete, Put, Range, StoreState, Transaction
from clusterconsensus.store.model.atomic_operations import CacheAction, CacheWrite
from clusterconsensus.store.replicated import cache_index, cache_order
from clusterconsensus.store.replicated.history import History
from clusterconsensus.util import memory
from tests.store.states import Store, reloaded

CLEAR = Delete(b".caches/a/", b".caches/a0")


def write(numbers, cache=b"a", ttl=60.0, max_entries=10**6):
    entries = tuple((b"%d" % number, b"v") for number in numbers)
    return CacheWrite(cache, CacheAction.SET, entries, ttl, max_entries, 10**9)


def assert_index_matches_keys(state):
    index = state.space.indexes.caches(state.space.keys)
    entries = list(state.space.keys.values(b".caches/", b".caches0"))
    assert index.caches.keys() == {kv.key[:10] for kv in entries}
    for prefix, usage in [(b"", index.total), *index.caches.items()]:
        own = [kv for kv in entries if kv.key.startswith(prefix)]
        own.sort(key=lambda kv: kv.mod_revision)
        assert list(usage.by_write) == own
        assert list(usage.by_deadline) == sorted(own, key=lambda kv: kv.value[:12].ljust(12))
        assert usage.count == len(own)
        assert usage.size_bytes == sum(map(cache_index.quota_bytes, own))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_index_matches_the_keys_after_random_changes_and_snapshots(seed, monkeypatch):
    monkeypatch.setattr(cache_order, "BLOCK", 3)
    monkeypatch.setattr(memory, "SORTED_AT_ONCE", 7)
    rng, store = Random(seed), Store()
    for step in range(300):
        numbers, ttl = rng.sample(range(90), rng.choice([1, 3, 20])), rng.choice([None, 0, 5, 9])
        key = b".caches/a/%d" % numbers[0]
        other = [Put(key, b"1"), Delete(key), CLEAR]
        own = write(numbers, rng.choice([b"a", b"b"]), ttl, 60)
        store(rng.choice(other) if rng.random() < 0.1 else own)
        if step % 100 == 50:
            store.state = reloaded(store.state)
        assert_index_matches_keys(store.state)


@pytest.mark.slow
def test_no_change_builds_the_index_after_a_snapshot_a_new_level_or_a_large_revision(monkeypatch):
    store = Store()
    store(write(range(500)))
    states = [StoreState(), reloaded(store.state)]
    monkeypatch.delattr(cache_index.CacheIndex, "__init__")
    for state in states:
        for sequence, level in enumerate([6, FEATURE_LEVEL, 6], 10):
            for change in (write(range(500)), write([-1], max_entries=500), CLEAR):
                state.apply(change, Context(sequence, 0, 0.0, 1, level=level))
                assert_index_matches_keys(state)


def test_snapshot_is_indexed_in_short_sorts(monkeypatch):
    def measured(entries, key):
        lengths.append(len(entries))
        return sorted(entries, key=key)

    store, lengths = Store(), []
    store(write(range(250), ttl=None))
    monkeypatch.setattr(memory, "SORTED_AT_ONCE", 100)
    monkeypatch.setattr(memory, "sorted", measured, raising=False)
    reloaded(store.state)
    assert lengths == [100, 100, 50]


def test_index_forgets_a_change_whose_commit_failed(monkeypatch):
    store = Store()
    store(write(range(50)))
    with monkeypatch.context() as patch:
        patch.delattr(History, "append")
        with pytest.raises(AttributeError):
            store(write(range(40, 60), max_entries=50))
    store(write([99], max_entries=50))
    assert_index_matches_keys(store.state)


def test_index_follows_a_half_applied_transaction_of_level_3_across_a_snapshot():
    state, key = StoreState(), b".caches/a/k"
    half = Transaction((), (Put(key), Range(key, limit=2**63 - 1)))
    with pytest.raises(ValueError, match="range limit"):
        state.apply(half, Context(1, 0, 0.0, 1, level=3))
    for each in (reloaded(state), state):
        each.apply(Put(key, b"again"), Context(2, 0, 0.0, 1, level=3))
        each.apply(write([1]), Context(3, 0, 0.0, 1))
        assert_index_matches_keys(each)


def test_order_splits_full_blocks_and_drops_empty_ones(monkeypatch):
    """Otherwise the cost of a write would grow with the cache."""
    monkeypatch.setattr(cache_order, "BLOCK", 3)
    order = cache_order.Order(lambda number: (number,), [])
    for number in range(101):
        order.add(number)
        assert max(map(len, order._blocks)) < 6
    order.add(0.5)  # so that the block before the emptied one is too large for a merge
    for number in (3, 4, 5):
        order.remove(number)
    assert all(order._blocks)


def test_new_entries_are_indexed_without_a_search_in_their_block(monkeypatch):
    store, numbers = Store(), Random(0).sample(range(400), 400)
    monkeypatch.delattr(cache_order, "insort")
    store(write(numbers[:200], ttl=60.0))
    store(write(numbers[200:], ttl=90.0))
    assert_index_matches_keys(store.state)
