"""Log entries of earlier feature levels keep the results that the releases gave them."""

import tracemalloc
from contextlib import suppress

import pytest

from clusterconsensus.runtime.applier import ResultTooLargeError
from clusterconsensus.state import Context, whole
from clusterconsensus.store import Delete, Put, Range, StoreState, Transaction
from clusterconsensus.store.model.errors import InvalidOperationError
from clusterconsensus.store.model.operations import GrantLease
from tests.store.random_changes import (
    legacy_digest,
    level_4_digest,
    level_5_digest,
    level_6_digest,
    level_7_digest,
    level_8_digest,
    level_9_digest,
    level_10_digest,
    level_11_digest,
)
from tests.store.states import reloaded

OLD, NEW = Context(1, 0, 0.0, 1, level=3), Context(2, 0, 0.0, 1)
HALF_APPLIED = Transaction((), (Put(b"a"), Range(b"a", limit=2**63 - 1), Put(b"b")))


def snapshot_format(state):
    return whole(state.snapshot())[5]


@pytest.mark.slow
def test_random_changes_have_the_results_of_the_release_even_across_snapshots():
    printed_by_911e203 = "aae01f4b08b9e5a4e4bc5399777f369e4e767d2afed6535f29ca4849cbd4e894"
    assert legacy_digest(40, reloaded) == printed_by_911e203


@pytest.mark.slow
@pytest.mark.parametrize(
    ("digest", "printed_by_its_release"),
    [
        (level_4_digest, "d2ffd05277bd58bbf9593ac3d7c42ee8f694a22b21532a1aa304a1e377ada09b"),
        (level_5_digest, "32f6ac8bed5dd08beb07ed82f0ea01e44de7487036cf4e327f574bae77b2bc85"),
        (level_6_digest, "c0a4b84d7492c1c70130da3ef1beb838d25edb1b98085a755a2687f1a82db1fe"),
        (level_7_digest, "48df87363e77302b234d1f5b41598c65aaa63ecd09d5dba41ff0bb447be25624"),
        (level_8_digest, "6c6c68d83face3e118fd605bd8499526adf6a5921fe6050dd96f35b7453b0601"),
    ],
)
def test_two_seeds_of_each_level_have_the_results_of_its_release(digest, printed_by_its_release):
    assert digest(2, reloaded) == printed_by_its_release


@pytest.mark.slow
def test_random_changes_of_level_4_have_the_results_and_snapshots_of_the_release():
    printed_by_6d15076 = "69fdd73f43f3b71c0a0def69db6ee0c3daeed58ce0ac5067f9e25f40e1544ae1"
    assert level_4_digest(20, reloaded) == printed_by_6d15076


@pytest.mark.slow
def test_random_changes_of_level_5_have_the_results_and_snapshots_of_the_release():
    printed_by_1c0359d = "748905d7552650952dc2316310bb8d10285ea19e5241e2ecbdfc472d097f4c0c"
    assert level_5_digest(20, reloaded) == printed_by_1c0359d


@pytest.mark.slow
def test_random_changes_of_level_6_have_the_results_and_snapshots_of_the_release():
    printed_by_1d1296a3 = "6fad86d208399702aec1c5d5eb35e487ef73beb7024ed00e2ca43e4972d0aeef"
    assert level_6_digest(20, reloaded) == printed_by_1d1296a3


@pytest.mark.slow
def test_random_changes_of_level_7_have_the_results_and_snapshots_of_the_release():
    printed_by_762a2140 = "79da7e234c1ae068e9fc9cab9b26dbb3c74102db915b91d88685b0eb09bc311d"
    assert level_7_digest(20, reloaded) == printed_by_762a2140


@pytest.mark.slow
def test_random_changes_of_level_8_have_the_results_and_snapshots_of_the_release():
    printed_by_a0852116 = "42dc72ceceabb839f83d309282cbf7099c41b1928b3e92b48f99eb921e02192e"
    assert level_8_digest(20, reloaded) == printed_by_a0852116


@pytest.mark.slow
def test_random_changes_of_level_9_have_the_results_and_snapshots_of_the_release():
    printed_by_7be35e00 = "2b4f9875c69a6b0976d1fa6d642f8d8ade08a48c3bcf01a48b8213f3150a283e"
    assert level_9_digest(20, reloaded) == printed_by_7be35e00


@pytest.mark.slow
@pytest.mark.parametrize("digest", [level_10_digest, level_11_digest])
def test_random_changes_of_levels_10_and_11_have_the_results_and_snapshots_of_0_17(digest):
    printed_by_b16ba6d7 = "6fd1cf5d396b9508c31b352598e7df744f4d16465cb3d33143837d8c7688f725"
    assert digest(20, reloaded) == printed_by_b16ba6d7


def test_entry_with_a_gigabyte_result_replays_without_building_it():
    state = StoreState()
    for number in range(2_000):
        state.apply(Put(b"k%d" % number, bytes(5_000)), OLD)
    tracemalloc.start()
    try:
        with pytest.raises(ResultTooLargeError):
            state.apply(Transaction((), (*[Range(b"k", b"l")] * 127, Put(b"x"))), OLD)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
    assert state.query(Range(b"x")).kvs[0].mod_revision == state.space.revision


def test_half_applied_transaction_is_not_undone_by_a_later_refusal():
    state = StoreState()
    with pytest.raises(ValueError, match="range limit"):
        state.apply(HALF_APPLIED, OLD)
    for each in (reloaded(state), state):
        with pytest.raises(InvalidOperationError):
            each.apply(Put(b""), NEW)
        assert (each.query(Range(b"a", b"z")).count, each.space.revision) == (1, 2)
        assert each.size_bytes == 301


def test_store_above_the_default_quota_can_double_after_the_upgrade(monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.replicated.state.DEFAULT_QUOTA_BYTES", 1_000)
    state = StoreState()
    state.apply(Put(b"a", bytes(9_699)), OLD)
    for each in (reloaded(state), state):
        each.apply(Put(b"b", bytes(9_000)), NEW)
        assert reloaded(each).quota_bytes == 20_000


def test_snapshot_keeps_the_old_format_while_older_members_may_read_it():
    state = StoreState()
    assert snapshot_format(state) == 1
    state.apply(GrantLease(1, 5), NEW)
    assert snapshot_format(state) == 4
    state.apply(Put(b"a"), Context(3, 0, 0.0, 1, level=4))
    assert snapshot_format(state) == 2
    state.apply(Put(b"a", b"value"), OLD)
    state.apply(Delete(b"none"), OLD)
    assert snapshot_format(state) == 1
    copy = reloaded(state)
    assert (copy.leases, copy.quota_bytes) == (state.leases, state.quota_bytes)
    assert copy.space.history[-1][1][0].kv is copy.space.keys.get(b"a")


@pytest.mark.parametrize("limit", [-1, -2])
@pytest.mark.parametrize("revision", [0, 2, 3])
def test_negative_limit_fails_only_where_it_failed_in_the_release(limit, revision):
    state, has_failed = StoreState(), True
    for key in (b"a", b"b"):
        state.apply(Put(key), OLD)
    with suppress(ValueError):
        state.apply(Transaction((), (Range(b"a", b"z", limit, revision), Put(b"c"))), OLD)
        has_failed = False
    assert has_failed == (limit == -2 and revision != 2)
