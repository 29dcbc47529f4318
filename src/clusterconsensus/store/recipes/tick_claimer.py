"""How a runner obtains a tick of a schedule.

An idle runner has no key and no lease, so its death delays no other. When a tick is due and
unclaimed, the runner joins the schedule's wait queue, which excludes overlapping jobs and tells it
the replicated time. Once admitted, it advances the record with a compare-and-set. That comparison
alone ensures that no tick is claimed twice (T9); it depends on neither clocks nor leases.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from datetime import datetime
from functools import partial

import msgspec
from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.background import background
from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.caller.keeper import CLOSED
from clusterconsensus.store.model.atomic_operations import Enqueue, Position
from clusterconsensus.store.model.errors import KeyNotFoundError
from clusterconsensus.store.model.layout import waiter_name
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Put,
    Range,
)
from clusterconsensus.store.model.schedule_record import (
    SCHEDULES,
    ScheduleRecord,
    parse_record,
    runners_prefix,
)
from clusterconsensus.store.recipes.lease_guard import monitor_key, obtain
from clusterconsensus.store.recipes.timetable import Timetable
from clusterconsensus.store.recipes.wait_queue import wait_until_admitted
from clusterconsensus.store.recipes.waiting import (
    OUTAGE_RETRY_SECONDS,
    RETRY_SECONDS,
    Deadline,
    first_of,
    is_transient,
    may_pass,
    next_change_or_lag,
    read_current,
)

logger = logging.getLogger("clusterconsensus.store")

CLOCK_SECONDS = 600.0
"""An idle runner reads the replicated clock this often, in case it was set."""

SPREAD_SECONDS = 0.25
"""Runners wake at random within this time after a tick, so that most find it claimed already."""

EARLY_SECONDS = 10.0
"""A caller that wants the current period this shortly before a tick means that tick."""


class Tick:
    """A tick of a schedule that this process has claimed."""

    __slots__ = ("_lease", "_record", "previous", "time", "token")

    def __init__(
        self, time: datetime, previous: datetime | None, record: ScheduleRecord, lease: Acquisition
    ) -> None:
        self.time = time
        """When the tick was due, in the schedule's time zone."""
        self.previous = previous
        """The ``time`` of the tick that was claimed before, if any. Those between were missed."""
        self.token = record.token
        """The fencing token: a number that is higher for each later tick."""
        self._record = record
        self._lease = lease

    @property
    def held(self) -> bool:
        """Whether this job still excludes the jobs of later ticks."""
        return self._lease.alive

    def __repr__(self) -> str:
        return f"Tick(time={self.time.isoformat()}, token={self.token})"


