"""The permissions that a store request needs. Every port uses this one rule."""

from __future__ import annotations

from clusterconsensus.calls import Permission
from clusterconsensus.errors import DeniedError
from clusterconsensus.store.model.atomic_operations import Add, CacheWrite, Claim, Enqueue
from clusterconsensus.store.model.operations import (
    Announce,
    Change,
    CheckpointLeases,
    Compare,
    CompareTarget,
    Delete,
    Follow,
    Put,
    Question,
    Range,
    SetQuota,
    Transaction,
)
from clusterconsensus.store.model.validation import changes_something, walk

_READ = frozenset({Permission.READ})
_SUBMIT = frozenset({Permission.SUBMIT})
_ADMIN = frozenset({Permission.ADMIN})


def required_permissions(request: Change | Question) -> frozenset[Permission]:
    """Return the permissions that a client needs, all of them, to send a request.

    A request needs ``submit`` if it can write, and ``read`` if its result can reveal stored values
    or the names of keys. Both branches of a transaction count.

    Raises:
        DeniedError: only members may send the request.
        InvalidOperationError: a transaction is too large or too deeply nested.
    """
    if type(request) is Put and not request.want_previous:
        return _SUBMIT
    if isinstance(request, (Range, Follow)):
        return _READ
    if isinstance(request, (Announce, CheckpointLeases)):
        raise DeniedError(f"only members may submit the change {type(request).__name__}")
    if isinstance(request, SetQuota):
        return _ADMIN
    if isinstance(request, Transaction) and not changes_something(request):
        return _READ
    return _SUBMIT | _READ if any(map(_reveals_data, walk(request))) else _SUBMIT


def returns_entries(change: Change) -> bool:
    """Return whether the result of a change can contain ranges or previous values."""
    return any(
        isinstance(part, (Put, Delete, Range)) and _reveals_data(part) for part in walk(change)
    )


def _reveals_data(part: Change | Range | Compare) -> bool:
    if isinstance(part, (Put, Delete)):
        return part.want_previous
    if isinstance(part, Compare):
        # Repeated comparisons find a value, or the keys of a range, by binary search.
        return part.target == CompareTarget.VALUE or bool(part.range_end)
    return isinstance(part, (Range, Add, CacheWrite, Claim, Enqueue))
