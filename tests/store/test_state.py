"""The store's state machine: operations, validation and snapshots."""

import io

import pytest

from clusterconsensus.state import Context, whole
from clusterconsensus.store import (
    CompactedError,
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    DuplicateKeyError,
    FutureRevisionError,
    InvalidOperationError,
    KeyNotFoundError,
    LeaseExistsError,
    LeaseNotFoundError,
    Put,
    QuotaExceededError,
    Range,
    SortOrder,
    SortTarget,
    StoreState,
    Transaction,
)
from clusterconsensus.store.model.operations import (
    Compact,
    GrantLease,
    RenewLease,
    RevokeLease,
    SetQuota,
)
from clusterconsensus.store.model.validation import MAX_KEY_BYTES, MAX_OPERATIONS, MAX_VALUE_BYTES
from tests.store.states import ALL, Store


@pytest.fixture
def store():
    return Store()


def test_key_tracks_create_revision_mod_revision_and_version(store):
    assert store(Put(b"a", b"1")).revision == 2
    assert store(Put(b"b", b"1")).revision == 3
    assert store(Put(b"a", b"2", want_previous=True)).previous.value == b"1"
    a = store.state.query(ALL).kvs[0]
    assert (a.create_revision, a.mod_revision, a.version) == (2, 4, 2)
    assert store(Delete(b"a")).deleted == 1
    assert store(Delete(b"a")).revision == 5  # nothing changed, so there is no new revision
    store(Put(b"a"))
    assert store.state.query(Range(b"a")).kvs[0].create_revision == 6


def test_earlier_revisions_can_be_read_until_they_are_compacted(store):
    for value in (b"1", b"2", b"3"):
        store(Put(b"a", value))
    store(Delete(b"a"))
    assert [
        [kv.value for kv in store.state.query(Range(b"a", revision=revision)).kvs]
        for revision in (1, 2, 3, 4, 5)
    ] == [[], [b"1"], [b"2"], [b"3"], []]
    store(Compact(4))
    assert store.state.query(Range(b"a", revision=4)).kvs[0].value == b"3"
    with pytest.raises(CompactedError, match="revision 3 is compacted; the oldest is 4"):
        store.state.query(Range(b"a", revision=3))
    with pytest.raises(CompactedError):
        store(Compact(4))
    for ahead in (lambda: store.state.query(Range(b"a", revision=6)), lambda: store(Compact(6))):
        with pytest.raises(FutureRevisionError, match="6 does not exist yet; the current one is 5"):
            ahead()


def test_ranges_are_sorted_limited_and_counted(store):
    for key in (b"b", b"a", b"c", b"a"):
        store(Put(key, key))
    by_version = Range(
        b"\0", b"\0", limit=2, sort_order=SortOrder.DESCEND, sort_target=SortTarget.VERSION
    )
    found = store.state.query(by_version)
    assert ([kv.key for kv in found.kvs], found.count, found.more) == ([b"a", b"b"], 3, True)
    assert store.state.query(Range(b"b", b"\0", count_only=True)).count == 2
    assert store.state.query(Range(b"b", b"c", keys_only=True)).kvs[0].value == b""


EQUAL = CompareResult.EQUAL


def test_nested_comparisons_see_the_state_before_the_transaction(store):
    store(Put(b"a", b"1"))
    is_one = Compare(b"a", CompareTarget.VALUE, EQUAL, value=b"1")
    inner = Transaction((is_one,), (Put(b"b", b"yes"),), (Put(b"b", b"no"),))
    found = store(Transaction((is_one,), (Put(b"a", b"2"), inner, Range(b"a")), ()))
    assert found.succeeded
    assert store.values() == {b"a": b"2", b"b": b"yes"}
    assert found.responses[2].kvs[0].value == b"2"  # it sees what was written before it
    assert found.revision == 3  # all of it is one revision


