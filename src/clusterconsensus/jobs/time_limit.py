"""Enforces a time limit on a function in its own thread, and can raise an exception there.

The exception is raised once, only while the function runs, and only at a point where the store,
``logging`` and Python's locks survive it. A thread that is blocked in a system call or an extension
receives it when that call returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from types import FrameType, TracebackType
from typing import Any, TypeVar

from clusterconsensus.jobs.attempts import STAY_SECONDS, Attempt, current_attempt
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.store.running import django_connections
from clusterconsensus.store.running.executor import await_job, limit_reason
from clusterconsensus.util.clock import steady_seconds
from clusterconsensus.util.frames import frame_of, no_collection

HELD_CHECK_SECONDS = 0.25
RETRY_SECONDS = 0.01
"""The pause before another look at a thread that could not be interrupted."""

_OWNS_LOCKS = {"concurrent", "contextlib", "importlib", "logging", "queue", "threading"}
_WAITS = {"wait", "join", "_wait_for_tstate_lock", "emit", "flush"}
"""The functions of those modules that block, and whose callers then release their locks."""
_FINALIZERS = {"weakref", "_weakrefset", "__del__"}
"""The modules and functions in which Python would only print the exception, and go on."""
_FRAGILE = {"clusterconsensus", "asgiref", "psycopg_pool"}
"""Interrupted, asgiref would leave a coroutine running, and the pool could lose a connection."""
_STORE_WAITS = {"Latch.wait", "ThreadLine.ask"}
"""Where a blocking call waits for its response. A signal handler may raise there too."""

ValueT = TypeVar("ValueT")
Job = Callable[[Any], object]


class JobStopped(BaseException):
    """Ends a job. ``except Exception`` does not catch it."""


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
        self._attempt = current_attempt.get() if stops else None
        self._head_start = STAY_SECONDS / 2 if is_async else 0.0  # of the cancellation
        self._raise_at = self._deadline + self._head_start
        self._was_raised = False
        self._ident = threading.get_ident()
        self._gate = threading.Lock()  # orders the end of the call and the actions of the watcher
        self._has_left = threading.Event()
        self._connections = django_connections.of_thread() if self._attempt else []

    def call(self, function: Callable[[], ValueT]) -> ValueT:
        """Call the function, in the thread that has created this object."""
        if self._attempt is not None:
            self._attempt.limit(self._deadline, self._reason)
        watcher = threading.Thread(target=self._watch, name="clusterconsensus limit", daemon=True)
        watcher.start()
        try:
            try:
                return function()
            finally:
                self._leave()  # the last point at which the exception can arrive
        finally:
            self._leave()
            if self._attempt is not None:
                self._attempt.limit(None, self._reason)
            if self.has_expired or self._was_raised:
                watcher.join()
                if self._was_raised:
                    django_connections.discard(self._connections)
                if self.has_expired:
                    raise TimeoutError(self._reason)
                raise LeaseLostError("the job was stopped, because it had lost its entry")

    def _leave(self) -> None:
        with self._gate:
            self._has_left.set()

    def _watch(self) -> None:
        self._wait(self._deadline)
        with self._gate:
            if self._has_left.is_set():
                return
            self.has_expired = True
            report = threading.Thread(target=self._report, args=[self._error()], daemon=True)
            if self._attempt is not None:
                self._attempt.loop.overdue = self._reason
        report.start()  # it may wait for the store
        if self._attempt is not None and not self._wait(steady_seconds() + STAY_SECONDS):
            self._attempt.report_hang(self._error())
            self._wait(float("inf"))
        report.join()

    def _wait(self, deadline: float) -> bool:
        """Wait for the end of the call, and interrupt it when due. Return whether it has ended."""
        while (pause := deadline - (now := steady_seconds())) > 0:
            if self._attempt is not None:
                if self._attempt.may_be_retried and not self._attempt.work.held:
                    self._raise_at = min(self._raise_at, now + self._head_start)
                is_due = now >= self._raise_at and not self._was_raised
                if is_due and self._interrupt():
                    django_connections.cancel_queries(self._connections, _outwards(self._frame()))
                pause = min(pause, RETRY_SECONDS if is_due else HELD_CHECK_SECONDS)
            if self._has_left.wait(pause):
                return True
        return False

    def _interrupt(self) -> bool:
        import ctypes

        set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
        arguments = ctypes.c_ulong(self._ident), ctypes.py_object(JobStopped)
        with self._gate, no_collection():
            frame = self._frame()
            is_safe = frame and not self._has_left.is_set() and _is_safe(frame)
            # The thread may have run during the inspection, so its position is read again. Any
            # further step before the exception is another chance for it to run.
            if is_safe and sys._current_frames().get(self._ident) is frame:
                self._was_raised = bool(set_exception(*arguments))
        return self._was_raised

    def _frame(self) -> FrameType | None:
        return frame_of(self._ident)

    def _error(self) -> TimeoutError:
        return _timeout_in(_outwards(self._frame()), self._reason)

    def _report(self, error: TimeoutError) -> None:
        try:
            raise error
        except TimeoutError:
            self._on_expiry(error)


def limited(
    job: Job, attempt_of: Callable[[Any], Attempt], seconds: float | None, *, is_async: bool
) -> Job:
    """Return a blocking job that runs as an attempt, and is stopped after ``seconds``, if any."""

    def run(work: Any) -> object:
        with attempt_of(work).running():
            if seconds is None:
                return job(work)
            limit = TimeLimit(seconds, limit_reason(seconds), stops=True, is_async=is_async)
            return limit.call(lambda: job(work))

    return run


def limited_async(job: Job, attempt_of: Callable[[Any], Attempt], seconds: float | None) -> Job:
    """Like ``limited``, for a job in the store's event loop, which its executor cancels."""

    async def run(work: Any) -> None:
        def report_hang() -> None:
            frames, awaited = [], running
            while inspect.iscoroutine(awaited) and awaited.cr_frame is not None:
                frames.append(awaited.cr_frame)
                awaited = awaited.cr_await  # type: ignore[assignment]
            attempt.report_hang(_timeout_in(frames[:0:-1], attempt.reason))

        with attempt_of(work).running() as attempt, contextlib.ExitStack() as timers:
            if seconds is not None:
                attempt.limit(steady_seconds() + seconds, limit_reason(seconds))
                timer = asyncio.get_running_loop().call_later(seconds + STAY_SECONDS, report_hang)
                timers.callback(timer.cancel)
            await (running := await_job(job, work))

    return run


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of a limited function, from the innermost one."""
    while frame is not None and frame.f_globals is not globals():
        yield frame
        frame = frame.f_back


def _timeout_in(frames: Iterable[FrameType], reason: str) -> TimeoutError:
    """Return an error whose traceback shows some frames, given from the innermost one."""
    stack = None
    for frame in frames:
        stack = TracebackType(stack, frame, frame.f_lasti, frame.f_lineno or 0)
    return TimeoutError(reason).with_traceback(stack)


def _is_safe(frame: FrameType) -> bool:
    """Return whether an exception in a thread's innermost frame harms nothing but its job."""
    if _package(frame) in _OWNS_LOCKS and frame.f_code.co_name not in _WAITS:
        return False
    callbacks = [getattr(each, "__code__", None) for each in gc.callbacks]  # lose it as well
    for outer in _outwards(frame):
        if outer.f_code in callbacks or _FINALIZERS & {_package(outer), outer.f_code.co_name}:
            return False
    packages = (_package(each) for each, _ in traceback.walk_stack(frame))
    caller = next((each for each in packages if each not in sys.stdlib_module_names), "")
    return caller not in _FRAGILE or frame.f_code.co_qualname in _STORE_WAITS


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
