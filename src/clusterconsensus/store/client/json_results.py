"""Builds the results of a store from the JSON that external clients get.

Results have named fields, for people and for other languages. The type of a result follows from its
change.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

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
    SetQuota,
    Transaction,
    TransactionResult,
)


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
        responses = map(result_of, branch, fields["responses"], strict=False)
        return TransactionResult(revision, succeeded, tuple(responses))
    if isinstance(change, Compact | SetQuota):
        return Done(revision)
    # The remaining requests of clients grant, renew or revoke a lease.
    return LeaseResult(revision, fields["id"], fields["ttl"])
