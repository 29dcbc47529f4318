"""The task and the backoff that keep a shared member running, in both modes."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.util.affinity import LoopAffinity
from clusterconsensus.util.fallible import FallibleTask

MAX_BACKOFF_SECONDS = 30.0
"""The longest pause before something that failed is started again."""


class Backoff:
    """Pauses that double, and begin again after a long time without a failure."""

    def __init__(self, first_seconds: float) -> None:
        self._first_seconds = first_seconds
        self._seconds = first_seconds
        """The length of the next pause."""
        self._failed_at = asyncio.get_running_loop().time()

    def reset(self) -> None:
        """Make the next pause the shortest."""
        self._seconds = self._first_seconds

    async def pause(self) -> None:
        """Wait after a failure, and double the next pause."""
        now = asyncio.get_running_loop().time()
        # A failure after a long time without any starts again with the shortest pause.
        if now - self._failed_at > 2 * MAX_BACKOFF_SECONDS:
            self.reset()
        self._failed_at = now
        await asyncio.sleep(self._seconds)
        self._seconds = min(2 * self._seconds, MAX_BACKOFF_SECONDS)


class Supervision:
    """A task that runs in one process until it is closed. A forked child starts its own.

    Arguments:
        run: The task's function. It calls its argument after the first attempt. It raises only if
            further attempts are useless, and only while ``is_start_waiting``.
        name: The task's name.
    """

    def __init__(
        self, run: Callable[[Callable[[], None]], Coroutine[Any, Any, None]], name: str
    ) -> None:
        self._run = run
        """The task's function. It calls its argument after its first attempt to start its work."""
        self._name = name
        self._task: FallibleTask[None] | None = None
        self._affinity: LoopAffinity | None = None
        self._pid = 0
        """The process that started the task."""
        self.is_start_waiting = False
        """Whether ``start`` still waits, and would raise the task's error."""

    @property
    def is_running(self) -> bool:
        """Whether the task runs in this process."""
        return self._task is not None and not self._task.done() and self._pid == os.getpid()

    def check_loop(self) -> None:
        """Raise ``WrongLoopError`` if the task runs in another event loop."""
        if self.is_running and self._affinity is not None:
            self._affinity.check()

    async def start(self, timeout: float | None = None) -> bool:
        """Start the task, and wait until it has tried once to start the member, or has ended.

        Returns False if ``timeout`` passes first; the task then continues. Returns True at once if
        the task is running already. Raises the task's error if it has failed.
        """
        if self.is_running:
            return True
        self._affinity = LoopAffinity("the shared store", "clusterconsensus.sync.Store")
        self._pid = os.getpid()
        attempted: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def on_attempted() -> None:
            # Clear the flag before ``start`` wakes up: from now on, the task must retry after an
            # error instead of raising it.
            self.is_start_waiting = False
            if not attempted.done():
                attempted.set_result(None)

        task = FallibleTask(self._run(on_attempted), ConsensusError, name=self._name)
        self._task = task
        self.is_start_waiting = True
        try:
            done, _ = await asyncio.wait(
                [attempted, task], timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            self.is_start_waiting = False
        if task.done() and not task.cancelled():
            task.result()  # raises the error of the first attempt
        return bool(done)

    async def aclose(self) -> None:
        """Cancel the task, and wait for its end."""
        if self._task is not None and self.is_running:
            if not self._task.is_cancelling():
                self._task.cancel()
            await asyncio.wait([self._task])
