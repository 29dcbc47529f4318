"""Cost limits, the quota and permissions."""

import pytest

from clusterconsensus.errors import DeniedError
from clusterconsensus.state import Context
from clusterconsensus.store.model import errors, limits
from clusterconsensus.store.model.atomic_operations import Claim, QueuePut
from clusterconsensus.store.model.operations import (
    Announce,
    CheckpointLeases,
    Compact,
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    Follow,
    GrantLease,
    Put,
    Range,
    RenewLease,
    RevokeLease,
    SetQuota,
    SortOrder,
    Transaction,
)
from clusterconsensus.store.model.permissions import required_permissions
from tests.store.states import ALL, Store, contents

LARGEST = bytes(limits.MAX_VALUE_BYTES)
ALL_DELETED = Compare(b"k", CompareTarget.VERSION, CompareResult.EQUAL, range_end=b"l")


def txn(*operations, compare=()):
    return Transaction(compare, operations)


def filled(count, value=b""):
    store = Store()
    for number in range(count):
        store(Put(b"k%05d" % number, value))
    return store


def assert_refused(store, change, error, text):
    before = contents(store.state)
    with pytest.raises(error, match=text):
        store(change)
    assert contents(store.state) == before


@pytest.mark.parametrize("limit", [-2, -1, 2**63 - 1, 2**64 - 1])
def test_extreme_range_limit_means_no_limit(limit):
    result = Store()(txn(Put(b"a"), Range(b"a", b"z", limit), Put(b"b")))
    assert [kv.key for kv in result.responses[1].kvs] == [b"a"]


def test_large_result_is_returned_or_refused_without_effect():
    store = filled(3, LARGEST)
    assert store(Put(b"k00000", LARGEST, want_previous=True)).previous.value == LARGEST
    for change in (Delete(b"k", b"l", want_previous=True), txn(Put(b"x"), *[ALL] * 127)):
        assert_refused(store, change, errors.CostLimitError, "limit of 4194304")


def test_result_limit_counts_the_exact_encoding():
    store = filled(2, LARGEST)
    store(Put(b"k2", bytes(limits.MIB - 50)))
    assert_refused(store, Delete(b"k", b"l", True), errors.CostLimitError, "limit of 4194304")


@pytest.mark.slow
def test_limits_count_nested_operations_for_reads_and_writes():
    store = filled(1_000)
    comparisons = [txn(*[txn(compare=(ALL_DELETED,))] * 10)] * 127
    operations = [txn(*[txn(Range(b"k"))] * 100)] * 127
    for nested, text in ((comparisons, "1000000 steps"), (operations, "20000 operations")):
        assert_refused(store, txn(Put(b"x"), *nested), errors.InvalidOperationError, text)
        with pytest.raises(errors.InvalidOperationError, match=text):
            store.state.look(txn(*nested))


def test_read_may_return_the_whole_store_but_not_many_copies():
    state = filled(20, LARGEST).state
    assert state.query([ALL, Range(b"k00000")])[0].count == 20
    for query in ([ALL] * 3, [[ALL] * 3], [Follow(b"k")]):
        with pytest.raises(errors.InvalidOperationError):
            state.query(query)


@pytest.mark.parametrize("order", SortOrder)
def test_page_at_a_revision_does_not_examine_the_whole_range(order):
    store, cost = filled(3_000), limits.Cost()
    page = store.state.space.range(Range(b"k", b"l", 10, 2_991, order), cost)
    assert (len(page.kvs), page.count, page.more) == (10, 2_990, True)
    assert cost.steps < 100


def test_changes_of_one_batch_or_entry_share_a_result_budget():
    state = filled(1, LARGEST).state
    change = Put(b"k00000", LARGEST, want_previous=True)
    for sequence, step, fitting in ((10, 1, 5), (11, 0, 10)):
        for index in range(fitting):
            state.apply(change, Context(sequence, index, 0.0, 1, position=step * index))
        last, revision = Context(sequence, fitting, 0.0, 1, position=step), state.space.revision
        with pytest.raises(errors.BatchLimitError):
            state.apply(change, last)
        assert state.apply(txn(Put(b"small")), last).revision == revision + 1


def test_changes_of_one_batch_share_a_work_budget():
    state = filled(1_000).state
    change = txn(*[txn(*[txn(compare=(ALL_DELETED,))] * 4)] * 100)
    for position in (0, 1, 0, 1):
        state.apply(change, Context(1, 0, 0.0, 1, position=position))
    with pytest.raises(errors.BatchLimitError):
        state.apply(Put(b"x"), Context(1, 0, 0.0, 1, position=2))


