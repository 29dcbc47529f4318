"""Checks of atomic operations that need no state."""

from __future__ import annotations

from clusterconsensus.store.atomic.layout import is_child, parse_integer
from clusterconsensus.store.atomic.operations import (
    Add,
    AtomicChange,
    Claim,
    Enqueue,
    PutExpiring,
    QueuePut,
    Release,
    RenewLeases,
    Settle,
)
from clusterconsensus.store.errors import InvalidOperationError
from clusterconsensus.store.limits import (
    MAX_INTEGER,
    MAX_KEY_BYTES,
    MAX_TTL_SECONDS,
    MAX_VALUE_BYTES,
)

MAX_RENEWALS = 2048
"""Leases in one ``RenewLeases``."""

MAX_COUNT = 2**31 - 1
"""The largest limit of a semaphore, and the largest number of tries."""

MAX_OWNER_CHARACTERS = 300

_QUEUE_KEY_BYTES = 71
"""The bytes by which the longest key of a work queue exceeds the queue's name."""


def check_atomic(change: AtomicChange) -> None:
    """Reject an operation that no store accepts.

    Raises:
        InvalidOperationError: the message names the field and its limit.
    """
    if isinstance(change, RenewLeases):
        _within("the number of leases to renew", len(change.ids), 0, MAX_RENEWALS)
        for lease in change.ids:
            _within("a lease id", lease, 1, MAX_INTEGER)
        return
    if isinstance(change, Enqueue):
        _check_enqueue(change)
    elif isinstance(change, Add | PutExpiring | Release):
        _within("the length of a key", len(change.key), 1, MAX_KEY_BYTES)
    else:
        _check_queue_operation(change)
    if isinstance(change, Add):
        parse_integer(change.amount.encode(errors="replace"), "the amount")
    if isinstance(change, PutExpiring | Enqueue | QueuePut) and len(change.value) > MAX_VALUE_BYTES:
        raise InvalidOperationError(
            f"a value of {len(change.value)} bytes exceeds the limit of {MAX_VALUE_BYTES}"
        )
    if isinstance(change, Add | PutExpiring | Enqueue | Claim):
        _within("ttl", change.ttl, 1 if isinstance(change, PutExpiring) else 0, MAX_TTL_SECONDS)
        _within("a lease id", change.lease, 1 if change.ttl else -MAX_INTEGER - 1, MAX_INTEGER)
    elif not isinstance(change, QueuePut):
        _within("a lease id", change.lease, 1, MAX_INTEGER)


def _check_enqueue(change: Enqueue) -> None:
    if not change.prefix.endswith(b"/") or not is_child(change.name, b""):
        raise InvalidOperationError(
            "the prefix of a wait queue must end in '/', and a waiter's name must not contain one"
        )
    _within("the length of a key", len(change.prefix) + len(change.name), 1, MAX_KEY_BYTES)
    _within("limit", change.limit, 1, MAX_COUNT)
    _within("the length of the owner", len(change.owner), 0, MAX_OWNER_CHARACTERS)


def _check_queue_operation(change: QueuePut | Claim | Settle) -> None:
    _within("the length of a queue's name", len(change.queue), 0, MAX_KEY_BYTES - _QUEUE_KEY_BYTES)
    if any(part in change.queue + b"/" for part in (b"/claims/", b"/entries/")):
        raise InvalidOperationError("a queue's name must not contain '/claims' or '/entries'")
    if isinstance(change, Claim):
        _within("max_tries", change.max_tries, 1, MAX_COUNT)
        return
    _within("delay", change.delay, 0, MAX_TTL_SECONDS)
    if isinstance(change, QueuePut):
        _within("priority", change.priority, 0, 999)
    else:
        _within("the length of an entry's name", len(change.name), 0, MAX_KEY_BYTES)


def _within(what: str, value: float, least: int, most: int) -> None:
    if not least <= value <= most:
        raise InvalidOperationError(f"{what} must be from {least} to {most}, got {value}")