def test_refused_transaction_has_no_effect(store):
    store(Put(b"a", b"1"))
    before = whole(store.state.snapshot())
    for operations, error in (
        ((Put(b"a", b"2"), Put(b"b", lease=7)), LeaseNotFoundError),
        ((Put(b"a", b"2"), Put(b"b", ignore_value=True)), KeyNotFoundError),
        ((Put(b"a", b"2"), Range(b"a", revision=99)), FutureRevisionError),
        ((Put(b"a", b"2"), Put(b"a", b"3")), DuplicateKeyError),
        ((Delete(b"a", b"c"), Put(b"b", b"3")), DuplicateKeyError),
        ((Delete(b"a", b"\0"), Put(b"a", ignore_value=True)), KeyNotFoundError),
        ((Transaction(success=(Put(b"b"),)), Put(b"b")), DuplicateKeyError),
    ):
        with pytest.raises(error):
            store(Transaction(success=operations))
        assert whole(store.state.snapshot()) == before


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (Put(b""), "at least one byte"),
        (Put(b"k" * (MAX_KEY_BYTES + 1)), f"{MAX_KEY_BYTES + 1} bytes exceeds the limit"),
        (Put(b"k", b"v" * (MAX_VALUE_BYTES + 1)), f"exceeds the limit of {MAX_VALUE_BYTES}"),
        (Put(b"k", b"v", ignore_value=True), "must not have a value"),
        (Put(b"k", lease=1, ignore_lease=True), "must not have a lease"),
        (Transaction(success=(Range(b"k"),) * (MAX_OPERATIONS + 1)), "129 operations"),
        (GrantLease(0, 1), "non-zero 64-bit"),
        (GrantLease(2**63, 1), "non-zero 64-bit"),
        (GrantLease(1, 0), "seconds, got 0"),
    ],
)
def test_invalid_change_is_refused_with_its_limit(store, change, told):
    with pytest.raises(InvalidOperationError, match=told):
        store(change)


def test_deeply_nested_transaction_is_refused(store):
    nested = Transaction(success=(Range(b"k"),))
    for _ in range(8):
        nested = Transaction(success=(nested,))
    with pytest.raises(InvalidOperationError, match="more than 8 deep"):
        store(nested)


def test_revoking_a_lease_deletes_its_keys_in_one_revision(store):
    store(GrantLease(5, 10))
    with pytest.raises(LeaseExistsError):
        store(GrantLease(5, 10))
    for key in (b"a", b"b", b"c"):
        store(Put(key, lease=5))
    store(Put(b"c"))  # takes it off the lease
    assert store(RevokeLease(5)).revision == 6
    assert store.values() == {b"c": b""}
    assert store(RenewLease(5)).ttl == 0
    with pytest.raises(LeaseNotFoundError):
        store(RevokeLease(5))
    assert store(RevokeLease(5, renewals=0)).ttl == 0


def test_conditional_revoke_does_not_end_renewed_lease(store):
    store(GrantLease(5, 10))
    store(Put(b"a", lease=5))
    assert store(RenewLease(5)).ttl == 10
    assert store(RevokeLease(5, renewals=0)).ttl == 10
    assert store.values() == {b"a": b""}
    assert store(RevokeLease(5, renewals=1)).ttl == 0
    assert store.values() == {}