def test_lease_holds_a_limited_number_of_keys(monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.replicated.draft.MAX_LEASE_KEYS", 1)
    store = Store()
    for change in (GrantLease(-1, 5), Put(b"a", lease=-1), Put(b"a", lease=-1)):
        store(change)
    assert_refused(store, Put(b"b", lease=-1), errors.CostLimitError, "limit of 1 keys")


def test_full_store_refuses_only_growth():
    store = filled(10, b"12")
    store(GrantLease(1, 5))
    store(SetQuota(1_000))
    assert store.state.is_full
    for change in (Put(b"x"), Put(b"k00000", b"123"), GrantLease(2, 5), txn(Put(b"x"))):
        assert_refused(store, change, errors.QuotaExceededError, "quota of 1000")
    moved = txn(Delete(b"k00001"), Put(b"k", b"12"))
    for change in (Put(b"k00000", b"34", 1), moved, RenewLease(1), RevokeLease(1), Compact(3)):
        store(change)
    store(Delete(b"k", b"l"))
    assert (store.state.size_bytes, store.state.is_full) == (0, False)
    assert_refused(store, Put(b"x", bytes(700)), errors.QuotaExceededError, "1001 bytes")
    store(Put(b"x", bytes(699)))


def test_uncompacted_history_is_limited_until_a_compaction():
    store = filled(200, LARGEST)
    store(SetQuota(10 * limits.MIB))
    store(Delete(b"k", b"l"))
    store(Put(b"a"))
    assert_refused(store, Put(b"a"), errors.QuotaExceededError, "compact the history")
    store(Compact(store(Delete(b"a")).revision))
    store(Put(b"a"))


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        *((each, "read") for each in (ALL, Follow(b"k"), txn(txn(ALL)), txn())),
        *((each, "submit") for each in (Put(b"k"), Delete(b"k"), Compact(1), RevokeLease(1))),
        (txn(Put(b"k"), compare=(Compare(b"k", CompareTarget.MOD, 0),)), "submit"),
        (txn(Put(b"k"), compare=(Compare(b"k", CompareTarget.VALUE, 0),)), "read submit"),
        (txn(Put(b"k"), compare=(ALL_DELETED,)), "read submit"),
        (Transaction((), (ALL,), (txn(Delete(b"k")),)), "read submit"),
        (Put(b"k", want_previous=True), "read submit"),
        (txn(Delete(b"k", want_previous=True)), "read submit"),
        (SetQuota(1), "admin"),
    ],
)
def test_permissions_follow_from_what_a_request_does(operation, expected):
    assert required_permissions(operation) == set(expected.split())


@pytest.mark.parametrize("change", [Announce("a"), CheckpointLeases(())])
def test_clients_may_not_submit_the_changes_of_members(change):
    with pytest.raises(DeniedError, match="only members"):
        required_permissions(change)


def test_a_batch_takes_no_more_work_than_one_change():
    state = filled(1_000).state
    change = txn(*[txn(*[txn(compare=(ALL_DELETED,))] * 6)] * 100)
    state.apply(change, Context(1, 0, 0.0, 1))
    with pytest.raises(errors.BatchLimitError, match="1000000 steps"):
        state.apply(change, Context(1, 1, 0.0, 1, position=1))


def test_a_plain_delete_has_no_work_limit(monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.replicated.draft.DELETE_STEPS", limits.MAX_STEPS)
    store = filled(3)
    assert_refused(store, txn(Delete(b"k", b"l")), errors.CostLimitError, "steps")
    assert store(Delete(b"k", b"l")).deleted == 3


@pytest.mark.parametrize("other", [b"k", b"k5x", b"k999\0"])
def test_a_large_lease_deletes_only_its_own_keys(other):
    store = Store()
    for change in (GrantLease(1, 5), Put(other), *(Put(b"k%d" % n, lease=1) for n in range(1100))):
        store(change)
    store(RevokeLease(1))
    assert [kv.key for kv in store.state.query(ALL).kvs] == [other]


@pytest.mark.slow
def test_waiting_consumers_exceed_the_quota_only_by_their_reserve():
    store, name = Store(), b"q" * 60_000
    store(QueuePut(b"work", b"entry"))
    store(SetQuota(1))
    waiters = limits.CONSUMER_RESERVE_BYTES // (len(name) + 700)
    for lease in range(1, waiters + 1):
        assert store(Claim(name, 1, lease, 10, True)).position
    assert_refused(store, Claim(name, 1, 1_000, 10, True), errors.QuotaExceededError, "quota")
    assert store(Claim(b"work", 1, 1_000, 10, True)).value == b"entry"
