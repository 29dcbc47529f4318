"""Execution of puts, deletes, transactions and lease operations on a draft."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from clusterconsensus.feature_levels import DEADLINES_LEVEL, LIMITS_LEVEL
from clusterconsensus.store.model.atomic_operations import CacheReplace, CacheWrite
from clusterconsensus.store.model.errors import KeyNotFoundError
from clusterconsensus.store.model.keys import key_bounds
from clusterconsensus.store.model.limits import MAX_SWEPT_BYTES, MAX_SWEPT_KEYS
from clusterconsensus.store.model.operations import (
    CheckpointLeases,
    Delete,
    DeleteResult,
    Done,
    GrantLease,
    KeyValue,
    LeaseResult,
    OperationResult,
    Put,
    PutResult,
    Range,
    RenewLease,
    Result,
    RevokeLease,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.replicated.atomic_execution import ATOMIC_EXECUTORS
from clusterconsensus.store.replicated.cache_execution import write_cache
from clusterconsensus.store.replicated.draft import Draft
from clusterconsensus.store.replicated.leases import LeaseRecord


def _put(draft: Draft, put: Put) -> PutResult:
    """Set a key, and return the new revision, with the previous entry if the put requests it.

    With ``ignore_value`` or ``ignore_lease``, the key must exist, and keeps its value or its lease.
    """
    value = put.value
    lease = put.lease
    if put.ignore_value or put.ignore_lease:
        if lease:
            # Raises for a missing lease, which etcd reports before a missing key.
            draft.require_lease(lease)
        existing = _require_key(draft, put.key)
        value = existing.value if put.ignore_value else value
        lease = existing.lease if put.ignore_lease else lease
    previous = draft.put(put.key, value, lease)
    if previous is None or not put.want_previous:
        # The put belongs to the next revision. This is ``draft.revision`` without the cost of a
        # call.
        return PutResult(draft.space.revision + 1)
    # The previous entry counts against the size limit of the result.
    draft.charge_result((previous,))
    return PutResult(draft.revision, previous)


def _require_key(draft: Draft, key: bytes, deleted_from: bytes | None = None) -> KeyValue:
    """Return a key's entry; raise if it is missing, or among the keys from ``deleted_from`` on."""
    kv = draft.get(key)
    if kv is None or (deleted_from is not None and key >= deleted_from):
        raise KeyNotFoundError(f"the key {key!r:.200} does not exist")
    return kv


def _delete(draft: Draft, delete: Delete) -> DeleteResult:
    """Delete a key or a range, and return the deleted entries if they are wanted."""
    previous: tuple[KeyValue, ...] = ()
    if delete.want_previous:
        # Reading them as a range counts them against the size limit of the result.
        previous = draft.range(Range(delete.key, delete.range_end)).kvs
    if delete.range_end:
        deleted = len(draft.delete_range(*key_bounds(delete)))
    else:
        deleted = int(draft.delete(delete.key) is not None)
    return DeleteResult(draft.revision, deleted, previous)


# -- transactions


class _Plan(NamedTuple):
    """The branch of a transaction that its comparisons selected."""

    succeeded: bool
    steps: list[Put | Delete | Range | _Plan]


def run_transaction(draft: Draft, transaction: Transaction) -> TransactionResult:
    """Evaluate all comparisons, including nested ones, and then run the selected branches."""
    plan = _plan(draft, transaction)
    _check_plan(draft, list(_flatten(plan)))
    return _run_plan(draft, plan)


def _plan(draft: Draft, transaction: Transaction) -> _Plan:
    succeeded = all(map(draft.holds, transaction.compare))
    branch = transaction.success if succeeded else transaction.failure
    steps = [_plan(draft, each) if isinstance(each, Transaction) else each for each in branch]
    return _Plan(succeeded, steps)


def _flatten(plan: _Plan) -> Iterator[Put | Delete | Range]:
    for step in plan.steps:
        if isinstance(step, _Plan):
            yield from _flatten(step)
        else:
            yield step


def _check_plan(draft: Draft, operations: list[Put | Delete | Range]) -> None:
    """Raise the first error that a transaction's operations would cause, before any of them runs.

    The order is etcd's: first a put's missing key or lease, and then a range's unreadable revision.
    """
    # If set, earlier operations delete all keys from this one on, so a later put finds them
    # missing.
    all_deleted_from: bytes | None = None
    for operation in operations:
        if isinstance(operation, Put):
            if operation.ignore_value or operation.ignore_lease:
                _require_key(draft, operation.key, all_deleted_from)
            if operation.lease:
                draft.require_lease(operation.lease)
        elif isinstance(operation, Delete) and operation.range_end == b"\0":
            # This range has no end. Other deletions need no tracking here, because validation
            # refuses a transaction that also puts one of their keys.
            all_deleted_from = min(operation.key, all_deleted_from or operation.key)
    for operation in operations:
        if isinstance(operation, Range):
            draft.space.check_revision(operation.revision)


