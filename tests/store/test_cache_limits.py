"""The exact boundaries of a write to a cache, on the state machine alone."""

from itertools import count

import pytest

from clusterconsensus.feature_levels import EVICTION_LEVEL, FEATURE_LEVEL
from clusterconsensus.state import Context
from clusterconsensus.store import QuotaExceededError, StoreState
from clusterconsensus.store.model.atomic_operations import CacheAction, CacheWrite
from clusterconsensus.store.model.layout import DEADLINE_BYTES, expiry_lease
from clusterconsensus.store.model.limits import ENTRY_BYTES
from clusterconsensus.store.model.operations import GrantLease, Put
from clusterconsensus.store.replicated import cache_execution

EMPTY_BYTES = ENTRY_BYTES + len(b".caches/c/k") + DEADLINE_BYTES
"""The size of an entry without a value or a TTL, whose key has one letter."""


class Caches:
    def __init__(self, level=FEATURE_LEVEL):
        self.state, self.level, self.sequence = StoreState(), level, count(1)
        self.state.quota_bytes = 1_000_000

    def apply(self, change):
        return self.state.apply(change, Context(next(self.sequence), 0, 1.0, 1, level=self.level))

    def write(self, keys, size=0, ttl=None, action=CacheAction.SET, name=b"c", **limits):
        entries = tuple((key.encode(), b"v" * size) for key in keys)
        most = limits.get("max_entries", 100), limits.get("max_bytes", 10**6), limits.get("cull", 0)
        return self.apply(CacheWrite(name, action, entries, ttl, *most)).found

    def sizes(self):
        entries = self.state.space.keys.values(b".caches/", b".caches0")
        return {chr(kv.key[-1]): len(kv.value) - DEADLINE_BYTES for kv in entries}


def test_set_replaces_a_value_touch_keeps_it_and_a_ttl_of_0_removes_it():
    caches = Caches()
    assert (caches.write("abc", 1), caches.write("ab", 2)) == (0, 2)
    caches.write("b", 9, ttl=1.0, action=CacheAction.TOUCH)
    caches.write("c", ttl=0.0)
    assert (caches.sizes(), len(caches.state.leases)) == ({"a": 2, "b": 2}, 1)


def test_cache_may_fill_its_limits_exactly():
    caches, most = Caches(), {"max_bytes": 2 * EMPTY_BYTES + 2, "max_entries": 2}
    caches.write("ab", 1, **most)
    caches.write("b", 1, **most)
    assert caches.sizes() == {"a": 1, "b": 1}
    caches.write("b", 2, **most)
    assert caches.sizes() == {"b": 2}
    with pytest.raises(QuotaExceededError, match="in 2 entries"):
        caches.write("abc", max_entries=2)


def test_caches_share_exactly_a_quarter_of_the_quota_that_other_data_leaves():
    caches = Caches()
    caches.apply(Put(b"other", bytes(600_000)))
    size = (1_000_000 - caches.state.size_bytes) // 4 - EMPTY_BYTES
    for key in "ab":
        caches.write(key, size, name=key.encode())
        assert caches.sizes() == {key: size}
    with pytest.raises(QuotaExceededError, match="a quarter"):
        caches.write("c", size + 1)


def test_small_quota_does_not_lower_the_limit_of_the_history():
    caches = Caches()
    for _ in range(10):
        caches.write("a", 200_000)
    assert caches.sizes() == {"a": 200_000}


def test_entry_does_not_take_over_a_lease_with_the_id_that_it_would_get():
    caches = Caches()
    taken = expiry_lease(b".caches/c/k", caches.state.space.revision + 1)
    caches.apply(GrantLease(id=taken, ttl=500))
    caches.write("k", ttl=5.0)
    assert sorted(each.ttl for each in caches.state.leases.values()) == [5, 500]


@pytest.mark.parametrize(("level", "kept"), [(EVICTION_LEVEL - 1, "ac"), (EVICTION_LEVEL, "bc")])
def test_entry_of_an_earlier_level_evicts_in_the_earlier_order(level, kept):
    caches = Caches(level)
    for key, ttl in (("a", 90.0), ("b", 10.0), ("c", 50.0)):
        caches.write(key, ttl=ttl, max_entries=2)
    assert "".join(caches.sizes()) == kept


@pytest.mark.parametrize(("ttl", "kept"), [(5.0, "de"), (6.0, "bcde")])
def test_culling_spares_entries_with_another_ttl(ttl, kept):
    caches = Caches()
    caches.write("abc", ttl=5.0)
    caches.write("d", ttl=90.0)
    caches.write("e", ttl=ttl, max_entries=4, cull=1)
    assert "".join(caches.sizes()) == kept


@pytest.mark.parametrize("limit", [("MAX_SWEPT_KEYS", 2), ("MAX_SWEPT_BYTES", 2 * EMPTY_BYTES)])
def test_cache_above_a_lowered_limit_shrinks_in_steps_but_never_grows(monkeypatch, limit):
    monkeypatch.setattr(cache_execution, *limit)
    caches = Caches()
    caches.write("abcdefghijklm")
    caches.write("m", max_entries=1)
    assert "".join(caches.sizes()) == "cdefghijklm"
    before = caches.state.size_bytes
    caches.write("m", 5 * EMPTY_BYTES, max_entries=1)
    assert caches.state.size_bytes <= before
    assert "l" in caches.sizes()