def test_snapshot_restores_keys_leases_and_history(store):
    store(GrantLease(5, 10))
    store(RenewLease(5))
    for number in range(1000):
        store(Put(b"%04d" % (number % 700), b"v%d" % number, lease=5 * (number % 2)))
    store(Compact(500))
    chunks = store.state.snapshot()
    taken = whole(store.state.snapshot())
    store(Delete(b"\0", b"\0"))  # while the pieces are made
    assert whole(chunks) == taken
    copy = StoreState()
    copy.install(io.BytesIO(taken))
    assert whole(copy.snapshot()) == taken
    assert len(copy.leases[5].keys) == 350
    assert copy.query(Range(b"0000", revision=600)).kvs[0].value == b"v0"
    for cut in (taken[:3], taken[: len(taken) // 2], taken[:-4]):
        with pytest.raises(ValueError, match="truncated"):
            StoreState().install(io.BytesIO(cut))


def test_queries_are_accepted_as_plain_data(store):
    store(Put(b"a", b"1"))
    assert store.state.query(["range", b"a"]).kvs[0].value == b"1"
    assert [found.count for found in store.state.query([["range", b"a"], ["range", b"b"]])] == [
        1,
        0,
    ]
    for nonsense in (None, 5, "get a", ["put", b"a"], ["range"], ["range", b"a", 7], {}):
        with pytest.raises(InvalidOperationError):
            store.state.query(nonsense)


def test_a_transaction_that_only_reads_needs_no_log(store):
    store(Put(b"a", b"1"))
    found = store.state.look(Transaction(failure=(), success=(Range(b"a"),)))
    assert found.responses[0].kvs[0].value == b"1"
    with pytest.raises(InvalidOperationError, match="through the log"):
        store.state.look(Transaction(success=(Put(b"a"),)))


@pytest.mark.parametrize("nested", [False, True])
@pytest.mark.parametrize("lease", [0, 1])
def test_put_can_keep_the_value_or_the_lease_of_an_existing_key(store, nested, lease):
    def put(*arguments, **options):
        change = Put(b"k", *arguments, **options)
        store(Transaction((), (change,)) if nested else change)
        [kv] = store.state.query(ALL).kvs
        return kv.value, kv.lease

    store(GrantLease(1, 10))
    for option in ("ignore_value", "ignore_lease"):
        with pytest.raises(KeyNotFoundError):
            put(b"", **{option: True})
    put(b"old", lease)
    assert put(b"new", ignore_lease=True) == (b"new", lease)
    assert put(b"", ignore_value=True) == (b"new", 0)


@pytest.mark.parametrize(
    ("put", "error"),
    [
        (Put(b"k", b"", 7), LeaseNotFoundError),
        (Put(b"k", b"", ignore_value=True), KeyNotFoundError),
        (Put(b"k", b"", ignore_lease=True), KeyNotFoundError),
    ],
)
def test_errors_of_puts_precede_those_of_ranges(store, put, error):
    with pytest.raises(error):
        store(Transaction((), (Range(b"k", revision=99), put)))


@pytest.mark.parametrize(
    ("bound", "keys"),
    [
        ({"min_create_revision": 3}, b"bc"),
        ({"max_create_revision": 3}, b"ab"),
        ({"min_mod_revision": 4}, b"ac"),
        ({"max_mod_revision": 4}, b"bc"),
    ],
)
def test_revision_filters_include_their_bound(store, bound, keys):
    for key in (b"a", b"b", b"c", b"a"):
        store(Put(key, b""))
    assert b"".join(kv.key for kv in store.state.query(Range(b"a", b"z", **bound)).kvs) == keys


def test_transaction_reads_the_current_revision_after_a_compaction(store):
    store(Compact(store(Put(b"k", b"v")).revision))
    assert store(Transaction((), (ALL,))).responses[0].count == 1


def test_refused_put_does_not_attach_its_key_to_the_lease(store):
    store(GrantLease(1, 10))
    store(Put(b"k", b"v"))
    store(SetQuota(2**20))
    with pytest.raises(QuotaExceededError):
        store(Put(b"k", bytes(2**20), 1))
    store(RevokeLease(1))
    assert store.values() == {b"k": b"v"}


def test_snapshot_of_an_empty_store_keeps_its_quota(store):
    store(SetQuota(2**20))
    restored = StoreState()
    restored.install(io.BytesIO(whole(store.state.snapshot())))
    assert restored.quota_bytes == 2**20


def test_lease_has_no_key_limit_below_level_4(store, monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.replicated.draft.MAX_LEASE_KEYS", 1)
    for change in (GrantLease(1, 10), Put(b"a", b"", 1), Put(b"b", b"", 1)):
        store.state.apply(change, Context(1, 0, 0.0, 1, level=3))
    assert len(store.values()) == 2


def test_watch_from_a_future_revision_skips_earlier_ones(store):
    watch = store.state.watches.open(b"a", b"z", 3)
    store(Put(b"k", b""))
    assert watch.poll() is None
    assert store(Put(b"k", b"")).revision == watch.poll()[0] == 3


def test_quiet_watch_survives_a_snapshot_whose_history_begins_with_its_next_revision(store):
    ahead, watch = Store(), store.state.watches.open(b"k", b"l", 0)
    for each in (store, store, ahead, ahead):
        each(Put(b"other", b""))
    ahead(Compact(ahead(Put(b"k", b"")).revision))
    store.state.install(io.BytesIO(whole(ahead.state.snapshot())))
    assert watch.poll()[0] == 4
