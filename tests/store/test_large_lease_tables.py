"""No step resizes, sorts or frees all leases at once, and divided tables give the same results."""

import asyncio
import gc
import sys
from random import Random

import pytest

from clusterconsensus.consensus.tokens import encode_floor
from clusterconsensus.consensus.types import Entry, EntryKind
from clusterconsensus.state import whole
from clusterconsensus.store import sharded
from clusterconsensus.store.member import lease_expiry
from clusterconsensus.store.model.layout import expiry_lease
from clusterconsensus.store.model.operations import GrantLease, RenewLease
from clusterconsensus.store.replicated.leases import STEP_LEASES
from clusterconsensus.util import memory
from tests.runtime.helpers import BALLOT, Member
from tests.store.lease_cluster import Cluster
from tests.store.random_changes import legacy_digest, level_4_digest, level_5_digest, level_6_digest
from tests.store.states import reloaded

COUNT = 1500


@pytest.fixture
def crowded(monkeypatch):
    """A member with many undated leases."""
    monkeypatch.setattr(sharded, "MAX_UNSHARDED", 100)
    cluster = Cluster(1)
    for number in range(COUNT):
        cluster.put(b"%d" % number, 60)
    return cluster


def largest_table(cluster):
    """Return the size of the largest dict or set that a member's state and timers refer to."""
    seen, pending, largest = set(), list(cluster.members[0]), 0
    while pending:
        each = pending.pop()
        if id(each) not in seen and not callable(each):
            seen.add(id(each))
            pending += gc.get_referents(each)
            largest = max(largest, len(each) if isinstance(each, dict | set) else 0)
    return largest


@pytest.mark.slow
def test_no_dict_holds_all_leases_through_a_restart_a_restore_and_expiry(crowded):
    assert largest_table(crowded) <= 100
    for event in (lambda: crowded.restart(0, True), lambda: crowded.state.on_cluster_restored(0)):
        event()
        crowded.proposals(0)
        assert len(crowded.leases.undated) == COUNT
        assert largest_table(crowded) <= 100
    crowded.run(0, until=59.5, step=0.5)
    assert (len(crowded.leases.dated), len(crowded.leases.undated)) == (COUNT, 0)
    assert largest_table(crowded) <= 100
    crowded.run(0, until=70, step=0.1)
    assert not crowded.leases


@pytest.mark.slow
def test_restore_rebuilds_leases_in_slices_and_shows_nothing_before_the_last(crowded):
    state = crowded.state
    crowded.run(0, until=2, step=0.5)
    before = whole(state.snapshot())
    assert state.leases.dated
    applier = Member(state, slice_seconds=0).applier
    entry = Entry.make(1, BALLOT, EntryKind.RESTORE, 5.0, encode_floor(10**6))
    for _ in range(COUNT // STEP_LEASES):
        assert not applier.run(lambda _: entry, 1)
        assert whole(state.snapshot()) == before
    assert applier.run(lambda _: entry, 1)
    assert (len(state.leases.undated), state.space.revision) == (COUNT, 10**6)


@pytest.mark.slow
def test_snapshot_sorts_leases_in_short_runs_and_misses_later_changes(crowded, monkeypatch):
    def measured(items, key):
        lengths.append(len(items))
        return sorted(items, key=key)

    lengths, expected = [], whole(crowded.state.snapshot())
    monkeypatch.setattr(memory, "SORTED_AT_ONCE", 500)
    monkeypatch.setattr(memory, "sorted", measured, raising=False)
    chunks = crowded.state.snapshot()
    crowded.apply(RenewLease(min(crowded.leases)))
    crowded.apply(GrantLease(1, 5))
    assert whole(chunks) == expected
    assert lengths == [500] * 3


@pytest.mark.slow
def test_former_master_frees_its_heap_over_several_iterations(crowded, monkeypatch):
    async def main():
        expiry = crowded.members[0][1]
        expiry.set_master(True)
        entry = expiry._expiry_heap[0]
        before = sys.getrefcount(entry)
        expiry.set_master(False)
        assert sys.getrefcount(entry) == before
        for _ in range(COUNT):
            await asyncio.sleep(0)
        assert sys.getrefcount(entry) < before

    monkeypatch.setattr(memory, "SLICE_OBJECTS", 1)
    monkeypatch.setattr(lease_expiry, "MAX_EXAMINED_TIMERS", 100)
    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("digest", [legacy_digest, level_4_digest, level_5_digest, level_6_digest])
def test_results_and_snapshots_do_not_depend_on_the_division(digest, monkeypatch):
    expected = digest(3, reloaded)
    monkeypatch.setattr(sharded, "MAX_UNSHARDED", 1)
    monkeypatch.setattr(sharded, "SHARDS", 3)
    assert digest(3, reloaded) == expected


@pytest.mark.slow
def test_divided_table_behaves_like_a_dict(monkeypatch):
    monkeypatch.setattr(sharded, "MAX_UNSHARDED", 5)
    rng, table, model = Random(1), {}, {}
    for step in range(500):
        id = rng.choice([-(2**63), 2**63 - 1, *range(-3000, 3000, sharded.SHARDS), *range(9)])
        assert (table.get(id), id in table) == (model.get(id), id in model)
        if rng.random() < 0.6:
            table, model[id] = sharded.with_entry(table, id, step), step
        else:
            assert table.pop(id, None) == model.pop(id, None)
        assert (len(table), dict(table.copy())) == (len(model), model)
    assert isinstance(table, sharded.Sharded)


@pytest.mark.parametrize("id_of", [int, lambda n: n << 32, lambda n: expiry_lease(b"%d" % n, 7)])
def test_usual_ids_spread_over_all_shards(id_of):
    table = {}
    for number in range(20 * sharded.SHARDS):
        table = sharded.with_entry(table, id_of(number), None)
    assert max(map(len, table._shards)) <= 60
