"""Busy polling, which keeps the event loop awake while a response is imminent.

Waking an idle CPU can take longer than a round trip to another member, especially in a virtual
machine. The loop therefore spins while it waits, still serving its sockets and other tasks. That
costs about as much as sleeping and waking.

The previous response time predicts the next. After a slow response the loop sleeps as usual until a
response is fast again. Linux does the same for single sockets (``SO_BUSY_POLL`` in socket(7)).
"""

import asyncio
import math
from collections.abc import Callable


class BusyPolling:
    """A poller that keeps the event loop awake. Must be called from that loop.

    Arguments:
        clock: Returns the monotonic time in seconds.
        limit_seconds: The maximum polling time per response, and the response time below which
            polling is enabled. 0 disables it.
    """

    def __init__(self, clock: Callable[[], float], limit_seconds: float) -> None:
        """Prepare to keep the event loop awake while a fast response is expected."""
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._limit_seconds = limit_seconds
        """The longest polling for one response; 0 disables polling."""
        self._was_response_fast = limit_seconds > 0
        """Whether the previous response came within that limit, so that polling is worthwhile."""
        self._poll_until = -math.inf
        self._polled_at = -math.inf
        """The time of the latest poll, which shows whether the clock advances."""
        self._running = False
        """Whether a call of ``_poll`` is scheduled."""

    def expect(self, now: float) -> None:
        """Start polling for the response to a request that was just sent."""
        if self._was_response_fast:
            self._poll_until = now + self._limit_seconds
            if not self._running:
                self._running = True
                self._loop.call_soon(self._poll)

    def on_answer(self, seconds: float, *, expects_more: bool) -> None:
        """Record a response time, and stop polling unless more responses are expected."""
        self._was_response_fast = seconds < self._limit_seconds
        if not expects_more:
            self._poll_until = -math.inf

    def _poll(self) -> None:
        """Schedule this method again until polling ends, which keeps the event loop awake."""
        now = self._clock()
        # A virtual clock does not advance while the loop is busy, so polling would never end.
        if now < self._poll_until and now != self._polled_at:
            self._polled_at = now
            self._loop.call_soon(self._poll)
        else:
            self._running = False
