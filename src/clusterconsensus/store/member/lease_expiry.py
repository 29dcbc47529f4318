"""Decides when leases expire (T2).

Every member notes on its own monotonic clock when it applied a lease's last renewal. The holder
sent the renewal before that, so a lease that ends one TTL later never ends early, whichever member
is master by then. The proposal names the number of renewals, so a renewal that precedes it in the
log makes it void.

Such timers are lost in a restart, and are too expensive in large numbers. The master therefore logs
the age of leases that are old or numerous, in checkpoints. From feature level 5, that replaces the
timer with a deadline on the lease clock (see ``replicated.leases``). Each member then keeps one
estimate of that clock, which reaches no deadline before the lease's timer would have run out.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush

import msgspec

from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.operations import CheckpointLeases, RevokeLease
from clusterconsensus.store.model.validation import MAX_CHECKPOINTED_LEASES
from clusterconsensus.store.replicated.leases import Kind, LeaseRecord, Leases
from clusterconsensus.store.sharded import Table, with_entry
from clusterconsensus.util.memory import release_soon

RETRY_SECONDS = 1.0
"""The delay before an expiry is proposed again."""

MAX_TIMERS = 256
"""From this many timers on, all leases are dated. At most this many timers expire together."""

MAX_EXAMINED_TIMERS = 10_000
"""Bounds the time that the master spends at once on timers that were renewed or dropped."""

MAX_SCHEDULED_TIMERS = 2_000
"""The same for a new master. After a restore or a burst of writes, any number can be undated."""

GRACE_SECONDS = 3.0
"""How long a new master lets holders renew."""

CHECKPOINT_SECONDS = 10.0
"""The longest interval between checkpoints. A new master starts at a second and doubles it."""

LEVEL_4_CHECKPOINT_SECONDS = 300.0
"""The same below feature level 5, where each round logs the age of every old lease again."""

PAUSE_SECONDS = 0.05
"""The minimum time between checkpoints, unless the last one left a backlog."""


class _Timer(msgspec.Struct, gc=False):
    """The local timing of one renewal of an undated lease."""

    lease: LeaseRecord
    renewed_at: float
    grace_until: float = -math.inf

    @property
    def ends_at(self) -> float:
        return max(self.renewed_at + self.lease.ttl, self.grace_until)

    def is_for(self, lease: LeaseRecord) -> bool:
        """Return whether a lease was neither renewed nor granted again since the timer's start."""
        return self.lease.renewals == lease.renewals and self.lease.granted == lease.granted


