"""Each table that mirrors the store's operations has the right row for every one of them.

A new operation, or a new field, fails these tests until ``OPERATIONS`` or ``RESULTS`` describes it.
"""

import asyncio
import contextlib
import typing

import msgspec
import pytest
from msgspec.structs import replace

from clusterconsensus.errors import DeniedError
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL, OLDEST_MEMBER_LEVEL
from clusterconsensus.state import hooks_of
from clusterconsensus.store import StoreCodec, StoreState, line, wire
from clusterconsensus.store.client.json_results import follow_result, result_of
from clusterconsensus.store.member.json_results import encode_json
from clusterconsensus.store.model import operations as op
from clusterconsensus.store.model.atomic_operations import RESULT_TYPES, AtomicChange
from clusterconsensus.store.model.errors import InvalidOperationError, UnsupportedOperationError
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.store.model.permissions import required_permissions, returns_entries
from clusterconsensus.store.model.validation import check
from tests.store.operations import OF_MEMBERS, valid
from tests.store.states import Store
from tests.support.samples import sample, variations


class Row(typing.NamedTuple):
    layout: str
    """The tag and the fields, in the order in which the log stores them. A ``+`` marks a field that
    makes the request need ``read`` if it is set."""
    permissions: str
    """What the request needs while its optional fields have their defaults. It must include
    ``read`` if the result reveals a stored value, or the name of a key."""
    level: int
    result: str


RANGE = (
    "key range_end limit revision sort_order sort_target keys_only count_only min_mod_revision "
    "max_mod_revision min_create_revision max_create_revision"
)
ENQUEUE = "prefix name value lease ttl limit shared nested owner"
CLAIM = "queue max_tries lease ttl wait"
TAKE = f"{CLAIM} owner done done_lease isolates"
MEMBERS_ONLY = ""

OPERATIONS = {
    "Range": Row(f"range {RANGE}", "read", 2, "RangeResult"),
    "Follow": Row("follow key range_end revision seconds", "read", 2, "FollowResult"),
    "Put": Row(
        "put key value lease +want_previous ignore_value ignore_lease", "submit", 2, "PutResult"
    ),
    "Delete": Row("delete key range_end +want_previous", "submit", 2, "DeleteResult"),
    "Transaction": Row("transaction compare success failure", "read", 2, "TransactionResult"),
    "Compact": Row("compact revision", "submit", 2, "Done"),
    "GrantLease": Row("grant id ttl", "submit", 2, "LeaseResult"),
    "RenewLease": Row("renew id", "submit", 2, "LeaseResult"),
    "RevokeLease": Row("revoke id renewals granted", "submit", 2, "LeaseResult"),
    "Announce": Row("announce member addresses", MEMBERS_ONLY, 2, "Done"),
    "CheckpointLeases": Row(
        "checkpoint ages clock_ms follows spare_after_ms key_clock", MEMBERS_ONLY, 4, "Done"
    ),
    "SetQuota": Row("quota size_bytes", "admin", 4, "Done"),
    "Add": Row("add key amount lease ttl", "read submit", 4, "AddResult"),
    "PutExpiring": Row("put_expiring key value lease ttl", "submit", 4, "Applied"),
    "Enqueue": Row(f"enqueue {ENQUEUE}", "read submit", 4, "Position"),
    "TryEnqueue": Row(f"try_enqueue {ENQUEUE}", "read submit", 5, "Position"),
    "Release": Row("release key lease", "submit", 4, "Applied"),
    "QueuePut": Row("queue_put queue value priority delay", "submit", 4, "Applied"),
    "Append": Row("append queue value priority delay", "submit", 5, "Appended"),
    "Claim": Row(f"claim {CLAIM}", "read submit", 4, "ClaimResult"),
    "Take": Row(f"take {TAKE}", "read submit", 5, "TakeResult"),
    "Finish": Row(
        f"finish {TAKE} key value revision key_lease key_ttl deletes",
        "read submit",
        7,
        "TakeResult",
    ),
    "Settle": Row("settle queue name lease verdict delay", "submit", 4, "Applied"),
    "Reject": Row("reject queue name lease error owner", "submit", 5, "Applied"),
    "PutIf": Row("put_if key value lease ttl revision", "submit", 6, "Applied"),
    "CacheWrite": Row(
        "cache_write cache action entries ttl max_entries max_bytes cull",
        "read submit",
        6,
        "CacheResult",
    ),
    "CacheReplace": Row(
        "cache_replace cache action entries ttl max_entries max_bytes cull",
        "read submit",
        8,
        "CacheResult",
    ),
    "AppendWith": Row(
        "append_with queue value priority delay puts id_key is_new_task", "submit", 6, "Appended"
    ),
    "AppendMany": Row(
        "append_many queue entries priority delay revisions", "submit", 9, "Appended"
    ),
    "RenewLeases": Row("renew_leases ids", "submit", 4, "RenewResult"),
}

