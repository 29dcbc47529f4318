"""The permissions that a store request needs. Every port uses this one rule."""

from clusterconsensus.calls import Permission
from clusterconsensus.errors import DeniedError
from clusterconsensus.store.model import atomic_operations as atomic
from clusterconsensus.store.model import operations as op
from clusterconsensus.store.model.validation import changes_something, walk

_READ = frozenset({Permission.READ})
_SUBMIT = frozenset({Permission.SUBMIT})

_PERMISSIONS_BY_TYPE: dict[type, frozenset[Permission]] = {
    op.Range: _READ,
    op.Follow: _READ,
    op.Put: _SUBMIT,
    op.Delete: _SUBMIT,
    op.Transaction: _SUBMIT,
    op.Compact: _SUBMIT,
    op.GrantLease: _SUBMIT,
    op.RenewLease: _SUBMIT,
    op.RevokeLease: _SUBMIT,
    op.SetQuota: frozenset({Permission.ADMIN}),
    atomic.Add: _SUBMIT | _READ,
    atomic.PutExpiring: _SUBMIT,
    atomic.PutIf: _SUBMIT,
    atomic.CacheWrite: _SUBMIT | _READ,
    atomic.CacheReplace: _SUBMIT | _READ,
    atomic.Enqueue: _SUBMIT | _READ,
    atomic.TryEnqueue: _SUBMIT | _READ,
    atomic.Release: _SUBMIT,
    atomic.QueuePut: _SUBMIT,
    atomic.Append: _SUBMIT,
    atomic.AppendWith: _SUBMIT,
    atomic.AppendMany: _SUBMIT,
    atomic.Claim: _SUBMIT | _READ,
    atomic.Take: _SUBMIT | _READ,
    atomic.Finish: _SUBMIT | _READ,
    atomic.Settle: _SUBMIT,
    atomic.Reject: _SUBMIT,
    atomic.RenewLeases: _SUBMIT,
}
"""The permissions for each exact type of request. No client may send an unlisted type."""


def required_permissions(request: op.Change | op.Question) -> frozenset[Permission]:
    """Return the permissions that a client needs, all of them, to send a request.

    A request needs ``submit`` if it can write, and ``read`` if its result can reveal stored values
    or the names of keys. Both branches of a transaction count.

    Raises:
        DeniedError: only members may send the request.
        InvalidOperationError: a transaction is too large or too deeply nested.
    """
    if (needed := _PERMISSIONS_BY_TYPE.get(type(request))) is None:
        raise DeniedError(f"only members may submit the change {type(request).__name__}")
    if isinstance(request, (op.Put, op.Delete)) and request.want_previous:
        return needed | _READ
    if not isinstance(request, op.Transaction):
        return needed
    if not changes_something(request):
        return _READ
    reveals_data = any(map(_reveals_data, walk(request)))
    return (needed | _READ) if reveals_data else needed


def returns_entries(change: op.Change) -> bool:
    """Return whether the result of a change can contain ranges or previous values."""
    return any(
        isinstance(part, (op.Put, op.Delete, op.Range)) and _reveals_data(part)
        for part in walk(change)
    )


def _reveals_data(part: op.Change | op.Range | op.Compare) -> bool:
    """Return whether a part of a transaction lets the client learn stored keys or values."""
    if isinstance(part, (op.Put, op.Delete)):
        return part.want_previous
    if isinstance(part, op.Compare):
        # Repeated comparisons find a value, or the keys of a range, by binary search.
        return part.target == op.CompareTarget.VALUE or bool(part.range_end)
    # That leaves a ``Range``, which does, and a nested transaction, whose parts are judged alone.
    return not isinstance(part, op.Transaction)
