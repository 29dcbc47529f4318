"""Calls the timers of a ``Machine`` on the master.

A timer has no data of its own: any master finds out from the state what is due. This module is only
responsible for liveness, because the logged call checks its condition again.
"""

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, Literal, Protocol

from clusterconsensus.errors import ApplyError, ConsensusError, InvalidChangeError
from clusterconsensus.machine.methods.backlogs import TRUSTED_CALLS, Course, Progress
from clusterconsensus.machine.methods.timer_steps import Step
from clusterconsensus.machine.methods.timers import Timer, timers_of
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.status import TimerStatistics
from clusterconsensus.util.printable import LONGEST_ERROR, printable

TICK_SECONDS = 0.1
REST_FACTOR = 50
"""A slow condition is checked less often, so that it takes 2 % of the event loop."""
BACKLOG_PAUSE_SECONDS = 0.02
"""The shortest pause after a call that has done a part of the work."""
BACKLOG_REST_FACTOR = 3
"""That pause grows with the call's duration, so that other callers keep 75 % of the time."""
CALL_SECONDS = 3600.0
"""The timeout of a call. It outlasts slow calls and outages, so that only one is in flight."""
FIRST_BACKOFF_SECONDS = 0.2
MAX_PAUSE_SECONDS = 10.0
"""The pause between the calls of a timer doubles up to this while it raises."""
MAX_STALLED_PAUSE_SECONDS = 1.0
"""Calls without progress fail after ``TRUSTED_CALLS``. They may still work, so they pause less."""
WARNING_SECONDS = 60.0
"""The shortest interval between two warnings about one timer."""

NO_PROGRESS = (
    "it is still due after its call, and has no less work (if the call does a part of the work, "
    "let the condition return the number of due items)"
)


class _Member(Protocol):
    @property
    def is_master(self) -> bool: ...
    def submit(self, change: Any, *, timeout: float) -> Awaitable[object]: ...
    def read(
        self, query: Callable[[Any], bool], *, consistency: Literal["local"]
    ) -> Awaitable[bool]: ...