CLAIMED = "revision name value tries more position due"
RESULTS = {
    "RangeResult": "range revision kvs count more",
    "FollowResult": "follow next revisions",
    "PutResult": "put revision previous",
    "DeleteResult": "delete revision deleted previous",
    "TransactionResult": "transaction revision succeeded responses",
    "LeaseResult": "lease revision id ttl",
    "Done": "done revision",
    "Applied": "applied revision succeeded",
    "Appended": "appended revision succeeded name",
    "AddResult": "add revision digits",
    "Position": "position revision token blockers horizon time created",
    "ClaimResult": f"claim {CLAIMED}",
    "TakeResult": f"take {CLAIMED} dead acknowledged",
    "CacheResult": "cache_write revision found digits",
    "RenewResult": "renew_leases revision missing",
}

CHANGES, ATOMIC = typing.get_args(op.Change), typing.get_args(AtomicChange)
REQUESTS = (*typing.get_args(op.Question), *CHANGES)
RESULT_KINDS = {kind.__name__: kind for kind in (*typing.get_args(op.Result), op.FollowResult)}
PUT = op.Put(b"other")


def each_of(kinds):
    return pytest.mark.parametrize("kind", kinds, ids=lambda kind: kind.__name__)


def row_of(kind):
    assert kind.__name__ in OPERATIONS, f"add a row for {kind.__name__} to OPERATIONS"
    return OPERATIONS[kind.__name__]


def layout_of(kind):
    return " ".join((kind.__struct_config__.tag, *kind.__struct_fields__))


def needs(request):
    try:
        return {each.value for each in required_permissions(request)}
    except DeniedError:
        return set()


def test_every_operation_and_result_has_a_row_with_its_fields():
    layouts = {name: row.layout.replace("+", "") for name, row in OPERATIONS.items()}
    assert {kind.__name__: layout_of(kind) for kind in REQUESTS} == layouts
    assert {name: layout_of(kind) for name, kind in RESULT_KINDS.items()} == RESULTS


@each_of([kind for kind in REQUESTS if kind is not op.Transaction])
def test_request_needs_the_permissions_of_its_row_with_each_field(kind):
    row, request = row_of(kind), valid(kind)
    assert needs(request) == {*row.permissions.split()}
    for name, changed in variations(request):
        added = ["read"] if f"+{name}" in row.layout.split() else []
        assert needs(changed) == {*row.permissions.split(), *added}, name
        if kind in CHANGES:
            assert returns_entries(changed) == bool(added) != line.has_small_result(changed), name
            if row.permissions != MEMBERS_ONLY:
                plain = msgspec.msgpack.decode(msgspec.msgpack.encode(changed))
                assert hooks_of(StoreState()).permissions_for(plain) == needs(changed)


@each_of(REQUESTS)
def test_operation_without_a_row_is_denied_even_if_its_base_class_has_one(kind):
    derived = msgspec.defstruct("Derived", [], bases=(kind,), frozen=True)
    with pytest.raises(DeniedError, match="Derived"):
        required_permissions(derived(**msgspec.structs.asdict(valid(kind))))


def test_empty_transaction_needs_read():
    assert needs(op.Transaction()) == {*row_of(op.Transaction).permissions.split()}


@each_of([kind for kind in typing.get_args(op.Operation) if kind is not op.Transaction])
@pytest.mark.parametrize("branch", ["success", "failure"])
def test_transaction_needs_what_its_operations_need_at_any_depth(kind, branch):
    for request in (valid(kind), *dict(variations(valid(kind))).values()):
        transaction = request
        for _ in range(3):
            transaction = op.Transaction(**{branch: (transaction,)})
            assert needs(transaction) == needs(request)
            writing = op.Transaction((), (PUT, transaction))
            assert needs(writing) == {"submit", *needs(request)}
            is_small_read = kind is op.Range and line.are_small([request])
            assert line.has_small_result(writing) == (is_small_read or "read" not in needs(request))


