"""Calls of many threads into one event loop, in batches.

A thread posts a call and sleeps on a lock that the loop releases. Whoever posts first wakes the
loop; what others post before it has begun to look comes along. So a call costs its thread one sleep
and the loop one task, and the loop is woken once per batch. (A call through ``BlockingPortal.call``
makes its thread sleep twice and wakes the loop each time.)
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

ResultT = TypeVar("ResultT")


class NotBegunError(Exception):
    """The loop had taken its last call before this one, and has done nothing for it."""


class Call(Generic[ResultT]):
    """One call, for which a thread may wait.

    Arguments:
        function: Called in the event loop; what it returns is awaited there.
    """

    __slots__ = ("_ended", "_error", "_result", "function")

    def __init__(self, function: Callable[[], Coroutine[Any, Any, ResultT]]) -> None:
        self.function = function
        self._error: BaseException | None = None
        self._result: ResultT
        self._ended = threading.Lock()
        self._ended.acquire()

    async def run(self) -> ResultT:
        """Do what is asked; called in the event loop."""
        return await self.function()

    def on_done(self, task: asyncio.Task[ResultT]) -> None:
        """The task of this call has ended; called in the event loop."""
        if task.cancelled():
            self._error = NotBegunError()  # only a loop that is torn down cancels
        else:
            self._error = task.exception()
            if self._error is None:
                self._result = task.result()
        self._ended.release()

    def refuse(self) -> None:
        """It will not be begun."""
        self._error = NotBegunError()
        self._ended.release()

    def wait(self) -> ResultT:
        """Sleep until it has ended. What interrupts the sleep leaves the call alive, and it may be
        waited for again.

        Raises:
            NotBegunError: it was posted too late.
            Exception: whatever the function raised.
        """
        with self._ended:
            pass
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            del self  # an error refers to this frame, which must not refer to the error


class Calls:
    """Takes calls for the event loop in which it was made."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._posted: deque[Call[Any]] = deque()
        self._woken = False
        """Whether the loop has been told to look, and has not begun to."""
        self._finished = False
        self._tasks: set[asyncio.Task[Any]] = set()
        # The context of whoever wakes the loop is not for the calls of others.
        self._context = contextvars.copy_context()

    def post(self, call: Call[Any]) -> None:
        """Have a call begun soon. From any thread."""
        # Without a lock, for which 64 threads would queue. The order is what makes it right: a call
        # is in the queue before its thread looks at the flags, and ``_begin`` and ``finish`` set
        # the flags before they look at the queue. So one of the two sees the other.
        try:
            self._posted.append(call)
            if self._finished:
                self._refuse()
            elif not self._woken:
                self._woken = True
                self._wake()
        except BaseException:  # a signal's: whoever comes later would rely on this call
            self._wake()
            raise

    def _wake(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._begin, context=self._context)
        except RuntimeError:  # the loop is closed: ``finish`` came in between
            self._refuse()

    def _take(self) -> Call[Any] | None:
        try:
            return self._posted.popleft()
        except IndexError:
            return None

    def _begin(self) -> None:
        self._woken = False
        while (call := self._take()) is not None:
            task = self._loop.create_task(call.run())
            self._tasks.add(task)
            task.add_done_callback(call.on_done)
            task.add_done_callback(self._tasks.discard)

    def _refuse(self) -> None:
        while (call := self._take()) is not None:
            call.refuse()

    async def finish(self) -> None:
        """Begin no more calls, and wait for the end of those that were begun."""
        self._finished = True
        self._refuse()
        if self._tasks:
            await asyncio.wait(self._tasks)
