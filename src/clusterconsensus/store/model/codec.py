"""The encoding of a store's changes and results, for the log and as JSON for external clients.

Changes travel as the arrays that members write to the log, ``["put", key, value]``, with bytes in
base64. Results have named fields, for people and for other languages. The type of a result follows
from its change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast, get_args

import msgspec

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.store.model.atomic_operations import RESULT_TYPES
from clusterconsensus.store.model.operations import (
    Change,
    Compact,
    Delete,
    DeleteResult,
    Done,
    Event,
    FollowResult,
    KeyValue,
    LeaseResult,
    Operation,
    Put,
    PutResult,
    Range,
    RangeResult,
    Result,
    SetQuota,
    Transaction,
    TransactionResult,
)

_encode = msgspec.msgpack.Encoder().encode


class _Wrapped(msgspec.Struct, array_like=True):
    """msgspec caches the type of a field, but analyses a bare union again on every call."""

    change: Change


def to_change(change: Any) -> Change:
    """Convert plain data to a change; raises ``msgspec.ValidationError`` if it is not one."""
    if isinstance(change, msgspec.Struct):
        return cast(Change, change)
    # Converting inside a wrapper is faster, because msgspec analyses a bare union on each call.
    try:
        return msgspec.convert((change,), _Wrapped).change
    except msgspec.ValidationError:
        # Convert again without the wrapper, only to raise an error that does not mention it.
        return cast(Change, msgspec.convert(change, Change))


SHALLOW_CHANGES = frozenset(get_args(Change)) - {Transaction}
"""The changes whose type already limits their nesting."""


class StoreCodec(MsgpackCodec):
    """The codec of a store. It accepts changes as structs or as plain data."""

    def __init__(self) -> None:
        super().__init__(Change, Result)

    def encode_change(self, change: Any) -> bytes:
        """Encode a change."""
        if type(change) not in SHALLOW_CHANGES:
            change = to_change(change)
        return _encode(change)

    def encode_canonical_result(self, result: Any) -> bytes:
        """Encode a result. Results contain nothing whose encoding differs between processes."""
        return _encode(result)


def key_value(fields: Mapping[str, Any] | None) -> KeyValue | None:
    """Build a ``KeyValue`` from its named fields."""
    return None if fields is None else msgspec.convert(list(fields.values()), KeyValue)


def event(fields: Mapping[str, Any]) -> Event:
    """Build an ``Event`` from its named fields."""
    kv = key_value(fields["kv"])
    assert kv is not None
    return Event(kv, key_value(fields["previous"]), fields["deleted"])


def follow_result(fields: Mapping[str, Any]) -> FollowResult:
    """Build a ``FollowResult`` from its named fields."""
    return FollowResult(
        fields["next"],
        tuple((revision, tuple(map(event, events))) for revision, events in fields["revisions"]),
    )


def _key_values(many: list[Mapping[str, Any]]) -> tuple[KeyValue, ...]:
    return tuple(kv for kv in map(key_value, many) if kv is not None)


def result_of(change: Change | Operation, fields: Mapping[str, Any]) -> Any:
    """Build the typed result of a request from the JSON object that a member has returned.

    The object does not name its type, so that follows from the type of ``change``.
    """
    revision = fields["revision"]
    if atomic_result_type := RESULT_TYPES.get(type(change)):
        # The results of atomic operations are structs that msgspec builds from a list: the type's
        # tag, and then the values of the fields. The only object that can be nested in one is a
        # ``Position``, which needs the same form, with the tag "position".
        values = [
            ["position", *value.values()] if isinstance(value, Mapping) else value
            for value in fields.values()
        ]
        return msgspec.convert(
            [atomic_result_type.__struct_config__.tag, *values], atomic_result_type
        )
    if isinstance(change, Range):
        return RangeResult(revision, _key_values(fields["kvs"]), fields["count"], fields["more"])
    if isinstance(change, Put):
        return PutResult(revision, key_value(fields["previous"]))
    if isinstance(change, Delete):
        return DeleteResult(revision, fields["deleted"], _key_values(fields["previous"]))
    if isinstance(change, Transaction):
        succeeded = fields["succeeded"]
        branch = change.success if succeeded else change.failure
        responses = map(result_of, branch, fields["responses"])
        return TransactionResult(revision, succeeded, tuple(responses))
    if isinstance(change, Compact | SetQuota):
        return Done(revision)
    # The remaining requests of clients grant, renew or revoke a lease.
    return LeaseResult(revision, fields["id"], fields["ttl"])
