"""How a member executes the atomic operations.

Each function works on a ``Draft``, which the state machine commits or rolls back as a whole.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec

from clusterconsensus.consensus.replicated_time import RESET_LEVEL
from clusterconsensus.store.model import layout
from clusterconsensus.store.model.atomic_operations import (
    Add,
    AddResult,
    Applied,
    AtomicResult,
    Claim,
    ClaimResult,
    Enqueue,
    Position,
    PutExpiring,
    QueuePut,
    Release,
    RenewLeases,
    RenewResult,
    Settle,
    TryEnqueue,
    Verdict,
)
from clusterconsensus.store.model.errors import InvalidOperationError
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.limits import CONSUMER_RESERVE_BYTES
from clusterconsensus.store.replicated.draft import Draft
from clusterconsensus.store.replicated.leases import Kind

MAX_WAITERS = 100_000
"""Keys below the prefix of a wait queue. This bounds the time that it takes to index them."""

MAX_EXAMINED = 4
"""Available entries that one claim examines, and so the dead letters that it can produce."""

MAX_TIMERS = 128
"""Delayed entries that one claim makes available."""


def add(draft: Draft, change: Add) -> AddResult:
    """Execute an ``Add``."""
    current = draft.get(change.key)
    if current and draft.leases.is_overdue_key(current.lease):
        current = None  # a new window starts, although the sweep has not reached the counter
    digits = layout.summed(current, change.amount)
    lease = current.lease if current else 0
    if change.ttl and not lease:
        lease = change.lease
        draft.grant(lease, change.ttl, change.key)
    draft.put(change.key, digits, lease)
    return AddResult(draft.revision, digits.decode())


def put_expiring(draft: Draft, change: PutExpiring) -> Applied:
    """Execute a ``PutExpiring``. A key that is refreshed often keeps one lease, not one per put."""
    draft.grant(change.lease, change.ttl, change.key)
    previous = draft.put(change.key, change.value, change.lease)
    if previous and previous.lease == layout.expiry_lease(change.key, previous.lease):
        replaced = draft.leases[previous.lease]
        if replaced.kind is Kind.UNKNOWN and not replaced.keys:  # the draft ends a ``Kind.KEY``
            draft.revoke(replaced.id)
    return Applied(draft.revision)


def renew_leases(draft: Draft, change: RenewLeases) -> RenewResult:
    """Execute a ``RenewLeases``."""
    return RenewResult(draft.revision, tuple(id for id in change.ids if not draft.renew(id)))


def _use_lease(draft: Draft, lease: int, ttl: int) -> None:
    if ttl:
        draft.grant(lease, ttl)
    else:
        draft.lease(lease)  # raises unless it exists


# -- wait queues


def enqueue(draft: Draft, change: Enqueue) -> Position:
    """Execute an ``Enqueue`` or a ``TryEnqueue``."""
    prefix, key = change.prefix, change.prefix + change.name
    count = draft.count(prefix, end_of_directory(prefix))
    if count >= MAX_WAITERS:
        raise InvalidOperationError(
            f"the wait queue {prefix!r:.80} has reached the limit of {MAX_WAITERS} keys"
        )
    existing = draft.get(key)
    # The charge must not depend on the index. It usually makes appending cheap, but is of no help
    # with nested keys or with a key in the middle of the queue.
    may_scan = change.nested or existing is not None
    draft.cost.charge(count // (2 if may_scan else 16) + min(count, change.limit))
    token = existing.create_revision if existing else draft.next_revision
    blockers, horizon = _blockers(draft, change, token) if count else ((), 0)
    if existing is None:
        if blockers and isinstance(change, TryEnqueue):
            return Position(draft.revision, 0, blockers, horizon, draft.time)
        _use_lease(draft, change.lease, change.ttl)
        draft.put(key, change.value, change.lease)
        if change.owner and prefix != layout.OWNERS:
            record = msgspec.json.encode(layout.OwnerRecord(change.owner, draft.time, change.limit))
            draft.put(layout.owner_key(change.lease), record, change.lease)
    return Position(draft.revision, token, blockers, horizon, draft.time, existing is None)


def _blockers(draft: Draft, change: Enqueue, token: int) -> tuple[tuple[bytes, ...], int]:
    conflicting = draft.space.indexes.conflicting(
        draft.keys, change.prefix, shared=change.shared, nested=change.nested
    )
    ahead = (kv for kv in conflicting if kv.create_revision < token)
    return layout.blockers_among(ahead, change.limit)


def release(draft: Draft, change: Release) -> Applied:
    """Execute a ``Release``."""
    lease = draft.leases.get(change.lease)
    was_held = lease is not None and change.key in lease.keys
    if lease is not None:
        draft.revoke(change.lease)
    return Applied(draft.revision, was_held)


# -- work queues


def queue_put(draft: Draft, change: QueuePut) -> Applied:
    """Execute a ``QueuePut``."""
    queue = QueueKeys(change.queue)
    name = layout.entry_name(change.priority, draft.revision)
    draft.put(queue.entries + name, change.value)
    if change.delay:
        _delay(draft, queue, name, change.delay)
    return Applied(draft.revision)


def _delay(draft: Draft, queue: QueueKeys, name: bytes, seconds: float) -> None:
    draft.put(queue.claims + name, b"")
    start = layout.timer_value(draft.time) if draft.context.level >= RESET_LEVEL else b""
    draft.put(queue.timer(draft.time + seconds, name), start)


def claim(draft: Draft, change: Claim) -> ClaimResult:
    """Execute a ``Claim``."""
    draft.ignore_quota()  # consumers must be able to drain a full store
    queue = QueueKeys(change.queue)
    available = draft.space.indexes.available(draft.keys, queue, MAX_EXAMINED)
    timers, next_due = _due_timers(draft, queue)
    if not available and not timers:
        position = None
        if change.wait:
            draft.ignore_quota(CONSUMER_RESERVE_BYTES)  # no entry bounds the number of waiters
            name = layout.waiter_name(change.lease)
            position = enqueue(draft, Enqueue(queue.consumers, name, b"", change.lease, change.ttl))
        return ClaimResult(draft.revision, position=position, due=next_due)

    due = _remove_timers(draft, queue, timers)
    names = sorted(available + due)[:MAX_EXAMINED]
    delivered = (_deliver(draft, change, queue, name, name != names[-1]) for name in names)
    result = next(filter(None, delivered), None)
    for name in due:
        if result is None or name != result.name:
            draft.delete(queue.claims + name)
    return result or ClaimResult(draft.revision, more=True)


def _due_timers(draft: Draft, queue: QueueKeys) -> tuple[list[bytes], float]:
    """Return the keys of timers that are due, and the time of the first one that is not."""
    found: list[bytes] = []
    for kv in islice(draft.scan(queue.timers, end_of_directory(queue.timers)), MAX_TIMERS):
        due, _ = queue.parse_timer(kv.key)
        if due > draft.time:
            return found, due
        found.append(kv.key)
    return found, 0.0


def _remove_timers(draft: Draft, queue: QueueKeys, timers: list[bytes]) -> list[bytes]:
    """Delete timers; return the names of the entries that they were delaying."""
    names: dict[bytes, None] = {}
    for key in timers:
        draft.delete(key)
        _, name = queue.parse_timer(key)
        held = draft.get(queue.claims + name)
        if name and held is not None and not held.lease:
            names[name] = None
    return list(names)


def _deliver(
    draft: Draft, change: Claim, queue: QueueKeys, name: bytes, more: bool
) -> ClaimResult | None:
    """Claim an entry, or return None if it is gone or has become a dead letter."""
    entry, record = draft.get(queue.entries + name), draft.get(queue.tries + name)
    if entry is None:
        return None
    tries = layout.tries_of(record)
    if tries >= change.max_tries:
        draft.delete(entry.key)
        draft.delete(queue.tries + name)
        draft.put(queue.dead + name, entry.value)
        return None
    _use_lease(draft, change.lease, change.ttl)
    draft.put(queue.claims + name, b"", change.lease)
    draft.put(queue.tries + name, record.value if record else b"")
    if not change.ttl:
        draft.delete(queue.consumers + layout.waiter_name(change.lease))
    return ClaimResult(draft.revision, name, entry.value, tries + 1, more)


def settle(draft: Draft, change: Settle) -> Applied:
    """Execute a ``Settle``."""
    draft.ignore_quota()
    lease = draft.leases.get(change.lease)
    if lease is None:
        return Applied(draft.revision, False)
    queue = QueueKeys(change.queue)
    draft.cost.charge(len(lease.keys) // 2)
    name = change.name or min(
        (key[len(queue.claims) :] for key in lease.keys if key.startswith(queue.claims)),
        default=b"",
    )
    is_claimed = queue.claims + name in lease.keys
    if is_claimed:
        _end_claim(draft, change, queue, name)
    draft.revoke(change.lease)
    return Applied(draft.revision, is_claimed)


def _end_claim(draft: Draft, change: Settle, queue: QueueKeys, name: bytes) -> None:
    if change.verdict == Verdict.DONE:
        draft.delete(queue.entries + name)
        draft.delete(queue.tries + name)
    elif change.verdict == Verdict.UNSEEN:
        record = draft.get(queue.tries + name)
        if record is not None and layout.tries_of(record) > 1:
            draft.put(record.key, layout.refunded(record))
        else:
            draft.delete(queue.tries + name)
    elif change.delay and draft.get(queue.entries + name):
        _delay(draft, queue, name, change.delay)


ATOMIC_EXECUTORS: dict[type, Callable[[Draft, Any], AtomicResult]] = {
    Add: add,
    PutExpiring: put_expiring,
    RenewLeases: renew_leases,
    Enqueue: enqueue,
    TryEnqueue: enqueue,
    Release: release,
    QueuePut: queue_put,
    Claim: claim,
    Settle: settle,
}