class Timers:
    """The timers of one member.

    Raises:
        SettingsError: a timer could never run.
    """

    def __init__(self, state: object) -> None:
        self._timers = timers_of(state)
        self._callers: tuple[_Caller, ...] = ()
        self._tasks: tuple[asyncio.Task[None], ...] = ()

    def start(self, member: _Member, driver: Driver) -> None:
        """Call each timer whenever it is due and this member is master."""
        self._callers = tuple(_Caller(member, driver, timer) for timer in self._timers)
        self._tasks = tuple(
            asyncio.create_task(each.run(), name=f"timer {each.name}", context=Context())
            for each in self._callers
        )

    async def aclose(self) -> None:
        """Make no further calls. One that is in flight may still be applied."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def statistics(self) -> dict[str, TimerStatistics]:
        """Return ``Status.timers``."""
        return {each.name: each.statistics() for each in self._callers}


class _Caller:
    """The checks and calls of one timer."""

    def __init__(self, member: _Member, driver: Driver, timer: Timer) -> None:
        self.name = timer.name
        self._member = member
        self._driver = driver
        self._timer = timer
        self._course = Course()
        self._calls = 0
        self._stalled_calls = 0
        """How many calls in a row have left the timer due, with no less work."""
        self._failures = 0
        self._consecutive_failures = 0
        self._problem = ""
        self._backoff_seconds = 0.0
        self._retry_at = -math.inf
        self._warned_at = -math.inf
        self._check_seconds = (0.0, 0.0)
        """The CPU time of the last two checks. One alone may include a garbage collection."""
        self._has_condition_raised = False

    def statistics(self) -> TimerStatistics:
        return TimerStatistics(
            calls=self._calls,
            failures=self._failures,
            backoff_seconds=self._backoff_seconds,
            consecutive_failures=self._consecutive_failures,
            problem=self._problem,
        )

    async def run(self) -> None:
        pause_seconds = TICK_SECONDS
        while True:
            await asyncio.sleep(min(pause_seconds, MAX_PAUSE_SECONDS))
            began = self._driver.clock()
            if await self._try_tick() is Progress.PARTIAL:
                busy_seconds = self._driver.clock() - began
                pause_seconds = max(BACKLOG_PAUSE_SECONDS, BACKLOG_REST_FACTOR * busy_seconds)
            else:
                pause_seconds = max(TICK_SECONDS, REST_FACTOR * min(self._check_seconds))

    async def _try_tick(self) -> Progress | None:
        """Run ``_tick``, and record its exception as a failure."""
        self._has_condition_raised = False
        try:
            return await self._tick()
        except Exception as error:
            kind = type(error).__name__
            if self._has_condition_raised or not isinstance(error, ConsensusError):
                self._on_failure(f"its condition raised {kind}", error)
            elif isinstance(error, ApplyError):
                self._on_failure(f"its method raised {error.kind}", error)
            elif isinstance(error, InvalidChangeError):
                self._on_failure(f"its check or call was refused with {kind}", error)
            # Any other ``ConsensusError`` is an outage, which the member reports.
            return None

    async def _tick(self) -> Progress | None:
        """Call the timer if it is due. Return what that has achieved, or None without a call."""
        version = max(1, self._driver.parts.applier.version)
        may_call = self._member.is_master and version >= self._timer.since_version
        if not (may_call and self._driver.parts.environment.internals.runs_timers()):
            self._stalled_calls = 0
            self._forget_failures()
            return None
        # A failing timer is still checked, so that its pause ends once it is no longer due.
        if not await self._is_due(version):
            self._on_idle()
            return None
        if self._driver.clock() < self._retry_at:
            return None
        self._calls += 1
        progress = self._course.follow(await self._call())
        self._stalled_calls = self._stalled_calls + 1 if progress is Progress.NONE else 0
        if self._stalled_calls > TRUSTED_CALLS:
            self._on_failure(NO_PROGRESS)
            return progress
        self._forget_failures()
        return Progress.PARTIAL if progress is Progress.NONE else progress

    async def _call(self) -> Step | None:
        """Make one call. Return its effect, or None unless it has left the timer due."""
        cells = self._driver.parts.applier.cells
        if cells is not None:
            cells.latest_steps.pop(self._timer.key, None)
        await self._member.submit([self.name, [], {}], timeout=CALL_SECONDS)
        if cells is None:
            return self._timer.latest_step()
        return cells.latest_steps.get(self._timer.key)

    async def _is_due(self, version: int) -> bool:
        environment = self._driver.parts.environment
        cpu_seconds = environment.cpu_seconds
        # This host's wall clock alone may be wrong.
        local = self._driver.replica.local
        now = local.next_timestamp(self._driver.clock(), environment.wall_seconds())

        @functools.wraps(self._timer.is_due, updated=())  # the member's checks know it by that
        def is_due(state: object) -> bool:
            began = cpu_seconds()
            try:
                return bool(self._timer.is_due(state, now, version))
            except Exception:
                self._has_condition_raised = True
                raise
            finally:
                self._check_seconds = (self._check_seconds[1], cpu_seconds() - began)

        return await self._member.read(is_due, consistency="local")

    def _on_idle(self) -> None:
        """End the pause of a timer that is not due.

        If it had stayed due through several failures, another call has repaired the data. After a
        single one, the method may have cleared its condition and then raised, as it may do again.
        """
        self._course.follow(None)
        self._stalled_calls = 0
        if self._backoff_seconds > FIRST_BACKOFF_SECONDS:
            self._forget_failures()
        else:
            self._end_backoff()

    def _end_backoff(self) -> None:
        self._backoff_seconds = 0.0
        self._retry_at = -math.inf

    def _forget_failures(self) -> None:
        self._end_backoff()
        self._consecutive_failures = 0
        self._problem = ""

    def _on_failure(self, problem: str, error: Exception | None = None) -> None:
        """Back off, and warn. ``problem`` appears in the status, so it must contain no data."""
        now = self._driver.clock()
        if now < self._retry_at:  # the condition has raised again during the pause
            return
        self._failures += 1
        self._consecutive_failures += 1
        self._problem = problem
        doubled_seconds = max(2 * self._backoff_seconds, FIRST_BACKOFF_SECONDS)
        max_seconds = MAX_STALLED_PAUSE_SECONDS if error is None else MAX_PAUSE_SECONDS
        self._backoff_seconds = min(doubled_seconds, max_seconds)
        self._retry_at = now + self._backoff_seconds
        if now >= self._warned_at + WARNING_SECONDS:
            self._warned_at = now
            if error is not None:
                problem += f": {error.detail if isinstance(error, ApplyError) else error}"
            self._driver.parts.logger.warning(
                "the timer %s failed, and is retried with pauses of up to %g s: %s",
                self.name,
                max_seconds,
                printable(problem, LONGEST_ERROR),
                exc_info=error,
            )
