"""The iterator of the recipes' watches, which survives a cancelled or failed read."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.closing import AsyncClosing
from clusterconsensus.util.fallible import FallibleTask

LINGER_SECONDS = 1.0
"""How long a read continues after a caller that polls has timed out."""


class Resumable[ItemT](AsyncGenerator[ItemT], AsyncClosing):
    """An async generator that can be read again after a timeout or an outage.

    Any exception finishes a plain generator, so after ``wait_for(anext(...))`` has timed out once,
    it would report no further changes.

    A caller that reads again after a cancellation is polling. Its reads run in a task that the next
    read takes over, so that it makes progress even if its timeout is shorter than a round trip.

    Arguments:
        resume: Returns a generator that continues after the last item of the previous one.
    """

    def __init__(self, resume: Callable[[], AsyncGenerator[ItemT]]) -> None:
        self._resume = resume
        self._generator = resume()
        self._had_cancelled_read = False
        """Whether a read has been cancelled, so that later reads run in tasks."""
        self._lingering: tuple[asyncio.Future[ItemT], asyncio.TimerHandle] | None = None
        """The read whose caller was cancelled, and the timer that will cancel that read."""

    async def asend(self, value: None, /) -> ItemT:
        """Return the next item.

        Once a read has been cancelled, the caller is assumed to poll with a timeout. Each read then
        runs in a task that briefly survives a cancellation, and the next call takes that task over.
        Otherwise a caller whose timeout is shorter than a round trip would never get an item.
        """
        while self._had_cancelled_read:
            # A *lingering* read is one whose caller was cancelled, but which still runs.
            task = self._take_lingering_read() or self._start_read(value)
            try:
                if not task.done():
                    await asyncio.wait([task])
            except asyncio.CancelledError:
                self._lingering = task, task.get_loop().call_later(LINGER_SECONDS, task.cancel)
                raise
            if not task.cancelled():  # otherwise its timer has cancelled it, so read again
                return task.result()
        return await self._read(value)

    def _start_read(self, value: None) -> asyncio.Future[ItemT]:
        task = FallibleTask(self._read(value), Exception, name="store watch read")
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # may go unread
        return task

    def _take_lingering_read(self) -> asyncio.Future[ItemT] | None:
        """Return the read that a cancelled caller has left, if any, and stop its timer."""
        if self._lingering is None:
            return None
        task, timer = self._lingering
        self._lingering = None
        timer.cancel()
        return task

    async def _stop_lingering(self) -> None:
        if (task := self._take_lingering_read()) is not None and task.cancel():
            await asyncio.wait([task])

    async def _read(self, value: None) -> ItemT:
        """Return the next item of the wrapped generator, or raise its error.

        Any exception finishes a generator. After a cancellation or a retryable error, a new one
        therefore takes its place, and the next read continues after the last item.
        """
        try:
            return await self._generator.asend(value)
        except (asyncio.CancelledError, ConsensusError) as error:
            self._had_cancelled_read |= isinstance(error, asyncio.CancelledError)
            if isinstance(error, asyncio.CancelledError) or error.retryable:
                self._generator = self._resume()
            raise

    async def athrow(self, *details: Any) -> ItemT:
        await self._stop_lingering()
        return await self._generator.athrow(*details)

    async def aclose(self) -> None:
        await self._stop_lingering()
        await self._generator.aclose()