class TickClaimer:
    """Claims the ticks of one schedule, for any number of tasks."""

    def __init__(
        self, store: KeyStore, name: bytes, timetable: Timetable, ttl: int, max_lateness: float
    ) -> None:
        self.label = f"schedule {name.decode(errors='replace')!r:.200}"
        self._store = store
        self._key = SCHEDULES + name
        self._prefix = runners_prefix(name)
        self._timetable = timetable
        self._ttl = ttl
        self._max_lateness = max_lateness
        self._is_registered = False
        """Whether the record has had this rule. Runners of two rules must not keep resetting it."""
        self._clock_offset = 0.0
        self._clock_expiry = -math.inf

    async def claim_next(self, deadline: Deadline) -> Tick:
        """Wait for a tick, also through outages, or raise ``TimeoutError`` at the deadline."""

        async def attempt(pause: float, lease: Acquisition) -> Tick | None:
            # Waiting under a lease that is not granted yet lets a closing store end the wait.
            with contextlib.suppress(TimeoutError):
                async with deadline.limit():
                    await asyncio.sleep(pause)
                    await self._idle()
            return await self._attempt(deadline, False, lease)

        pause = 0.0
        while True:
            try:
                with background():
                    if tick := await obtain(self._store, self._ttl, partial(attempt, pause)):
                        return tick
                pause = 0.0
            except ConsensusError as error:
                if deadline.has_passed or not may_pass(error):
                    raise
                if not pause:
                    logger.warning("%s is waiting for the store: %s", self.label, error)
                pause = OUTAGE_RETRY_SECONDS
            if deadline.has_passed:
                raise TimeoutError

    async def claim_current(self, deadline: Deadline) -> Tick | None:
        """Claim the tick that began the current period; return None if it is claimed already."""
        return await obtain(self._store, self._ttl, partial(self._attempt, deadline, True))

    def lease(self, tick: Tick) -> Acquisition:
        """Return the lease under which a tick is held."""
        return tick._lease

    def report_loss(self, tick: Tick) -> None:
        """Log it if a job has lost its lease."""
        if tick._lease.was_lost and tick._lease.loss != CLOSED:
            logger.warning("the job of %s for %s lost its lease", self.label, tick.time)

    def report_failure(self, tick: Tick) -> None:
        """Log the exception that is being handled as the failure of a job."""
        if tick._lease.loss != CLOSED:
            logger.exception("the job of %s for %s failed", self.label, tick.time)

    async def finish(self, tick: Tick, outcome: str) -> None:
        """Record how a job ended, and let the next one start."""
        lease = tick._lease
        try:
            if outcome and lease.alive:
                claimed = msgspec.json.encode(tick._record)
                same = Compare(self._key, CompareTarget.VALUE, CompareResult.EQUAL, value=claimed)
                ended = replace(tick._record, finished=self._now(), outcome=outcome)
                with background(), contextlib.suppress(ConsensusError):  # only informative
                    await self._write(ended, same)
                await lease.end()
        finally:
            lease.end_soon()

    # -- time

    def _now(self) -> float:
        return self._store.now() + self._clock_offset

    async def _enqueue(
        self, lease: Acquisition, waiter: Enqueue, timeout: float | None
    ) -> Position:
        """Join the wait queue unless the waiter is in it, and read the replicated clock."""
        store = self._store
        position = await lease.request(waiter, Position, timeout)
        self._clock_offset = (position.time or store.internals.wall_clock()) - store.now()
        self._clock_expiry = store.now() + CLOCK_SECONDS
        return position

    def _horizon(self, record: ScheduleRecord) -> float:
        """Return the time up to which ticks can no longer be claimed."""
        return max(record.tick, record.since, self._now() - self._max_lateness)

    async def _idle(self) -> None:
        """Wait until a tick seems due and unclaimed, or the clock must be read again."""
        store = self._store
        while self._is_registered and store.now() < self._clock_expiry:
            record, _, _ = await self._read(None)
            due = self._timetable.after(self._horizon(record))
            if due <= self._now():
                return
            period = self._timetable.after(due) - due
            spread = min(SPREAD_SECONDS, period / 10, self._max_lateness / 10)
            wait = min(due - self._now(), self._clock_expiry - store.now())
            await asyncio.sleep(wait + 0.001 + store.chance.uniform(0, spread))

    async def _await_imminent_tick(self) -> None:
        """Allow for a caller that was started by a clock slightly ahead of the cluster's."""
        due = self._timetable.after(self._now())
        if due - self._now() <= min(EARLY_SECONDS, (self._timetable.after(due) - due) / 10):
            await asyncio.sleep(due - self._now() + 0.01)

    # -- claiming

    async def _read(self, timeout: float | None) -> tuple[ScheduleRecord, int, int]:
        """Return the record, the revision of its last change, and the store's revision."""
        [found] = await read_current(self._store, [Range(self._key)], timeout)
        if not found.kvs:
            return ScheduleRecord(), 0, found.revision
        return parse_record(found.kvs[0]), found.kvs[0].mod_revision, found.revision

    async def _write(self, record: ScheduleRecord, *conditions: Compare) -> bool:
        put = Put(self._key, msgspec.json.encode(record))
        return (await self._store.transaction(conditions, [put], timeout=self._ttl / 2)).succeeded

    def _successor(
        self, record: ScheduleRecord, token: int, is_current: bool
    ) -> ScheduleRecord | None:
        """Return the record that registers the rule or claims a tick, if either is needed."""
        table, now = self._timetable, self._now()
        self._is_registered |= record.rule == table.rule
        if not is_current and not (record.rule and self._is_registered):
            return replace(record, rule=table.rule, since=now, next=table.after(now))
        tick = table.latest(record.tick if is_current else self._horizon(record), now)
        if tick is None:
            return None
        owner = self._store.internals.owner_name
        return ScheduleRecord(table.rule, record.since, table.after(tick), tick, token, owner, now)

    async def _attempt(
        self, deadline: Deadline, is_current: bool, lease: Acquisition
    ) -> Tick | None:
        store, id, timeout = self._store, lease.requested_id, deadline.request_timeout
        waiter = Enqueue(self._prefix, waiter_name(id), b"", id, owner=store.internals.owner_name)
        key = waiter.prefix + waiter.name
        position = await self._enqueue(lease, replace(waiter, ttl=lease.ttl), timeout)
        token = position.token
        monitor_key(store, lease, key, token)
        if is_current:
            await self._await_imminent_tick()
        is_first = Compare(key, CompareTarget.CREATE, CompareResult.EQUAL, token)
        previous, may_have_moved = 0.0, False
        while True:
            try:
                record, changed, revision = await self._read(self._ttl / 2)
                if record.token == token:  # a write whose outcome was unknown has succeeded
                    return self._tick(record, previous, lease)
                successor = self._successor(record, token, is_current)
                if successor is None:
                    lease.end_soon()
                    return None
                if may_have_moved:
                    position = await self._enqueue(lease, waiter, self._ttl / 2)
                    if position.token != token:
                        raise KeyNotFoundError(f"the runner's key {key!r:.200} was deleted")
                    may_have_moved = False
                    continue
                may_have_moved = True
                if position.blockers:
                    await self._wait(waiter, position, revision, deadline)
                    continue
                same = Compare(self._key, CompareTarget.MOD, CompareResult.EQUAL, changed)
                previous = record.tick
                if await self._write(successor, same, is_first) and successor.token == token:
                    return self._tick(successor, previous, lease)
            except ConsensusError as error:
                if not is_transient(error):
                    raise
                await asyncio.sleep(RETRY_SECONDS)  # until the lease is lost

    async def _wait(
        self, waiter: Enqueue, position: Position, revision: int, deadline: Deadline
    ) -> None:
        """Wait until the runners ahead have left, or one of them has changed the record."""
        # However short the timeout, give a runner that is just claiming the time to do so.
        async with asyncio.timeout(deadline.request_timeout):
            await first_of(
                wait_until_admitted(self._store, waiter, position),
                next_change_or_lag(self._store, self._key, b"", revision),
            )

    def _tick(self, record: ScheduleRecord, previous: float, lease: Acquisition) -> Tick:
        moment = partial(datetime.fromtimestamp, tz=self._timetable.zone)
        return Tick(moment(record.tick), moment(previous) if previous else None, record, lease)
