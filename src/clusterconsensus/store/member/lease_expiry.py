"""Decides when leases expire.

Every member notes on its own monotonic clock when it applied a lease's last renewal. The holder
sent the renewal before that, so a lease that ends one TTL later never ends early, whichever member
is master by then. The proposal names the number of renewals, so a renewal that precedes it in the
log makes it void.

Such timers are lost in a restart, and are too expensive in large numbers. The master therefore logs
the age of leases that are old or numerous, in checkpoints. From feature level 5, that replaces the
timer with a deadline on the lease clock (see ``replicated.leases``). Each member then keeps one
estimate of that clock, which reaches no deadline before the lease's timer would have run out.

No monotonic clock measures the time for which all members were stopped. From feature level 10, each
checkpoint therefore relates the key clock to the time of day. A new master reads the time of day
once, and adds what is missing to the ages of keys. Other leases are not affected.
"""

import math
from collections.abc import Callable
from heapq import heappop, heappush

import msgspec

from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.member.time_of_day import TimeOfDay
from clusterconsensus.store.model.operations import (
    FAR_FUTURE_MS,
    CheckpointLeases,
    KeyClock,
    RevokeLease,
)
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

PAUSE_SECONDS = 0.05
"""The minimum time between checkpoints, unless the last one left a backlog."""

CATCH_UP_SECONDS = 0.005
"""How often a new master checks whether it has applied the log of its predecessors."""

type _LeaseAge = tuple[int, int, int, int]
"""A lease's id, the sequence of its grant, its renewals, and milliseconds since the last one."""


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


def _milliseconds(seconds: float) -> int:
    """Convert a possibly infinite time to a value for a ``KeyClock``."""
    return math.ceil(min(max(0.0, 1000 * seconds), FAR_FUTURE_MS))


