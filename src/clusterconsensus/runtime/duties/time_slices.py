"""Spreads the work of tasks that wake together over iterations of the event loop."""

import asyncio
from collections.abc import Callable

SLICE_SECONDS = 0.02
"""No further step begins in an iteration this long after its first one."""


class TimeSlices:
    """A limit on the time that a group of tasks takes in one iteration of the event loop.

    Arguments:
        clock: Returns the member's monotonic time, in seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._ends_at: float | None = None

    async def wait(self) -> None:
        """Wait until the caller may take one step, which lasts until its next suspension."""
        while self._ends_at is not None and self._clock() >= self._ends_at:  # noqa: ASYNC110
            await asyncio.sleep(0)
        if self._ends_at is None:
            self._ends_at = self._clock() + SLICE_SECONDS
            asyncio.get_running_loop().call_soon(self._end_slice)

    def _end_slice(self) -> None:
        self._ends_at = None