def _run_plan(draft: Draft, plan: _Plan) -> TransactionResult:
    """Run the operations of a transaction's selected branch, including nested branches."""
    responses: list[OperationResult] = []
    for step in plan.steps:
        if isinstance(step, Put):
            responses.append(_put(draft, step))
        elif isinstance(step, Delete):
            responses.append(_delete(draft, step))
        elif isinstance(step, Range):
            responses.append(draft.range(step))
        else:
            responses.append(_run_plan(draft, step))
    return TransactionResult(draft.revision, plan.succeeded, tuple(responses))


# -- leases


def _grant(draft: Draft, grant: GrantLease) -> LeaseResult:
    draft.grant(grant.id, grant.ttl)
    return LeaseResult(draft.space.revision, grant.id, grant.ttl)


def _renew(draft: Draft, renew: RenewLease) -> LeaseResult:
    return LeaseResult(draft.space.revision, renew.id, draft.renew(renew.id))


def _revoke(draft: Draft, revoke: RevokeLease) -> LeaseResult:
    """Revoke a lease, and delete its keys.

    If ``revoke.renewals`` is set, the master has proposed this because it saw the lease expire.
    Nothing happens if the lease has since ended or been renewed, or a new lease has its id. The
    result then has the lease's TTL, or 0 if it is gone.
    """
    if revoke.renewals is not None:
        lease = draft.leases.by_id.get(revoke.id)
        # ``granted``, the log position of the grant, tells leases with the same id apart. Older
        # feature levels compare only the number of renewals.
        granted = revoke.granted if draft.context.level >= LIMITS_LEVEL else None
        if lease is None or not _is_unchanged(lease, granted, revoke.renewals):
            # Nothing was written, so the revision is still the committed one.
            return LeaseResult(draft.space.revision, revoke.id, lease.ttl if lease else 0)
    draft.revoke(revoke.id)
    return LeaseResult(draft.revision, revoke.id)


def _checkpoint(draft: Draft, checkpoint: CheckpointLeases) -> Done:
    """Advance the lease clock, give leases deadlines on it, and end the leases that are due.

    The *lease clock* is a replicated count of elapsed milliseconds. A checkpoint holds the master's
    reading of that clock, and the *ages* of leases: how long each has gone without a renewal.
    """
    if checkpoint.clock_ms is None or draft.context.level < DEADLINES_LEVEL:
        # The older form has no lease clock, and only raises the leases' ages.
        for lease, age_ms in _current_ages(draft, checkpoint):
            if age_ms > lease.age_ms:
                draft.set_lease(replace(lease, age_ms=min(age_ms, 1000 * lease.ttl)))
        return Done(draft.revision)
    # Ignore this checkpoint if another was applied since the master made it. Its reading of the
    # clock may be too high for the deadlines that the other has set, so leases could end early.
    latest_checkpoint_seq = draft.leases.checkpoint
    follows_latest_checkpoint = checkpoint.follows == latest_checkpoint_seq
    if follows_latest_checkpoint:
        draft.set_clock(checkpoint.clock_ms, checkpoint.key_clock)
        for lease, age_ms in _current_ages(draft, checkpoint):
            with_deadline = lease.dated(draft.leases, age_ms)
            draft.set_lease(with_deadline)
        _end_due_leases(draft, checkpoint.spare_after_ms)
    return Done(draft.revision)


def _current_ages(draft: Draft, checkpoint: CheckpointLeases) -> Iterator[tuple[LeaseRecord, int]]:
    """Yield each lease of a checkpoint with its age, if it has no deadline and is unchanged."""
    for id, granted, renewals, age_ms in checkpoint.ages:
        lease = draft.leases.undated.get(id)
        if lease is not None and _is_unchanged(lease, granted, renewals):
            yield lease, age_ms


def _end_due_leases(draft: Draft, spare_after_ms: int | None) -> None:
    """Revoke leases whose deadline has passed, those of locks first.

    The number and size of the deleted keys are limited, because a watch receives them in one piece.
    Later checkpoints revoke the remaining leases.

    A new master sets ``spare_after_ms`` to a time shortly before its election. A lease that became
    due after that time is kept for now, so that its holder can still renew it. A lease that only
    expires a key has no holder, and is not kept.
    """
    # Collect the ids first, because revoking a lease changes the index that ``due`` iterates over.
    ids = []
    key_count = 0
    for lease in draft.leases.due(spare_after_ms):
        ids.append(lease.id)
        # A lease without keys takes work too.
        key_count += len(lease.keys) or 1
        if key_count >= MAX_SWEPT_KEYS:
            break
    for id in ids:
        draft.revoke(id)
        freed_bytes = -draft.space.growth_bytes
        if freed_bytes >= MAX_SWEPT_BYTES:
            break


def _is_unchanged(lease: LeaseRecord, granted: int | None, renewals: int) -> bool:
    """Return whether a lease was neither renewed nor granted again since the master saw it."""
    return lease.renewals == renewals and granted in (None, lease.granted)


EXECUTORS: dict[type, Callable[[Draft, Any], Result]] = {
    Put: _put,
    Delete: _delete,
    Transaction: run_transaction,
    GrantLease: _grant,
    RenewLease: _renew,
    RevokeLease: _revoke,
    CheckpointLeases: _checkpoint,
    CacheWrite: write_cache,
    CacheReplace: write_cache,
    **ATOMIC_EXECUTORS,
}
