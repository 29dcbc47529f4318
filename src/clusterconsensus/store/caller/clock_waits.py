"""Lets a test store wake the recipes that wait for a time, when it advances its clock."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Container

Pause = Callable[[float], float | None]
"""Given seconds that are about to be skipped, returns after how many of them to pause, if any."""


class ClockWaits:
    """The waits of one store object for a time on the replicated clock."""

    def __init__(self) -> None:
        self.skipped = 0.0
        """Seconds by which a test has advanced the clocks of the member."""
        self._waits: dict[asyncio.Timeout, Pause | None] = {}
        """The timeout that ends each wait, with the wait's ``Pause`` function if it has one."""

    @contextlib.asynccontextmanager
    async def interruptible(self, pause: Pause | None = None) -> AsyncIterator[None]:
        """Let a test store end the enclosed wait, without an error, when it advances its clock.

        ``pause`` gets the seconds that the clock is about to skip. It returns after how many of
        them the clock must stop early, for example at a schedule's tick, or None for no stop.
        """
        # This timeout has no deadline. ``interrupt`` expires it to cancel the block.
        alarm = asyncio.timeout(None)
        try:
            async with alarm:
                self._waits[alarm] = pause
                yield
        except TimeoutError:
            if not alarm.expired():  # the block's own timeout
                raise
        finally:
            self._waits.pop(alarm, None)

    def interrupt(self, spared: Container[Pause | None]) -> None:
        """End all waits, except for those with some ``pause`` functions."""
        for alarm, pause in self._waits.items():
            if not alarm.expired() and pause not in spared:
                alarm.reschedule(asyncio.get_running_loop().time())

    def pauses(self, seconds: float) -> dict[Pause, float]:
        """Return where the waits need a skip of this length to pause."""
        wanted = ((pause, pause(seconds)) for pause in self._waits.values() if pause)
        return {pause: at for pause, at in wanted if at is not None}
