"""Passes calls from many threads into one event loop, in batches.

A thread posts a call and sleeps until the loop has finished it. The first post wakes the loop, and
calls posted before the loop drains the queue join that batch. A call therefore costs its thread one
sleep and the loop one task, and the loop wakes once per batch.
"""

import asyncio
import contextvars
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from clusterconsensus.calls import refusals
from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.sync.log_relay import RELAY
from clusterconsensus.sync.threads import Latch
from clusterconsensus.util.affinity import call_soon_if_open

type _CallTask = asyncio.Task[Exception | None]
"""It returns its call's error, because error trackers report each task that raises."""


class NotStartedError(ParticipantClosedError):
    """The event loop stopped before it started the call."""


class LoopCall[ResultT]:
    """A coroutine function that runs as a task in the event loop while a thread waits for it.

    Arguments:
        function: Called and awaited in the event loop.
        on_done: Called when the call has ended, even if it never started.
    """

    __slots__ = (
        "_on_done",
        "_pid",
        "_result",
        "_running",
        "_task",
        "cancelled",
        "done",
        "error",
        "function",
    )

    def __init__(
        self, function: Callable[[], Awaitable[ResultT]], on_done: Callable[[], None] | None = None
    ) -> None:
        self.function = function
        self.done = Latch()
        self.cancelled = False
        self.error: BaseException | None = None
        self._result: ResultT
        self._on_done = on_done
        self._task: _CallTask | None = None
        self._running: set[_CallTask]
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the call belongs to the parent of this forked process."""
        return self._pid != os.getpid()

    def start(self, loop: asyncio.AbstractEventLoop, running: set[_CallTask]) -> None:
        """Create the task, and keep it in ``running`` until it ends. Called in the event loop."""
        self._running = running
        self._task = loop.create_task(self._run())
        self._task.add_done_callback(self._on_failed)
        running.add(self._task)

    async def _run(self) -> Exception | None:
        if self.cancelled:
            raise asyncio.CancelledError
        try:
            self._result = await self.function()
        except Exception as error:
            return error
        task = asyncio.current_task()
        assert task is not None
        task.remove_done_callback(self._on_failed)  # a callback would take another loop iteration
        self._finish(task, None)
        return None

    def _on_failed(self, task: _CallTask) -> None:
        closed = "the store or client was closed during the call"
        if task.cancelled():
            self._finish(task, ParticipantClosedError(closed))
        else:
            self._finish(task, task.exception() or task.result())

    def _finish(self, task: _CallTask, error: BaseException | None) -> None:
        self._task = None
        self._running.discard(task)
        self.end(error)

    def end(self, error: BaseException | None) -> None:
        """Record the outcome and wake the waiting thread."""
        self.error = error
        self.done.set()
        on_done, self._on_done = self._on_done, None
        if on_done is not None:
            on_done()

    def notify(self, callback: Callable[[], object]) -> None:
        """Run a callback in the event loop if the call is running. Never blocks."""
        task = self._task
        if task is not None and not self.is_inherited:
            call_soon_if_open(task.get_loop(), callback)

    def cancel(self) -> None:
        """Cancel the call from any thread, even before it is posted. Idempotent; never blocks."""
        self.cancelled = True
        self.notify(self._cancel_task)

    def _cancel_task(self) -> None:
        task, self._task = self._task, None  # only once, so that its cleanup can finish
        if task is not None:
            task.cancel()

    def wait(self) -> ResultT:
        """Block until the call has ended; return its result or raise its error.

        An exception from a signal handler leaves the call running, and the wait can be repeated.
        """
        self.done.wait()
        if RELAY.newest is not None:
            RELAY.catch_up(has_failed=self.error is not None)
        if refusals.has_deferred:
            if self.error is None:
                self._result = refusals.finished_in_caller(self._result)
            self.error = refusals.finished_in_caller(self.error)
        if self.error is None:
            return self._result
        try:
            raise self.error
        finally:
            del self  # the error refers to this frame; avoid a reference cycle


class CallQueue:
    """The calls of one event loop. Threads can post before the loop runs."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._posted: deque[LoopCall[Any]] = deque()
        self._woken_by: int | None = None
        """The thread that has scheduled a drain, until the drain starts."""
        self._stopping = False
        self._stopped = asyncio.Event()
        self._refusal: Exception | None = None
        self._tasks: set[_CallTask] = set()
        # The context of the thread that wakes the loop must not leak into other threads' calls.
        self._context = contextvars.Context()

    @property
    def is_closed(self) -> bool:
        """Whether the loop has been asked to stop, or has ended."""
        return self._stopping or self._refusal is not None

    def call[ResultT](
        self, function: Callable[..., Awaitable[ResultT]], *arguments: Any
    ) -> ResultT:
        """Run a coroutine function in the event loop and return its result."""
        call = LoopCall(lambda: function(*arguments))
        self.post(call)
        return call.wait()

    def post(self, call: LoopCall[Any]) -> None:
        """Schedule a call from any thread. Calls start in the order in which they were posted."""
        # There is no lock, because many threads would contend for it. The order makes it correct: a
        # thread appends before it reads the flags, and the loop sets the flags before it reads the
        # queue, so at least one of the two sees the other.
        try:
            self._posted.append(call)
            if self._refusal is not None:
                self.refuse(self._refusal)
            # If it was this thread, a signal handler may have interrupted it before the wake-up.
            elif self._woken_by in (None, thread := threading.get_ident()):
                self._woken_by = thread
                self._wake()
        except BaseException:  # from a signal handler; later callers rely on this wake-up
            self._wake()
            raise

    def stop(self) -> None:
        """Make ``serve`` return. Callable from any thread."""
        self._stopping = True
        self._wake()

    async def serve(self) -> None:
        """Start posted calls until ``stop``."""
        self._loop = asyncio.get_running_loop()
        self._drain()
        await self._stopped.wait()

    def refuse(self, error: Exception) -> None:
        """Fail all queued and future calls, because the loop has ended."""
        self._refusal = error
        while (call := self._take()) is not None:
            call.end(error)

    def _wake(self) -> None:
        if self._loop is not None:
            call_soon_if_open(self._loop, self._drain, self._context)  # or else ``refuse`` follows

    def _take(self) -> LoopCall[Any] | None:
        try:
            return self._posted.popleft()
        except IndexError:
            return None

    def _drain(self) -> None:
        assert self._loop is not None
        self._woken_by = None
        if self._stopping:
            self._stopped.set()
            return
        while (call := self._take()) is not None:
            call.start(self._loop, self._tasks)