class LeaseExpiry:
    """The lease timers of one member, and its estimate of the lease clock.

    Arguments:
        state: The member's state.
        clock: Returns monotonic seconds.
        time_of_day: Returns the master's reading, or None if stops are not counted.
    """

    def __init__(
        self,
        state: StoreState,
        clock: Callable[[], float],
        time_of_day: Callable[[], TimeOfDay | None] = lambda: None,
    ) -> None:
        """Start without timers. A lease has a local timer until a checkpoint gives it a deadline.

        A checkpoint is a log entry of the master. Deadlines are on the *lease clock*, a replicated
        count of milliseconds that only checkpoints advance.
        """
        self._state = state
        self._clock = clock
        self._time_of_day = time_of_day
        self._unix_offset = -math.inf
        """The earliest Unix time minus the local time, as the master has read it once."""
        self._term: int | None = None
        """The master's ballot instance at that reading."""
        self._counted_at = -math.inf
        """The local time of that reading."""
        self._stopped_ms = 0
        """The key clock's lead over the lease clock, as of the latest checkpoint."""
        self._owes_key_clock = False
        """Whether keys can expire, and this master may not have logged the key clock yet."""
        self._leases = Leases()
        """The table that the timers belong to; installing a snapshot replaces it."""
        self._timers: Table[_Timer] = {}
        """The timer of each lease that has no deadline on the lease clock, by id."""
        self._snapshot_leases: Table[LeaseRecord] = {}
        """The installed snapshot's leases without a deadline. Each gets its timer on first use."""
        self._installed_at = 0.0
        """When this object noticed that snapshot."""
        self._lease_clock_origin = 0.0
        """The local time at which the lease clock was 0. A later one only delays expiry."""
        self._expiry_heap: list[tuple[float, int]] = []
        """On the master, a heap of ``(earliest time at which a timer can run out, lease id)``."""
        self._unscheduled_ids: list[int] = []
        """The leases that are yet to be added to that heap. Until then, nothing is proposed."""
        self._master_since: float | None = None
        """When this member became the master; None if it is not the master."""
        self._grace_until = -math.inf
        """The end of the time in which a new master lets holders renew."""
        self._spare_after_ms = 0
        """A time on the lease clock. Leases with a deadline up to this time get no grace period,
        because they were already ``GRACE_SECONDS`` overdue when this member became the master."""
        self._ids_left_in_round: list[int] = []
        """The leases left in this *round*: a pass over all timers, one batch per checkpoint."""
        self._next_round_at = math.inf
        """When the next round of checkpoints starts."""
        self._earliest_deadline_at = math.inf
        """When the earliest deadline on the lease clock is reached."""
        self._no_checkpoint_before = -math.inf
        """The earliest time for the next checkpoint."""

    @property
    def next_due(self) -> float:
        """Return when the master may next have something to propose; infinite on a follower.

        It proposes a revocation when a lease's local timer runs out. It also proposes checkpoints:
        log entries that replace timers with replicated deadlines, and end the overdue leases.
        """
        if self._master_since is None:
            return math.inf
        if self._unscheduled_ids:
            # The master's heap of timers is built in batches, and the next one is due at once.
            return -math.inf
        if self._ids_left_in_round or self._has_too_many_timers or self._owes_key_clock:
            # Some timers are waiting to be logged, so a checkpoint is wanted at once.
            checkpoint_wanted_at = -math.inf
        else:
            # A lease that has a deadline expires only through a checkpoint.
            checkpoint_wanted_at = self._earliest_deadline_at
        checkpoint_at = max(checkpoint_wanted_at, self._no_checkpoint_before)
        return min(self._next_timer_at, checkpoint_at)

    @property
    def _next_timer_at(self) -> float:
        return self._expiry_heap[0][0] if self._expiry_heap else math.inf

    @property
    def _has_too_many_timers(self) -> bool:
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
        if id in self._snapshot_leases:
            lease = self._snapshot_leases.pop(id)
            timer = _Timer(lease, self._installed_at - lease.age_ms / 1000)
            self._timers = with_entry(self._timers, id, timer)
        return self._timers.get(id)

    def _ends_at(self, dated: LeaseRecord) -> float:
        """Return the local time at which a lease with a deadline ends, after any grace period."""
        ends_at = self._lease_clock_origin + self._deadline_seconds(dated)
        is_spared = dated.kind is not Kind.KEY and dated.deadline_ms > self._spare_after_ms
        return max(ends_at, self._grace_until) if is_spared else ends_at

    def _deadline_seconds(self, dated: LeaseRecord) -> float:
        """Return a lease's deadline on the lease clock."""
        return (dated.deadline_ms - self._leases.stopped_ms(dated.kind)) / 1000

    # -- following the state

    def on_lease(self, id: int) -> None:
        """Update the timer of a lease that was granted, renewed, checkpointed or revoked.

        A lease has a local timer until it ends, or until a checkpoint gives it a deadline on the
        replicated lease clock. This member estimates that clock as the time since
        ``_lease_clock_origin``, so a later origin makes all deadlines come later.
        """
        self._adopt_installed_leases()
        lease = self._leases.by_id.get(id)
        timer = self._timer(id)
        if lease is None:  # it has ended
            self._timers.pop(id, None)
            return
        if lease.deadline_ms:  # the deadline replaces the timer
            self._follow_key_clock()
            self._timers.pop(id, None)
            if timer is not None:
                # This member must not reach the deadline before its timer would have run out. If
                # it would, delay its estimate of the lease clock.
                timer_ends_at = timer.renewed_at + lease.ttl
                earliest_origin = timer_ends_at - self._deadline_seconds(lease)
                self._lease_clock_origin = max(self._lease_clock_origin, earliest_origin)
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
        # The master's heap needs a new entry only if the timer now ends earlier. A later end is
        # noticed when the old entry comes due.
        if self._master_since is not None and timer.ends_at < previous_end:
            heappush(self._expiry_heap, (timer.ends_at, id))
            self._rebuild_heap_if_mostly_stale()
        if lease.started_ms and self._master_since is not None:
            self._owes_key_clock |= not self._has_logged_key_clock()

    def _follow_key_clock(self) -> None:
        """Set the estimate of the lease clock back by the time that a checkpoint has counted.

        If this member has kept running, its estimate already includes that time.
        """
        stopped_ms = self._leases.stopped_ms(Kind.KEY)
        self._lease_clock_origin += max(0, stopped_ms - self._stopped_ms) / 1000
        self._stopped_ms = stopped_ms

    def _has_logged_key_clock(self) -> bool:
        key_clock = self._leases.key_clock
        return key_clock is not None and key_clock.term == self._term

    def on_checkpoint(self) -> None:
        """Update the estimate of the lease clock after a checkpoint, and plan the next one.

        The lease clock is a replicated count of milliseconds, which each checkpoint advances. The
        caller must first call ``on_lease`` for the leases that the checkpoint has changed.
        """
        self._adopt_installed_leases()
        self._follow_key_clock()
        self._owes_key_clock &= not self._has_logged_key_clock()
        # This member estimates the lease clock as the local time since ``_lease_clock_origin``. If
        # the logged clock is ahead of that estimate, catch up by moving the origin back.
        latest_origin = self._clock() - self._leases.clock_ms / 1000
        self._lease_clock_origin = min(self._lease_clock_origin, latest_origin)
        if self._master_since is not None:
            self._rebuild_heap_if_mostly_stale()
            self._update_earliest_deadline()
            # After it proposes a checkpoint, the master waits ``PAUSE_SECONDS``. Cancel that wait
            # if this checkpoint, whose work is limited, has left a backlog: timers that are yet to
            # be logged, or leases that were already overdue when it was proposed.
            proposed_at = self._no_checkpoint_before - PAUSE_SECONDS
            has_backlog = (
                self._ids_left_in_round
                or self._has_too_many_timers
                or self._earliest_deadline_at < proposed_at
            )
            if has_backlog:
                self._no_checkpoint_before = -math.inf

    def set_master(self, is_master: bool) -> None:
        """Note whether this member is the master.

        A new master schedules the expiry of all leases, after a grace period in which holders can
        make up for the renewals that they could not send during the election.
        """
        self._adopt_installed_leases()
        if not is_master:
            self._drop_master_state()
        elif self._master_since is None:
            now = self._clock()
            self._master_since = now
            self._next_round_at = now
            self._grace_until = now + GRACE_SECONDS
            # Only leases whose deadline on the replicated lease clock is after this time are
            # spared. The others have been overdue for a whole grace period already.
            self._spare_after_ms = self._leases.clock_ms - int(1000 * GRACE_SECONDS)
            self._rebuild_heap()
            self._update_earliest_deadline()

    def _drop_master_state(self) -> None:
        """Drop the state that only a master needs."""
        self._empty_heap()
        self._master_since = None
        self._term = None
        self._owes_key_clock = False
        self._ids_left_in_round = []
        self._unscheduled_ids = []
        self._grace_until = -math.inf
        self._no_checkpoint_before = -math.inf

    def _empty_heap(self) -> None:
        if len(self._expiry_heap) > MAX_EXAMINED_TIMERS:  # slices cost far more in total
            release_soon(self._expiry_heap)
        self._expiry_heap = []

    def _rebuild_heap(self) -> None:
        """Begin to rebuild the heap from all timers."""
        self._empty_heap()
        self._unscheduled_ids = [*self._snapshot_leases, *self._timers][::-1]
        self._schedule_next_batch()

    def _schedule_next_batch(self) -> None:
        """Move the next batch of unscheduled timers into the master's heap of expiries.

        A timer that would run out during this master's grace period is extended to the end of that
        period, so that its holder can renew the lease.
        """
        assert self._master_since is not None
        ids = self._unscheduled_ids[-MAX_SCHEDULED_TIMERS:]
        del self._unscheduled_ids[-MAX_SCHEDULED_TIMERS:]
        for timer in filter(None, map(self._timer, reversed(ids))):
            grace_until = self._master_since + min(timer.lease.ttl, GRACE_SECONDS)
            # A member extends each timer only once, however often it becomes the master.
            was_extended = timer.grace_until != -math.inf
            if not was_extended and timer.ends_at < grace_until:
                timer.grace_until = grace_until
            heappush(self._expiry_heap, (timer.ends_at, timer.lease.id))

    def _rebuild_heap_if_mostly_stale(self) -> None:
        """Rebuild the heap if most of its entries are for revoked or dated leases."""
        if len(self._expiry_heap) > 2 * len(self._timers) + MAX_TIMERS:
            self._rebuild_heap()

    def _update_earliest_deadline(self) -> None:
        self._earliest_deadline_at = min(
            map(self._ends_at, self._leases.earliest_per_priority()), default=math.inf
        )

    def _adopt_installed_leases(self) -> None:
        """If a snapshot has replaced the state's leases, restart all timing from them."""
        leases = self._state.leases
        if leases is not self._leases:
            old_tables: list[object] = [self._leases, self._timers, self._snapshot_leases]
            now = self._clock()
            self._leases = leases
            self._timers = {}
            # The leases without a deadline need timers. Each gets one on first use, counted from
            # ``_installed_at``.
            self._snapshot_leases = leases.undated.copy()
            self._installed_at = now
            self._lease_clock_origin = now - leases.clock_ms / 1000
            self._stopped_ms = leases.stopped_ms(Kind.KEY)
            # A master's heap is for the old timers. The next ``set_master`` rebuilds it.
            self._drop_master_state()
            release_soon(old_tables)  # frees them in slices, because they may be large

    # -- the master's proposals

    def expired(self) -> list[RevokeLease]:
        """Return revocations for a bounded number of leases whose local timers have run out.

        The master proposes them. Each names the lease's renewals and grant, so that it has no
        effect if the lease is renewed first.
        """
        if self._unscheduled_ids:  # the heap is still being built
            self._schedule_next_batch()
            return []
        now = self._clock()
        revocations: dict[int, RevokeLease] = {}
        for _ in range(MAX_EXAMINED_TIMERS):
            # Stop when no more timers are due, or when there are enough proposals for one batch.
            if self._next_timer_at > now or len(revocations) >= MAX_TIMERS:
                break
            _, id = heappop(self._expiry_heap)
            timer = self._timers.get(id)
            # The heap keeps entries for leases that no longer have a timer, and may have
            # duplicates.
            if timer is None or id in revocations:
                continue
            if timer.ends_at > now:  # the lease was renewed since this entry was pushed
                heappush(self._expiry_heap, (timer.ends_at, id))
            else:
                revocations[id] = RevokeLease(id, timer.lease.renewals, timer.lease.granted)
                # The proposal may fail, so check the lease again later.
                heappush(self._expiry_heap, (now + RETRY_SECONDS, id))
        return list(revocations.values())

    def checkpoints(self) -> list[CheckpointLeases]:
        """Return a list with the checkpoint that the master should propose now, or an empty list.

        Local timers are lost in a restart, so a checkpoint logs the *ages* of a batch of leases:
        the time since their last renewal.

        From feature level 5, a lease whose age is logged gets a deadline on the replicated lease
        clock in place of its timer. A checkpoint also advances that clock, and ends overdue leases.
        """
        now = self._clock()
        master_since = self._master_since
        leases = self._leases
        # Only a master that has scheduled all timers proposes checkpoints, with pauses in between.
        if master_since is None or self._unscheduled_ids or now < self._no_checkpoint_before:
            return []
        time = self._time_of_day()
        now = self._clock()  # the time of day must not be later than this
        if time is None:
            self._owes_key_clock = False
        elif not time.is_caught_up:
            self._no_checkpoint_before = now + CATCH_UP_SECONDS
            self._owes_key_clock = True  # it cannot tell yet
            return []
        elif time.term != self._term:
            self._count_stop(time, now)

        # Start the next round if it is time, or early if too many leases have local timers.
        starts_round = not self._ids_left_in_round and (
            now >= self._next_round_at or self._has_too_many_timers or self._owes_key_clock
        )
        if starts_round:
            self._start_round(now, master_since)

        # A lease that was recently renewed under this master probably has a live holder, so its age
        # is not logged, unless the number of timers must be reduced. The master's first key clock
        # covers all leases too, because their grants did not know the replicated clock's lag.
        recent_since = max(master_since, now - CHECKPOINT_SECONDS)
        logs_all = self._has_too_many_timers or self._owes_key_clock
        renewal_cutoff = now if logs_all else max(recent_since, self._counted_at)
        ages = self._next_ages(now, renewal_cutoff)

        if self._earliest_deadline_at <= now:
            # The lease with that deadline may have been renewed or revoked, so look again.
            self._update_earliest_deadline()
        has_overdue_lease = self._earliest_deadline_at <= now
        # While any lease has a deadline (is ``dated``), each round logs the lease clock, so that a
        # restart loses little of the time that has passed.
        if ages or has_overdue_lease or (starts_round and leases.dated) or self._owes_key_clock:
            return [self._make_checkpoint(now, ages, time)]
        return []

    def _count_stop(self, time: TimeOfDay, now: float) -> None:
        """Take a new master's reading of the time of day, and age the timers of keys by it.

        No later reading ages a key, so a clock that jumps under a running master expires nothing.
        """
        self._term = time.term
        self._counted_at = now
        self._unix_offset = time.earliest - now
        self._owes_key_clock = self._leases.has_expiring_keys()
        self._ids_left_in_round = []  # the next round must have all timers
        for timer in self._timers.values():
            if started_ms := timer.lease.started_ms:
                timer.renewed_at = min(timer.renewed_at, started_ms / 1000 - self._unix_offset)

    def _next_key_clock(self, time: TimeOfDay, now: float, clock_ms: int) -> KeyClock:
        """Return the key clock for a checkpoint. A master's first one adds the time of a stop."""
        previous = self._leases.key_clock or KeyClock()
        stopped_ms = previous.stopped_ms
        if not self._has_logged_key_clock():
            earliest_ms = _milliseconds(now + self._unix_offset) - 1
            stopped_ms = max(stopped_ms, earliest_ms - previous.origin_ms - clock_ms)
        origin_ms = _milliseconds(time.latest - (clock_ms + stopped_ms) / 1000)
        lag_ms = _milliseconds(time.latest - time.replicated)
        return KeyClock(time.term, stopped_ms, origin_ms, lag_ms)

    def _start_round(self, now: float, master_since: float) -> None:
        """List the leases that the next checkpoints must consider, and plan the round after."""
        # A new master starts with rounds a second apart, and doubles that up to the interval.
        self._next_round_at = now + min(max(1.0, now - master_since), CHECKPOINT_SECONDS)
        self._ids_left_in_round = list(self._timers)[::-1]  # batches are taken from the end

    def _make_checkpoint(
        self, now: float, ages: tuple[_LeaseAge, ...], time: TimeOfDay | None
    ) -> CheckpointLeases:
        """Return a checkpoint for the master to propose, and hold back the next one for a moment.

        The checkpoint logs the current lease clock and ``ages``: how long some leases have gone
        without a renewal. It names the previous checkpoint, and is void if another comes between.
        """
        self._no_checkpoint_before = now + PAUSE_SECONDS
        # During a new master's grace period, leases with a deadline after this time are not ended,
        # except those that only give a key its TTL.
        spare_after_ms = self._spare_after_ms if now < self._grace_until else None
        clock_ms = int(1000 * (now - self._lease_clock_origin))
        previous_checkpoint_seq = self._leases.checkpoint
        key_clock = None if time is None else self._next_key_clock(time, now, clock_ms)
        return CheckpointLeases(ages, clock_ms, previous_checkpoint_seq, spare_after_ms, key_clock)

    def _next_ages(self, now: float, cutoff: float) -> tuple[_LeaseAge, ...]:
        """Take the next batch of leases to checkpoint, and return their ages for the log.

        A lease is left out if it has no timer any longer, or was renewed after the time ``cutoff``.
        Each item is the lease's id, the sequence of its grant, its number of renewals, and the
        milliseconds since its last renewal.
        """
        timers = map(self._timers.get, self._ids_left_in_round[-MAX_CHECKPOINTED_LEASES:])
        del self._ids_left_in_round[-MAX_CHECKPOINTED_LEASES:]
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