def test_transaction_has_a_small_result_only_with_few_single_keys():
    reads = (op.Range(b"k"),) * line.MAX_RANGES
    assert line.has_small_result(op.Transaction((), (PUT, *reads)))
    assert not line.has_small_result(op.Transaction((), (PUT, op.Range(b"a", b"z"))))
    assert not line.has_small_result(op.Transaction((), (PUT, reads[0], op.Transaction((), reads))))


@pytest.mark.parametrize("target", op.CompareTarget)
@pytest.mark.parametrize("range_end", [b"", b"z"])
def test_comparison_of_a_value_or_a_range_needs_read(target, range_end):
    is_harmless = target.name in ("VERSION", "CREATE", "MOD", "LEASE") and not range_end
    for result in op.CompareResult:
        writing = op.Transaction((op.Compare(b"k", target, result, range_end=range_end),), (PUT,))
        for each in (writing, op.Transaction(failure=(writing,))):
            assert needs(each) == ({"submit"} if is_harmless else {"read", "submit"})


@each_of(CHANGES)
def test_change_is_admitted_at_served_levels_from_that_of_its_row(kind):
    admit = hooks_of(StoreState()).admit
    for level in range(OLDEST_LEVEL, FEATURE_LEVEL + 1):
        is_refused = level < max(row_of(kind).level, OLDEST_MEMBER_LEVEL)
        with pytest.raises(UnsupportedOperationError) if is_refused else contextlib.nullcontext():
            admit(valid(kind), level)


@each_of(CHANGES)
def test_change_returns_the_result_of_its_row(kind):
    store, expected = Store(), RESULT_KINDS[row_of(kind).result]
    store(op.GrantLease(1, 60))
    store(PUT)
    assert type(store(valid(kind))) is expected
    if kind in ATOMIC:
        assert RESULT_TYPES[kind] is expected


@each_of(ATOMIC)
def test_every_field_of_an_atomic_operation_has_a_limit(kind):
    too_long = MAX_VALUE_BYTES + 1
    excessive = {bytes: b"1" * too_long, str: "1" * too_long, int: 2**63, float: float("inf")}
    for field in msgspec.structs.fields(kind):
        if field.type in excessive:
            with pytest.raises(InvalidOperationError):
                check(replace(valid(kind), **{field.name: excessive[field.type]}))


def named(result):
    return msgspec.json.decode(b"".join(encode_json(result)))


def results_of(kind):
    """Return results that together show a lost field, and any two fields that are swapped."""
    full = sample(kind)
    return [full, *dict(variations(full)).values()]


@each_of([kind for kind in REQUESTS if kind not in (op.Transaction, *OF_MEMBERS)])
def test_every_field_of_a_result_survives_json(kind):
    for result in results_of(RESULT_KINDS[row_of(kind).result]):
        fields = named(result)
        found = follow_result(fields) if kind is op.Follow else result_of(valid(kind), fields)
        assert found == result


@pytest.mark.parametrize(("branch", "succeeded"), [("success", True), ("failure", False)])
def test_every_result_in_a_transaction_survives_json(branch, succeeded):
    kinds = [kind for kind in typing.get_args(op.Operation) if kind is not op.Transaction]
    request = op.Transaction(**{branch: tuple(map(valid, kinds))})
    results = tuple(sample(RESULT_KINDS[row_of(kind).result]) for kind in kinds)
    result = op.TransactionResult(8, succeeded, results)
    outer = op.TransactionResult(9, True, (result,))
    assert result_of(op.Transaction((), (request,)), named(outer)) == outer


@each_of(typing.get_args(op.Result))
def test_every_field_of_a_result_survives_the_log_and_frames(kind):
    codec, results = StoreCodec(), results_of(kind)
    assert [codec.decode_result(codec.encode_result(each)) for each in results] == results
    assert asyncio.run(wire.decode_results(b"".join(wire.encode_results(results)))) == results
