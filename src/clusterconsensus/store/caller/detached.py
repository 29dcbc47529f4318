"""Work that continues when its caller is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any, Generic, TypeVar

ValueT = TypeVar("ValueT")


class Detached(Generic[ValueT]):
    """A task that wakes its waiters itself, one loop iteration sooner than ``asyncio.wait``.

    Arguments:
        running: Holds the task until it is done.
    """

    def __init__(
        self,
        work: Callable[[], Awaitable[ValueT]],
        context: Context,
        running: dict[asyncio.Task[Any], None],
    ) -> None:
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._running = running
        self.task = asyncio.get_running_loop().create_task(self._run(work), context=context)
        running[self.task] = None
        self.task.add_done_callback(self._on_done)

    async def wait(self, timeout: float | None = None) -> None:
        """Wait until the task is done, or for the timeout. Cancellation ends only the wait."""
        # Yield even if an eager task is already done, or a retry loop would block the event loop.
        if self.task not in self._running:
            return
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiters[waiter] = None
        timer = None if timeout is None else loop.call_later(timeout, _wake, waiter)
        try:
            await waiter
        finally:
            del self._waiters[waiter]
            if timer is not None:
                timer.cancel()

    async def _run(self, work: Callable[[], Awaitable[ValueT]]) -> ValueT:
        result = await work()
        self._wake_all()
        return result

    def _on_done(self, task: asyncio.Task[ValueT]) -> None:
        del self._running[task]
        if not task.cancelled():
            task.exception()  # the caller may have left
        self._wake_all()

    def _wake_all(self) -> None:
        for waiter in self._waiters:
            _wake(waiter)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
