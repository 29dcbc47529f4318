"""Advances the clocks of a test store, and waits for the effects.

The member's wall clock and its lease clock jump. The clocks of holders, timeouts and elections do
not, so a jump costs the same whatever its length.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Container, Iterator
from datetime import UTC, datetime
from itertools import batched

from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.arguments import Duration, duration, wait_timeout
from clusterconsensus.store.caller.clock_waits import Pause
from clusterconsensus.store.model.atomic_operations import RenewLeases
from clusterconsensus.store.model.atomic_validation import MAX_RENEWALS
from clusterconsensus.store.model.errors import LeaseNotFoundError, WaitTimeoutError
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.operations import KeyValue, RevokeLease
from clusterconsensus.store.model.schedule_record import RUNNERS, SCHEDULES, parse_record
from clusterconsensus.store.store import Store

MARGIN_SECONDS = 0.002
"""Due times are rounded up to milliseconds, so a jump goes slightly beyond them."""

QUIET_ITERATIONS = 30
"""Loop iterations without a request, after which no recipe is between two requests."""

POLL_SECONDS = 0.001

BLOCKED_SECONDS = 1.0
"""A job that was running before the call and takes longer than this is blocked by the test."""

EXPIRIES_AT_ONCE = 1000

LAST_TIME = datetime(2200, 1, 1, tzinfo=UTC)
"""Request numbers are nanoseconds of the wall clock, and must fit into 63 bits."""

_QUEUES = b"queue/"


class StoreClock:
    """The clock of one test store, whose requests must all pass through ``request``."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._requests = self._in_flight = 0
        self._renewing = asyncio.Lock()

    @contextlib.contextmanager
    def request(self) -> Iterator[None]:
        """Enclose a change or a read."""
        self._requests += 1
        self._in_flight += 1
        try:
            yield
        finally:
            self._in_flight -= 1

    async def until_renewed(self) -> None:
        """Hold back the expiry of leases between a jump and the renewal of those that are held."""
        async with self._renewing:
            pass

    async def advance(
        self, time: Duration | datetime, timeout: float | None, is_job: bool
    ) -> datetime:
        """See ``TemporaryStore.advance``. ``is_job`` is whether a job of the store is calling."""
        now = self._store.internals.wall_clock
        if not isinstance(time, datetime):
            seconds = duration("time", time)
        elif time.utcoffset() is None:
            raise ValueError(f"time must have a time zone, got {time}")
        elif (seconds := time.timestamp() - now()) < 0:
            raise ValueError(f"the clock cannot go back to {time}; it is at {self._time()}")
        if now() + seconds > LAST_TIME.timestamp():
            raise ValueError(f"the clock cannot advance beyond {LAST_TIME}")
        async with _within(timeout):
            held = await self._begin(0 if is_job else BLOCKED_SECONDS)
            await self._skip(
                time.timestamp() - now() if isinstance(time, datetime) else seconds, held
            )
        return self._time()

    async def empty(self, queue: QueueKeys, label: str, timeout: float | None) -> None:
        """Skip the delays of a queue until its consumers have processed all entries."""
        waited_for = None
        async with _within(timeout):
            held = await self._begin(None)
            while True:
                timer = next(self._keys(queue.timers), None)
                is_ready = self._count(queue.entries) > self._count(queue.claims)
                if is_ready or (timer is not None and timer == waited_for):
                    raise LookupError(f"{label} has no free consumer: pass a job, or run one")
                if (waited_for := timer) is None:
                    return
                due, _ = queue.parse_timer(waited_for.key)
                await self._skip(due - self._store.internals.wall_clock(), held)

    def _time(self) -> datetime:
        return datetime.fromtimestamp(self._store.internals.wall_clock(), UTC)

    # -- jumping

    async def _begin(self, patience: float | None) -> set[int]:
        """Finish the work that is due; return the tokens of what the test holds or blocks.

        Jobs that are running already get ``patience`` seconds to end.
        """
        held, loops = self._tokens(), self._store.internals.drain.loops
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience):
                # The jobs may run in other threads, so there is no event to wait for.
                while held & self._tokens() and any(loop.is_busy for loop in loops):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
        await self._jump(0)
        await self._settle(held)
        return held

    async def _skip(self, seconds: float, held: set[int]) -> None:
        """Skip time, with a pause at the last tick of each waiting schedule."""
        waits, seconds = self._store.internals.clock_waits, max(0.0, seconds)
        start, pauses = waits.skipped, waits.pauses(seconds)
        for stop in sorted({*pauses.values(), seconds}):
            await self._jump(max(0.0, start + stop + MARGIN_SECONDS - waits.skipped))
            await self._settle(held, {pause for pause, at in pauses.items() if at > stop})

    async def _jump(self, seconds: float) -> None:
        store = self._store
        # A cancellation between the jump and the renewal would cost the holders their leases.
        await asyncio.shield(store.spawn(self._jump_and_renew(seconds)))
        due = [id for id in store.state.leases if not store.lease_seconds_left(id)]
        for ids in batched(due, EXPIRIES_AT_ONCE, strict=False):
            await asyncio.gather(*map(self._expire, ids))

    async def _jump_and_renew(self, seconds: float) -> None:
        store = self._store
        async with self._renewing:
            store.internals.clock_waits.skipped += seconds
            leases = store.internals.keeper.registered
            ids = [x.requested_id for x in leases if isinstance(x, Acquisition) and x.requested_id]
            for start in range(0, len(ids) or 1, MAX_RENEWALS):
                await store.change(RenewLeases(tuple(ids[start : start + MAX_RENEWALS])))

    async def _expire(self, id: int) -> None:
        if lease := self._store.state.leases.get(id):
            with contextlib.suppress(LeaseNotFoundError):
                await self._store.change(RevokeLease(id, lease.renewals, lease.granted))

    # -- waiting for the effects

    async def _settle(self, held: set[int], spared: Container[Pause | None] = ()) -> None:
        """Let all waiting consumers and runners look for work, until none finds any."""
        store = self._store
        while True:
            revision = store.state.space.revision
            store.internals.clock_waits.interrupt(spared)
            await self._until_idle(held)
            if not any(self._has_changed(each, revision) for each in (_QUEUES, SCHEDULES)):
                return

    async def _until_idle(self, held: set[int]) -> None:
        while True:
            requests = self._requests
            if not self._in_flight and self._tokens() <= held:
                is_logging = False  # such a loop has yet to claim its next job
                for _ in range(QUIET_ITERATIONS):
                    await asyncio.sleep(0)
                    is_logging |= any(loop.is_logging for loop in self._store.internals.drain.loops)
                if not is_logging and self._requests == requests and self._tokens() <= held:
                    return
            await asyncio.sleep(POLL_SECONDS)

    def _has_changed(self, prefix: bytes, revision: int) -> bool:
        return any(kv.mod_revision > revision for kv in self._keys(prefix))

    def _keys(self, prefix: bytes) -> Iterator[KeyValue]:
        return self._store.state.space.keys.values(prefix, end_of_directory(prefix))

    def _count(self, prefix: bytes) -> int:
        return self._store.state.space.keys.count(prefix, end_of_directory(prefix))

    def _tokens(self) -> set[int]:
        """Return the tokens of the entries and ticks that are being processed."""
        state, granted = self._store.state, self._store.internals.keeper.granted
        # A job goes on after ``Queue.finish`` has removed its claim. No revision is negative.
        tokens = {-id for id, lease in granted.items() if lease.expects_revocation}
        for id in granted.keys() & state.leases.keys():
            for kv in filter(None, map(state.space.keys.get, state.leases[id].keys)):
                if kv.key.startswith(_QUEUES):
                    tokens.add(kv.mod_revision)
                elif kv.key.startswith(RUNNERS):
                    name = kv.key.removeprefix(RUNNERS).rpartition(b"/")[0]
                    record = state.space.keys.get(SCHEDULES + name)
                    if record and parse_record(record).token == kv.create_revision:
                        tokens.add(kv.create_revision)
        return tokens


@contextlib.asynccontextmanager
async def _within(timeout: float | None) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(wait_timeout(timeout)) as limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        raise WaitTimeoutError(
            f"the store's jobs did not end within {timeout:g} s: one is blocked, or they keep "
            "adding entries or raising RetryLater"
        ) from None
