"""Enforces a time limit on a function in its own thread, and can stop that thread."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Callable, Iterable
from types import FrameType, TracebackType
from typing import Any, TypeVar

from clusterconsensus.job_hooks import StopHooks
from clusterconsensus.jobs.functions import LoopJob
from clusterconsensus.jobs.running_job import STAY_SECONDS, RunningJob, current_job
from clusterconsensus.jobs.thread_stop import ThreadStop
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.store.running.executor import call_async_job, limit_reason
from clusterconsensus.util.clock import steady_seconds

HELD_CHECK_SECONDS = 0.25
RETRY_SECONDS = 0.01
"""The pause before another look at a thread that could not be interrupted."""
WAKE_SECONDS = 0.5
"""The pause before another attempt to wake it, in case its query had not begun at the last."""

ValueT = TypeVar("ValueT")


class TimeLimit:
    """The limit of one call. A call that exceeds it raises ``TimeoutError`` when it ends.

    Arguments:
        seconds: The limit.
        reason: The text of that error.
        stops: Whether to stop the call at the limit, or when its entry is lost.
        is_async: Whether the function runs a coroutine, which it cancels by itself in both cases.
        on_expiry: Runs in another thread at the limit, while a ``TimeoutError`` with the stack of
            the call is handled.
    """

    def __init__(
        self,
        seconds: float,
        reason: str,
        *,
        stops: bool,
        is_async: bool,
        on_expiry: Callable[[Exception], object] = lambda error: None,
    ) -> None:
        self.has_expired = False
        self._deadline = steady_seconds() + seconds
        self._reason = reason
        self._on_expiry = on_expiry
        self._running_job = current_job.get() if stops else None
        """The job to stop; None if the limit only reports its expiry."""
        self._head_start = STAY_SECONDS / 2 if is_async else 0.0
        """The seconds that a coroutine's cancellation gets before its thread is stopped."""
        self._raise_at = self._deadline + self._head_start
        self._is_stopping = False
        self._wake_at = 0.0
        self._stop = ThreadStop(self._may_stop)
        self._gate = threading.Lock()  # orders the end of the call and the actions of the watcher
        self._has_left = threading.Event()
        self._hooks = StopHooks() if self._running_job else None

    def call(self, function: Callable[[], ValueT]) -> ValueT:
        """Call the function, in the thread that has created this object."""
        if self._running_job is not None:
            self._running_job.limit(self._deadline, self._reason)
        watcher = threading.Thread(target=self._watch, name="clusterconsensus limit", daemon=True)
        watcher.start()
        try:
            try:
                return function()
            finally:
                self._leave()  # the last point at which the exception can arrive
        finally:
            self._leave()  # again, because the exception may have interrupted the first call
            if self._running_job is not None:
                self._running_job.limit(None, self._reason)
            if self.has_expired or self._is_stopping:
                watcher.join()
                self._stop.withdraw()
                if self._is_stopping and self._hooks is not None:
                    self._hooks.after_stop()
                if self.has_expired:
                    raise TimeoutError(self._reason)
                if self._stop.was_raised:
                    raise LeaseLostError("the job was stopped, because it had lost its entry")

    def _leave(self) -> None:
        """Note that the function has ended, so that the watcher no longer stops the thread."""
        with self._gate:
            self._has_left.set()

    def _may_stop(self) -> bool:
        is_shielded = self._running_job is not None and self._running_job.is_shielded
        return not (is_shielded or self._has_left.is_set())

    def _watch(self) -> None:
        """Report the expiry, and then a hang, unless the call ends first. This is the watcher."""
        self._wait(self._deadline)
        with self._gate:
            if self._has_left.is_set():
                return
            self.has_expired = True
            report = threading.Thread(target=self._report, args=[self._error()], daemon=True)
            if self._running_job is not None:
                self._running_job.loop.overdue = self._reason
        report.start()  # it may wait for the store
        if self._running_job is not None and not self._wait(steady_seconds() + STAY_SECONDS):
            self._running_job.report_hang(self._error())
            self._wait(float("inf"))
        report.join()

    def _wait(self, deadline: float) -> bool:
        """Wait for the end of the call, and interrupt it when due. Return whether it has ended.

        ``deadline`` ends only this wait. The interruption is due at ``_raise_at``, which the loss
        of the job's entry brings forward.
        """
        running_job = self._running_job
        while (now := steady_seconds()) < deadline:
            pause = deadline - now
            if running_job is not None:
                has_lost_entry = running_job.may_be_retried and not running_job.work.held
                if has_lost_entry:
                    self._raise_at = min(self._raise_at, now + self._head_start)
                is_due = now >= self._raise_at and not self._stop.was_raised
                if is_due:
                    self._interrupt(now)
                else:
                    self._stop.withdraw()
                is_urgent = is_due and not running_job.hangs
                pause = min(pause, RETRY_SECONDS if is_urgent else HELD_CHECK_SECONDS)
            if self._has_left.wait(pause):
                return True
        return False

    def _interrupt(self, now: float) -> None:
        """Request the stop of the thread, and wake it if it waits, as for a database query."""
        with self._gate:
            if self._has_left.is_set():
                return
            self._is_stopping = True
            frames = self._stop.frames()
            may_land = self._stop.request(frames)
        if may_land and now >= self._wake_at and self._hooks is not None:
            self._wake_at = now + WAKE_SECONDS
            self._hooks.wake(frames)

    def _error(self) -> TimeoutError:
        return _timeout_in(self._stop.frames(), self._reason)

    def _report(self, error: TimeoutError) -> None:
        """Call ``on_expiry`` while the error is handled, so that it can log the traceback."""
        try:
            raise error
        except TimeoutError:
            self._on_expiry(error)


def limited(
    job: LoopJob, track: Callable[[Any], RunningJob], seconds: float | None, *, is_async: bool
) -> LoopJob:
    """Return a blocking job that has a ``RunningJob``, and is stopped after ``seconds``, if any."""

    def run(work: object) -> object:
        with track(work).running():
            if seconds is None:
                return job(work)
            limit = TimeLimit(seconds, limit_reason(seconds), stops=True, is_async=is_async)
            return limit.call(lambda: job(work))

    return run


def limited_async(
    job: LoopJob, track: Callable[[Any], RunningJob], seconds: float | None
) -> LoopJob:
    """Like ``limited``, for a job in the store's event loop, which its executor cancels."""

    async def run(work: object) -> None:
        def report_hang() -> None:
            frames = _awaiting_frames(call)[1:]  # without that of ``call_async_job``
            running_job.report_hang(_timeout_in(reversed(frames), running_job.reason))

        with track(work).running() as running_job, contextlib.ExitStack() as timers:
            if seconds is not None:
                running_job.limit(steady_seconds() + seconds, limit_reason(seconds))
                timer = asyncio.get_running_loop().call_later(seconds + STAY_SECONDS, report_hang)
                timers.callback(timer.cancel)
            call = call_async_job(job, work)
            await call

    return run


def _awaiting_frames(coroutine: object) -> list[FrameType]:
    """Return the frames of a suspended coroutine and of those that it awaits, outermost first."""
    frames = []
    while inspect.iscoroutine(coroutine) and coroutine.cr_frame is not None:
        frames.append(coroutine.cr_frame)
        coroutine = coroutine.cr_await
    return frames


def _timeout_in(frames: Iterable[FrameType], reason: str) -> TimeoutError:
    """Return an error whose traceback shows some frames, given from the innermost one."""
    stack = None
    for frame in frames:
        stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
    return TimeoutError(reason).with_traceback(stack)
