"""Runs the callbacks of an event handler one after another, whether or not they are async."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from inspect import iscoroutine
from typing import Any

from clusterconsensus.errors import BrokenInvariantError
from clusterconsensus.runtime.call_thread import CallThread

logger = logging.getLogger("clusterconsensus.runtime")

CLOSE_SECONDS = 5.0
"""How long a closing member waits for callbacks."""


class Callbacks:
    """A bounded queue of callbacks, which is used only while an async one or a slow call runs.

    A member cannot wait for room, because a callback may itself wait for the member.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._pending: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        """The callbacks and their arguments. Only ``on_commit`` has any."""
        self._task: asyncio.Task[None] | None = None
        """Runs the current async callback, and then the pending ones."""
        self._has_dropped = False
        """Whether the current task's backlog has overflowed, which is logged once."""
        self.fail: Callable[[Exception], None] | None = None
        """Stops the member; None while it does not run."""
        self.call_thread: CallThread | None = None
        """No callback begins while that is busy."""

    def call(self, callback: Callable[..., object], *arguments: Any) -> None:
        """Run a callback now, or after the earlier ones.

        An async callback continues in a task. While that task runs, later callbacks are queued, and
        a full queue drops its oldest.

        Raises:
            BrokenInvariantError: it ran now, and raised.
        """
        if self._task is None and self.call_thread is not None and self.call_thread.is_busy:
            run = self._run(self.call_thread.wait)
            self._task = asyncio.create_task(run, name="event handler")
        if self._task is not None:
            if len(self._pending) >= self._limit:
                self._drop_oldest()
            self._pending.append((callback, arguments))
            return
        try:
            result = callback(*arguments)
        except Exception as error:
            raise _failure(error) from error
        if iscoroutine(result):
            self._task = asyncio.create_task(self._run(lambda: result), name="event handler")

    def is_calling(self) -> bool:
        """Return whether the current task is the one that runs the callbacks."""
        return self._task is not None and self._task is asyncio.current_task()

    def _drop_oldest(self) -> None:
        """Drop the oldest pending ``on_commit``, or else the two oldest callbacks.

        Dropping two keeps ``on_become_master`` and ``on_lose_master`` alternating.
        """
        if not self._has_dropped:
            self._has_dropped = True
            logger.error(
                "the event handler lags by %d callbacks (max_events), so the oldest are dropped: "
                "a callback must start a task for long work",
                self._limit,
            )
        # Only ``on_commit`` has arguments.
        commits = (index for index, (_, arguments) in enumerate(self._pending) if arguments)
        oldest_commit = next(commits, None)
        if oldest_commit is not None:
            del self._pending[oldest_commit]
        elif len(self._pending) > 1:
            self._pending.popleft()
            self._pending.popleft()

    async def _run(self, first: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Await the coroutine that ``first`` returns, and then run the pending callbacks."""
        try:
            if self._task is None:  # an eager task starts before it is assigned
                await asyncio.sleep(0)
            await self._finish(first)
            while self._pending:
                if self.call_thread is not None and self.call_thread.is_busy:
                    await self._finish(self.call_thread.wait)
                if not self._pending:  # a close has dropped them
                    break
                callback, arguments = self._pending.popleft()
                await self._finish(callback, *arguments)
        finally:
            self._pending.clear()
            self._task = None
            self._has_dropped = False

    async def _finish(self, callback: Callable[..., object], *arguments: Any) -> None:
        """Run one callback to its end. An exception stops the member, or is logged at shutdown."""
        try:
            if iscoroutine(result := callback(*arguments)):
                await result
        except asyncio.CancelledError:
            # Raising would drop the later callbacks. They must still run in two cases:
            # - The member is closing (``fail`` is None), and ``aclose`` cancels a slow callback.
            # - This task was not cancelled; the callback has only awaited something that was.
            if self.fail is not None and self._task is not None and self._task.cancelling():
                raise
        except Exception as error:
            if self.fail is None:
                logger.exception("the event handler failed during shutdown")
            else:
                self.fail(_failure(error))

    async def aclose(self) -> None:
        """Wait for the callbacks, and cancel one that takes longer than ``CLOSE_SECONDS``.

        Pending commits are then dropped. The other callbacks get a second wait, so that
        ``on_lose_master`` can still run.
        """
        for _attempt in range(2):
            if self._task is None:
                return
            finished, _ = await asyncio.wait([self._task], timeout=CLOSE_SECONDS)
            if finished:
                return
            if self._task is not None:  # it may have ended just after the timeout
                logger.warning("the member is closing, so a slow event callback is cancelled")
                # Only ``on_commit`` has arguments.
                self._pending = deque(
                    (callback, arguments) for callback, arguments in self._pending if not arguments
                )
                self._task.cancel()
        self._pending.clear()


def _failure(error: Exception) -> BrokenInvariantError:
    failure = BrokenInvariantError(f"the event handler raised {type(error).__name__}: {error}")
    failure.__cause__ = error
    return failure
