"""Converts etcd's KV requests into store operations, and their results into responses."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from clusterconsensus.etcd.errors import (
    EMPTY_KEY,
    LEASE_PROVIDED,
    TOO_MANY_OPERATIONS,
    VALUE_PROVIDED,
    invalid,
)
from clusterconsensus.etcd.responses import (
    ITEM_BYTES,
    REFERENCE_BYTES,
    SMALL_BYTES,
    Response,
    Sliced,
    buffer_bytes,
    with_entry,
    with_list,
)
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.limits import (
    MAX_OPERATIONS,
    MAX_TOTAL_OPERATIONS,
    check_value,
)
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    DeleteResult,
    Event,
    KeyValue,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Range,
    RangeResult,
    SortOrder,
    SortTarget,
    Transaction,
    TransactionResult,
)

# -- requests


def range_of(request: messages.RangeRequest) -> Range:
    """Convert a ``RangeRequest``."""
    if not request.key:
        raise invalid(EMPTY_KEY)
    if not 0 <= request.sort_order <= 2 or not 0 <= request.sort_target <= 4:
        raise invalid("invalid sort option")
    return Range(
        request.key,
        request.range_end,
        max(0, request.limit),
        max(0, request.revision),
        SortOrder(request.sort_order),
        SortTarget(request.sort_target),
        request.keys_only,
        request.count_only,
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    )


def put_of(request: messages.PutRequest) -> Put:
    """Convert a ``PutRequest``."""
    if not request.key:
        raise invalid(EMPTY_KEY)
    if request.ignore_value and request.value:
        raise invalid(VALUE_PROVIDED)
    if request.ignore_lease and request.lease:
        raise invalid(LEASE_PROVIDED)
    check_value(request.value)
    return Put(
        request.key,
        request.value,
        request.lease,
        request.prev_kv,
        request.ignore_value,
        request.ignore_lease,
    )


def delete_of(request: messages.DeleteRangeRequest) -> Delete:
    """Convert a ``DeleteRangeRequest``."""
    if not request.key:
        raise invalid(EMPTY_KEY)
    return Delete(request.key, request.range_end, request.prev_kv)


def transaction_of(request: messages.TxnRequest) -> Transaction:
    """Convert a ``TxnRequest``."""
    # Count first: converting an oversized transaction would block the event loop.
    pending, total = [request], 0
    while pending:
        each = pending.pop()
        sizes = len(each.compare), len(each.success), len(each.failure)
        total += sum(sizes)
        if max(sizes) > MAX_OPERATIONS or total > MAX_TOTAL_OPERATIONS:
            raise invalid(TOO_MANY_OPERATIONS)
        for branch in (each.success, each.failure):
            pending += [op.request_txn for op in branch if op.HasField("request_txn")]
    return _transaction_of(request)


def _transaction_of(request: messages.TxnRequest) -> Transaction:
    return Transaction(
        tuple(map(_compare_of, request.compare)),
        tuple(map(_operation_of, request.success)),
        tuple(map(_operation_of, request.failure)),
    )


_OPERATIONS: dict[str, Callable[[Any], Operation]] = {
    "request_range": range_of,
    "request_put": put_of,
    "request_delete_range": delete_of,
    "request_txn": _transaction_of,
}


def _operation_of(request: messages.RequestOp) -> Operation:
    kind = request.WhichOneof("request")
    if kind is None:
        raise invalid("key not found")
    return _OPERATIONS[kind](getattr(request, kind))


_TARGETS = ("version", "create_revision", "mod_revision", "value", "lease")


def _compare_of(request: messages.Compare) -> Compare:
    if not request.key:
        raise invalid(EMPTY_KEY)
    if not 0 <= request.target < len(CompareTarget) or not 0 <= request.result < len(CompareResult):
        raise invalid("invalid comparison")
    target = CompareTarget(request.target)
    operand = getattr(request, _TARGETS[target])
    is_value = target is CompareTarget.VALUE
    return Compare(
        request.key,
        target,
        CompareResult(request.result),
        0 if is_value else operand,
        operand if is_value else b"",
        request.range_end,
    )


# -- results


def key_value(kv: KeyValue) -> messages.KeyValue:
    """Convert an entry of the store."""
    return messages.KeyValue(
        key=kv.key,
        value=kv.value,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def key_value_size(kv: KeyValue | None) -> int:
    """Estimate the encoded size of an entry."""
    return 0 if kv is None else ITEM_BYTES + len(kv.key) + len(kv.value)


def _add_key_values(field: Any, kvs: Iterable[KeyValue]) -> None:
    add = field.add  # builds each message in place, without the copy that ``extend`` makes
    for kv in kvs:
        added = add()
        added.key = kv.key
        added.value = kv.value
        added.create_revision = kv.create_revision
        added.mod_revision = kv.mod_revision
        added.version = kv.version
        if kv.lease:
            added.lease = kv.lease


def event_size(want_previous: bool, event: Event) -> int:
    """Estimate the encoded size of an event."""
    return key_value_size(event.kv) + (key_value_size(event.previous) if want_previous else 0)


def add_events(want_previous: bool, field: Any, events: Iterable[Event]) -> None:
    """Append events to the list of a ``WatchResponse``."""
    for event in events:
        added = field.add(type=int(event.deleted), kv=key_value(event.kv))
        if want_previous and event.previous is not None:
            added.prev_kv.CopyFrom(key_value(event.previous))


def response(result: OperationResult, header: messages.ResponseHeader) -> Response:
    """Convert the result of a KV request."""
    if isinstance(result, PutResult):
        put, previous = messages.PutResponse(header=header), result.previous
        if previous is None:
            return put
        return with_entry(
            put, key_value_size(previous), lambda: messages.PutResponse(prev_kv=key_value(previous))
        )
    if isinstance(result, RangeResult):
        head = messages.RangeResponse(header=header, more=result.more, count=result.count)
        retained = _retained_per_entry(result.kvs)
        return with_list(head, "kvs", result.kvs, key_value_size, _add_key_values, retained)
    if isinstance(result, DeleteResult):
        deleted = messages.DeleteRangeResponse(header=header, deleted=result.deleted)
        return with_list(deleted, "prev_kvs", result.previous, key_value_size, _add_key_values)
    txn = messages.TxnResponse(header=header, succeeded=result.succeeded)
    lists = list(_entry_lists(result))
    size = ITEM_BYTES * len(lists) + buffer_bytes(key_value_size(kv) for kvs in lists for kv in kvs)
    if size > SMALL_BYTES:
        retained = sum(ITEM_BYTES + len(kvs) * _retained_per_entry(kvs) for kvs in lists)
        return Sliced(txn, "responses", lambda: map(_nested, result.responses), size, retained)
    for field, nested in map(_nested, result.responses):
        txn.responses.add(**{field: nested})
    return txn


def _retained_per_entry(kvs: tuple[KeyValue, ...]) -> int:
    """Results share their entries with the store, except for the copies of ``keys_only``."""
    return REFERENCE_BYTES if kvs and kvs[0].value else ITEM_BYTES


def _entry_lists(result: OperationResult) -> Iterator[tuple[KeyValue, ...]]:
    """Yield the entries in the result of each operation, at any depth."""
    if isinstance(result, RangeResult):
        yield result.kvs
    elif isinstance(result, DeleteResult):
        yield result.previous
    elif isinstance(result, PutResult):
        yield () if result.previous is None else (result.previous,)
    else:
        yield ()
        for nested in result.responses:
            yield from _entry_lists(nested)


_RESPONSE_FIELDS = {
    RangeResult: "response_range",
    PutResult: "response_put",
    DeleteResult: "response_delete_range",
    TransactionResult: "response_txn",
}


def _nested(result: OperationResult) -> tuple[str, Response]:
    revision = 0 if isinstance(result, TransactionResult) else result.revision  # as in etcd
    header = messages.ResponseHeader(revision=revision)
    return _RESPONSE_FIELDS[type(result)], response(result, header)
