"""Decides when a dispatcher scans its outbox: at once for a new item, and never if it is empty."""

import asyncio
import math
from collections.abc import Callable
from contextvars import Context

TICK_SECONDS = 0.05
"""The longest interval between two scans of an outbox that has items."""
REST_FACTOR = 50
"""Slow work is done less often, so that it takes 2 % of the event loop."""


class ScanSchedule:
    """The time of the next scan. The first one is due at once.

    Arguments:
        clock: Returns the member's monotonic time, in seconds.
        wake: Is called when a scan becomes due.
    """

    def __init__(self, clock: Callable[[], float], wake: Callable[[], None]) -> None:
        self.is_due = True
        self._clock = clock
        self._wake = wake
        self._timer: asyncio.TimerHandle | None = None
        self._scan_at = -math.inf
        self._rest_ends_at = -math.inf

    def request(self) -> None:
        """Make a scan due as soon as the rest after the last one has ended."""
        self._scan_by(self._rest_ends_at)

    def on_scanned(self, began: float, *, is_master: bool, has_work: bool) -> None:
        """Begin the rest after a scan, and schedule the next one if there is work."""
        now = self._clock()
        self.is_due = False
        self._scan_at = math.inf
        rest_seconds = REST_FACTOR * (now - began) if is_master else TICK_SECONDS
        self._rest_ends_at = now + min(rest_seconds, TICK_SECONDS)
        if has_work:
            self._scan_by(now + TICK_SECONDS)

    def close(self) -> None:
        """Cancel the timer, and ignore further requests."""
        self._scan_at = -math.inf
        self._cancel_timer()

    def _scan_by(self, moment: float) -> None:
        if moment >= self._scan_at:
            return
        self._scan_at = moment
        self._cancel_timer()
        delay_seconds = moment - self._clock()
        if delay_seconds > 0:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(delay_seconds, self._become_due, context=Context())
        else:
            self._become_due()

    def _become_due(self) -> None:
        self.is_due = True
        self._scan_at = -math.inf
        self._wake()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