class LeaseExpiry:
    """The lease timers of one member, and its estimate of the lease clock.

    Arguments:
        state: The member's state.
        clock: Returns monotonic seconds.
    """

    def __init__(self, state: StoreState, clock: Callable[[], float]) -> None:
        self._state = state
        self._clock = clock
        self._leases = Leases()
        """The table that the timers belong to; installing a snapshot replaces it."""
        self._timers: Table[_Timer] = {}
        """The timer of each lease that has no deadline on the lease clock, by id."""
        self._inherited: Table[LeaseRecord] = {}
        """The installed snapshot's leases without a deadline. Each gets its timer on first use."""
        self._installed_at = 0.0
        """When this object noticed that snapshot."""
        self._clock_origin = 0.0
        """The local time at which the lease clock was 0. A later one only delays expiry."""
        self._due: list[tuple[float, int]] = []
        """On the master, a heap of the earliest time at which each timer can run out."""
        self._unscheduled: list[int] = []
        """The leases that are yet to be added to that heap. Until then, nothing is proposed."""
        self._master_since: float | None = None
        """When this member became the master; None if it is not the master."""
        self._grace_until = -math.inf
        """The end of the time in which a new master lets holders renew."""
        self._spare_after_ms = 0
        """Only leases with a later deadline get that grace period. The others have had theirs."""
        self._round_ids: list[int] = []
        """The leases that the current round of checkpoints has yet to consider."""
        self._next_round_at = math.inf
        """When the next round of checkpoints starts."""
        self._sweep_at = math.inf
        """When the earliest deadline on the lease clock is reached."""
        self._pause_until = -math.inf
        """The earliest time for the next checkpoint."""

    @property
    def next_due(self) -> float:
        """The time at which an expiry or a checkpoint may next be due; infinite on a follower."""
        if self._master_since is None:
            return math.inf
        if self._unscheduled:  # the heap is still being built, so continue at once
            return -math.inf
        # An unfinished round of checkpoints, or too many timers, need a checkpoint as soon as
        # possible. Otherwise one is needed at the earliest deadline on the lease clock.
        checkpoint_at = -math.inf if self._round_ids or self._has_many_timers else self._sweep_at
        return min(self._next_timer, max(checkpoint_at, self._pause_until))

    @property
    def _next_timer(self) -> float:
        return self._due[0][0] if self._due else math.inf

    @property
    def _has_many_timers(self) -> bool:
        return len(self._timers) >= MAX_TIMERS and self._leases.uses_deadlines

    def seconds_left(self, id: int) -> float:
        """Return how long a lease lasts without another renewal, as far as this member knows."""
        self._adopt_installed_leases()
        lease = self._leases.by_id.get(id)
        timer = self._timer(id)
        if lease is None:
            return 0.0
        # A lease has either a local timer, or a deadline on the lease clock.
        ends_at = self._ends_at(lease) if timer is None else timer.ends_at
        return max(0.0, min(lease.ttl, ends_at - self._clock()))

    def _timer(self, id: int) -> _Timer | None:
        """Return a lease's timer, if it has one. One from a snapshot is created on first use."""
        if id in self._inherited:
            lease = self._inherited.pop(id)
            timer = _Timer(lease, self._installed_at - lease.age_ms / 1000)
            self._timers = with_entry(self._timers, id, timer)
        return self._timers.get(id)

    def _ends_at(self, dated: LeaseRecord) -> float:
        """Return the local time at which a lease with a deadline ends, after any grace period."""
        ends_at = self._clock_origin + dated.deadline_ms / 1000
        is_spared = dated.kind is not Kind.KEY and dated.deadline_ms > self._spare_after_ms
        return max(ends_at, self._grace_until) if is_spared else ends_at

    # -- following the state

    def on_lease(self, id: int) -> None:
        """Update the timer of a lease that was granted, renewed, checkpointed or revoked."""
        self._adopt_installed_leases()
        lease = self._leases.by_id.get(id)
        timer = self._timer(id)
        if lease is None or lease.deadline_ms:  # it needs no timer
            self._timers.pop(id, None)
            if lease is not None and timer is not None:  # a checkpoint has given it a deadline
                # The master's deadline may be too early by this member's timing. Delay the local
                # estimate of the lease clock, so that it reaches the deadline no sooner than the
                # timer would have run out.
                origin = timer.renewed_at + lease.ttl - lease.deadline_ms / 1000
                self._clock_origin = max(self._clock_origin, origin)
            return
        renewed_at = self._clock() - lease.age_ms / 1000
        previous_end = math.inf if timer is None else timer.ends_at
        if timer is not None and timer.is_for(lease):
            # The lease was neither renewed nor granted again, so its timer continues.
            timer.lease = lease
            timer.renewed_at = min(timer.renewed_at, renewed_at)  # a checkpoint can age it
        else:
            timer = _Timer(lease, renewed_at)
            self._timers = with_entry(self._timers, id, timer)
        # The master's heap needs a new entry only if the timer now ends earlier.
        if self._master_since is not None and timer.ends_at < previous_end:
            heappush(self._due, (timer.ends_at, id))
            self._drop_stale_entries()

    def on_checkpoint(self) -> None:
        """Update the estimate of the lease clock after a checkpoint, and plan the next one.

        The caller must first call ``on_lease`` for the leases that the checkpoint has changed.
        """
        self._adopt_installed_leases()
        # The estimate must not be behind the logged clock. An earlier origin advances it.
        self._clock_origin = min(self._clock_origin, self._clock() - self._leases.clock_ms / 1000)
        if self._master_since is not None:
            self._drop_stale_entries()
            self._schedule_sweep()
            # The pause began when this checkpoint was proposed. Skip the rest of it if leases are
            # waiting for a deadline, or were already due then.
            proposed_at = self._pause_until - PAUSE_SECONDS
            has_backlog = self._round_ids or self._has_many_timers or self._sweep_at < proposed_at
            if has_backlog:
                self._pause_until = -math.inf

    def set_master(self, is_master: bool) -> None:
        """Note whether this member is the master.

        A new master schedules the expiry of all leases, after a grace period in which holders can
        make up for the renewals that they could not send during the election.
        """
        self._adopt_installed_leases()
        if not is_master:
            self._resign()
        elif self._master_since is None:
            now = self._clock()
            self._master_since = now
            self._next_round_at = now
            self._grace_until = now + GRACE_SECONDS
            # Leases that were overdue by more than a grace period at the last checkpoint get no
            # further one.
            self._spare_after_ms = self._leases.clock_ms - int(1000 * GRACE_SECONDS)
            self._schedule_all()
            self._schedule_sweep()

    def _resign(self) -> None:
        """Drop the state that only a master needs."""
        self._empty_heap()
        self._master_since = None
        self._round_ids = []
        self._unscheduled = []
        self._grace_until = -math.inf
        self._pause_until = -math.inf

    def _empty_heap(self) -> None:
        if len(self._due) > MAX_EXAMINED_TIMERS:  # slices cost far more in total
            release_soon(self._due)
        self._due = []

    def _schedule_all(self) -> None:
        """Begin to rebuild the heap from all timers."""
        self._empty_heap()
        self._unscheduled = [*self._inherited, *self._timers][::-1]
        self._schedule_some()

    def _schedule_some(self) -> None:
        """Move the next batch of unscheduled timers into the master's heap of expiries.

        A timer that would run out during this master's grace period is extended to the end of that
        period, so that its holder can renew the lease.
        """
        assert self._master_since is not None
        ids = self._unscheduled[-MAX_SCHEDULED_TIMERS:]
        del self._unscheduled[-MAX_SCHEDULED_TIMERS:]
        for timer in filter(None, map(self._timer, reversed(ids))):
            grace_until = self._master_since + min(timer.lease.ttl, GRACE_SECONDS)
            has_had_grace = timer.grace_until != -math.inf
            if not has_had_grace and timer.ends_at < grace_until:
                timer.grace_until = grace_until  # each member grants this once per renewal
            heappush(self._due, (timer.ends_at, timer.lease.id))

    def _drop_stale_entries(self) -> None:
        """Rebuild the heap if most of its entries are for revoked or dated leases."""
        if len(self._due) > 2 * len(self._timers) + MAX_TIMERS:
            self._schedule_all()

    def _schedule_sweep(self) -> None:
        self._sweep_at = min(map(self._ends_at, self._leases.heads()), default=math.inf)

    def _adopt_installed_leases(self) -> None:
        """If a snapshot has replaced the state's leases, restart all timing from them."""
        leases = self._state.leases
        if leases is not self._leases:
            replaced: list[object] = [self._leases, self._timers, self._inherited]
            now = self._clock()
            self._leases = leases
            self._timers = {}
            self._inherited = leases.undated.copy()
            self._installed_at = now
            self._clock_origin = now - leases.clock_ms / 1000
            # A master's heap is for the old timers. The next ``set_master`` rebuilds it.
            self._resign()
            release_soon(replaced)

    # -- the master's proposals

    def expired(self) -> list[RevokeLease]:
        """Return revocations for a bounded number of leases whose local timers have run out.

        Each revocation names the lease's renewals and grant, so that it has no effect if the lease
        is renewed first.
        """
        if self._unscheduled:  # the heap is still being built
            self._schedule_some()
            return []
        now = self._clock()
        changes: dict[int, RevokeLease] = {}
        for _ in range(MAX_EXAMINED_TIMERS):
            if self._next_timer > now or len(changes) >= MAX_TIMERS:
                break
            _, id = heappop(self._due)
            timer = self._timers.get(id)
            # The heap keeps entries for leases that no longer have a timer, and may have
            # duplicates.
            if timer is None or id in changes:
                continue
            if timer.ends_at > now:  # it was renewed
                heappush(self._due, (timer.ends_at, id))
            else:
                changes[id] = RevokeLease(id, timer.lease.renewals, timer.lease.granted)
                # The proposal may fail, so check the lease again later.
                heappush(self._due, (now + RETRY_SECONDS, id))
        return list(changes.values())

    def checkpoints(self) -> list[CheckpointLeases]:
        """Return a list with the checkpoint that the master should propose now, or an empty list.

        A checkpoint logs the ages of leases, so that a restart does not lose them. It also advances
        the lease clock, and ends the leases whose deadline has passed. A *round* of checkpoints
        goes through all leases that have a local timer, one batch at a time.
        """
        now = self._clock()
        master_since = self._master_since
        leases = self._leases
        if master_since is None or self._unscheduled or now < self._pause_until:
            return []
        interval = CHECKPOINT_SECONDS if leases.uses_deadlines else LEVEL_4_CHECKPOINT_SECONDS
        # The next round may have been planned with the longer of the two intervals.
        self._next_round_at = min(self._next_round_at, now + interval)
        starts_round = not self._round_ids and (now >= self._next_round_at or self._has_many_timers)
        if starts_round:
            # A new master starts with rounds a second apart, and doubles that up to the interval.
            self._next_round_at = now + min(max(1.0, now - master_since), interval)
            self._round_ids = list(self._timers)[::-1]
        # A lease that was recently renewed under this master probably has a live holder, so its age
        # is not worth logging, unless there are too many timers.
        renewed_by = now if self._has_many_timers else max(master_since, now - interval)
        ages = self._next_ages(now, renewed_by)
        if self._sweep_at <= now:
            # The lease with that deadline may have been renewed or revoked, so look again.
            self._schedule_sweep()
        has_overdue_lease = self._sweep_at <= now
        # Even without ages, each round logs the lease clock as long as any lease has a deadline on
        # it.
        if not (ages or has_overdue_lease or (starts_round and leases.dated)):
            return []
        self._pause_until = now + PAUSE_SECONDS
        spare_after_ms = self._spare_after_ms if now < self._grace_until else None
        clock_ms = int(1000 * (now - self._clock_origin))
        return [CheckpointLeases(ages, clock_ms, leases.checkpoint, spare_after_ms)]

    def _next_ages(self, now: float, cutoff: float) -> tuple[tuple[int, int, int, int], ...]:
        """Take the round's next leases, and return the ages of those last renewed by ``cutoff``.

        Each age is the lease's id, grant and number of renewals, and its age in milliseconds.
        """
        timers = map(self._timers.get, self._round_ids[-MAX_CHECKPOINTED_LEASES:])
        del self._round_ids[-MAX_CHECKPOINTED_LEASES:]
        return tuple(
            (
                timer.lease.id,
                timer.lease.granted,
                timer.lease.renewals,
                int(1000 * (now - timer.renewed_at)),
            )
            for timer in timers
            if timer is not None and timer.renewed_at <= cutoff
        )
