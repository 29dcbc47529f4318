"""The executor of a queue of an async store that has both async and blocking functions."""

from collections.abc import Callable
from typing import Any

from clusterconsensus.store.caller.keeper import LeaseState
from clusterconsensus.store.running.executor import Executor


class EitherExecutor(Executor):
    """An executor that passes each job to one of two others: in the event loop, or in a thread.

    ``is_async`` receives the job's queue entry, and returns True to select the event loop. The
    thread is started only when a job needs it.
    """

    def __init__(
        self, in_loop: Executor, in_thread: Executor, is_async: Callable[[Any], bool]
    ) -> None:
        super().__init__(in_loop.job, time_limit=None)
        self.limit_of = in_thread.limit_of
        self._in_loop = in_loop
        self._in_thread = in_thread
        self._is_async = is_async

    @property
    def is_running(self) -> bool:
        """Whether a job runs in the thread, where it continues after ``perform`` is cancelled."""
        return self._in_thread.is_running

    async def until_ready(self) -> None:
        """Wait for the thread only if it is still busy, because the next job may need none."""
        if self.is_running:
            await self._in_thread.until_ready()

    async def perform(self, argument: Any, lease: LeaseState) -> None:
        executor = self._in_loop if self._is_async(argument) else self._in_thread
        await executor.until_ready()
        await executor.perform(argument, lease)

    def close(self) -> None:
        self._in_thread.close()
