"""Requests of etcd's KV service as operations of a store, and the results back."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from clusterconsensus.etcd.errors import (
    EMPTY_KEY,
    LEASE_PROVIDED,
    REQUEST_TOO_LARGE,
    TOO_MANY_OPERATIONS,
    VALUE_PROVIDED,
    invalid,
)
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.operations import (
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
from clusterconsensus.store.validation import MAX_OPERATIONS, MAX_VALUE_BYTES

# -- requests


def range_of(request: Any) -> Range:
    """A ``RangeRequest``."""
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


def put_of(request: Any) -> Put:
    """A ``PutRequest``."""
    if not request.key:
        raise invalid(EMPTY_KEY)
    if request.ignore_value and request.value:
        raise invalid(VALUE_PROVIDED)
    if request.ignore_lease and request.lease:
        raise invalid(LEASE_PROVIDED)
    if len(request.value) > MAX_VALUE_BYTES:
        raise invalid(REQUEST_TOO_LARGE)
    return Put(
        request.key,
        request.value,
        request.lease,
        request.prev_kv,
        request.ignore_value,
        request.ignore_lease,
    )


def delete_of(request: Any) -> Delete:
    """A ``DeleteRangeRequest``."""
    if not request.key:
        raise invalid(EMPTY_KEY)
    return Delete(request.key, request.range_end, request.prev_kv)


def transaction_of(request: Any) -> Transaction:
    """A ``TxnRequest``."""
    if max(map(len, (request.compare, request.success, request.failure))) > MAX_OPERATIONS:
        raise invalid(TOO_MANY_OPERATIONS)
    return Transaction(
        tuple(map(_compare_of, request.compare)),
        tuple(map(_operation_of, request.success)),
        tuple(map(_operation_of, request.failure)),
    )


_OPERATIONS: dict[str, Callable[[Any], Operation]] = {
    "request_range": range_of,
    "request_put": put_of,
    "request_delete_range": delete_of,
    "request_txn": transaction_of,
}


def _operation_of(request: Any) -> Operation:
    kind = request.WhichOneof("request")
    if kind is None:
        raise invalid("key not found")
    return _OPERATIONS[kind](getattr(request, kind))


_TARGETS = ("version", "create_revision", "mod_revision", "value", "lease")


def _compare_of(request: Any) -> Compare:
    if not request.key:
        raise invalid(EMPTY_KEY)
    if not 0 <= request.target < len(CompareTarget) or not 0 <= request.result < len(CompareResult):
        raise invalid("invalid comparison")
    target = CompareTarget(request.target)
    told = getattr(request, _TARGETS[target])
    is_value = target is CompareTarget.VALUE
    return Compare(
        request.key,
        target,
        CompareResult(request.result),
        0 if is_value else told,
        told if is_value else b"",
        request.range_end,
    )


def is_read_only(operations: Iterable[Operation]) -> bool:
    """Whether a transaction needs no place in the log."""
    return all(
        isinstance(each, Range)
        or (
            isinstance(each, Transaction)
            and is_read_only(each.success)
            and is_read_only(each.failure)
        )
        for each in operations
    )


# -- results


def key_value(kv: KeyValue) -> Any:
    """A ``KeyValue``."""
    return messages.KeyValue(
        key=kv.key,
        value=kv.value,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        lease=kv.lease,
    )


def event(held: Event, want_previous: bool) -> Any:
    """An ``Event``."""
    made = messages.Event(type=int(held.deleted), kv=key_value(held.kv))
    if want_previous and held.previous is not None:
        made.prev_kv.CopyFrom(key_value(held.previous))
    return made


def response(result: OperationResult, header: Any) -> Any:
    """The response to a request of the KV service."""
    if isinstance(result, RangeResult):
        return messages.RangeResponse(
            header=header, kvs=map(key_value, result.kvs), more=result.more, count=result.count
        )
    if isinstance(result, PutResult):
        made = messages.PutResponse(header=header)
        if result.previous is not None:
            made.prev_kv.CopyFrom(key_value(result.previous))
        return made
    if isinstance(result, DeleteResult):
        return messages.DeleteRangeResponse(
            header=header, deleted=result.deleted, prev_kvs=map(key_value, result.previous)
        )
    return messages.TxnResponse(
        header=header, succeeded=result.succeeded, responses=map(_nested, result.responses)
    )


def _nested(result: OperationResult) -> Any:
    if isinstance(result, TransactionResult):
        return messages.ResponseOp(response_txn=response(result, messages.ResponseHeader()))
    made = response(result, messages.ResponseHeader(revision=result.revision))
    if isinstance(result, RangeResult):
        return messages.ResponseOp(response_range=made)
    if isinstance(result, PutResult):
        return messages.ResponseOp(response_put=made)
    return messages.ResponseOp(response_delete_range=made)
