"""Decides when leases expire (T2).

Every member notes on its own monotonic clock when it applied a lease's last renewal. The holder
sent the renewal before that, so a lease that ends one TTL later never ends early, whichever member
is master by then. The proposal names the number of renewals, so a renewal that precedes it in the
log makes it void.

A member that restarts or installs a snapshot does not know those times. The master therefore writes
the age of unrenewed leases to the log, and such a member continues from there.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heapify, heappop, heappush

from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.operations import CheckpointLeases, RevokeLease
from clusterconsensus.store.model.validation import MAX_CHECKPOINTED_LEASES
from clusterconsensus.store.replicated.draft import LeaseRecord

RETRY_SECONDS = 1.0
"""The delay before an expiry is proposed again."""

MAX_CONCURRENT_EXPIRIES = 256

GRACE_SECONDS = 3.0
"""How long a new master lets holders renew. Each member grants this only once per renewal."""

CHECKPOINT_SECONDS = 300.0
"""The longest interval between checkpoints. A new master starts at a second and doubles it."""


@dataclass(slots=True)
class _Timer:
    """The local timing of one renewal of a lease."""

    lease: LeaseRecord
    renewed_at: float
    grace_until: float = -math.inf

    @property
    def ends_at(self) -> float:
        return max(self.renewed_at + self.lease.ttl, self.grace_until)


class LeaseExpiry:
    """The lease timers of one member.

    Arguments:
        state: The member's state.
        clock: Returns monotonic seconds.
    """

    def __init__(self, state: StoreState, clock: Callable[[], float]) -> None:
        self._state = state
        self._clock = clock
        self._leases: dict[int, LeaseRecord] | None = None
        """The table that the timers belong to; installing a snapshot replaces it."""
        self._timers: dict[int, _Timer] = {}
        self._due: list[tuple[float, int]] = []
        """On the master, a heap of the earliest time at which each lease can expire."""
        self._master_since: float | None = None
        self._checkpoint_at = math.inf

    @property
    def next_due(self) -> float:
        """When ``expired`` should be called next."""
        return self._due[0][0] if self._due else math.inf

    def seconds_left(self, id: int) -> float:
        """Return how long a lease lasts without another renewal, as far as this member knows."""
        self._follow_install()
        timer = self._timers.get(id)
        return 0.0 if timer is None else max(0.0, timer.ends_at - self._clock())

    def on_lease(self, id: int) -> None:
        """Update the timer of a lease that was granted, renewed, checkpointed or revoked."""
        self._follow_install()
        lease, timer = self._state.leases.get(id), self._timers.get(id)
        if lease is None:
            self._timers.pop(id, None)
            return
        renewed_at = self._clock() - lease.age_ms / 1000
        ended_at = math.inf if timer is None else timer.ends_at
        if timer is not None and lease.age_ms:  # a checkpoint: a renewal resets the age
            timer.lease, timer.renewed_at = lease, min(timer.renewed_at, renewed_at)
        else:
            timer = self._timers[id] = _Timer(lease, renewed_at)
        if self._master_since is not None and timer.ends_at < ended_at:
            heappush(self._due, (timer.ends_at, id))
            if len(self._due) > 2 * len(self._timers) + MAX_CONCURRENT_EXPIRIES:
                self._schedule_all()  # drops the entries of revoked leases

    def set_master(self, is_master: bool) -> None:
        """Note whether this member is the master."""
        self._follow_install()
        if not is_master:
            self._master_since, self._due = None, []
        elif self._master_since is None:
            self._master_since = self._checkpoint_at = now = self._clock()
            for timer in self._timers.values():
                grace_until = now + min(timer.lease.ttl, GRACE_SECONDS)
                if timer.grace_until == -math.inf and timer.ends_at < grace_until:
                    timer.grace_until = grace_until
            self._schedule_all()

    def _schedule_all(self) -> None:
        self._due = [(timer.ends_at, id) for id, timer in self._timers.items()]
        heapify(self._due)

    def _follow_install(self) -> None:
        leases = self._state.leases
        if leases is not self._leases:
            now, self._leases = self._clock(), leases
            self._timers = {
                id: _Timer(lease, now - lease.age_ms / 1000) for id, lease in leases.items()
            }
            self._master_since, self._due = None, []

    def expired(self) -> list[RevokeLease]:
        """Return the changes that end the leases whose time is up."""
        now = self._clock()
        changes: dict[int, RevokeLease] = {}
        while self.next_due <= now and len(changes) < MAX_CONCURRENT_EXPIRIES:
            _, id = heappop(self._due)
            timer, lease = self._timers.get(id), self._state.leases.get(id)
            if timer is None or lease is None or id in changes:
                continue
            if timer.ends_at > now:
                heappush(self._due, (timer.ends_at, id))
            else:
                granted = timer.lease.granted if lease.granted else 0  # 0 after a legacy entry
                changes[id] = RevokeLease(id, timer.lease.renewals, granted)
                heappush(self._due, (now + RETRY_SECONDS, id))
        return list(changes.values())

    def checkpoints(self) -> list[CheckpointLeases]:
        """Return the changes that record the age of unrenewed leases, if that is due."""
        now, since = self._clock(), self._master_since
        if since is None or now < self._checkpoint_at:
            return []
        self._checkpoint_at = now + min(max(1.0, now - since), CHECKPOINT_SECONDS)
        # A lease that was recently renewed under this master probably has a live holder.
        cutoff = max(since, now - CHECKPOINT_SECONDS)
        ages = [
            (id, timer.lease.granted, timer.lease.renewals, int(1000 * (now - timer.renewed_at)))
            for id, timer in self._timers.items()
            if timer.renewed_at <= cutoff
        ]
        return [
            CheckpointLeases(tuple(ages[start : start + MAX_CHECKPOINTED_LEASES]))
            for start in range(0, len(ages), MAX_CHECKPOINTED_LEASES)
        ]
