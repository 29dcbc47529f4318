"""The numbers of a session's submits. Those in flight must lie within ``WINDOW`` of each other.

Any thread may take or return a number. There is no lock, because a signal handler may raise, or
make another call, at any point.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable
from contextvars import Context

from clusterconsensus.errors import OverloadedError
from clusterconsensus.util.affinity import call_soon_if_open, is_in_event_loop

WINDOW = 64
"""The submits of one session that may be in flight; the cluster remembers this many numbers."""


class SubmitWindow:
    """The numbers in flight, and the callers that wait for one. Any object can identify a caller.

    Arguments:
        stall_seconds: Returns a time that no submit spends in its calling thread, unless that
            thread has been interrupted.
    """

    def __init__(self, stall_seconds: Callable[[], float]) -> None:
        self.in_flight: dict[object, int] = {}
        """The number of each caller, which deletes its entry and then calls ``on_room``."""
        self.in_threads: dict[object, None] = {}
        """The callers that have started in a calling thread, and may still be there."""
        self._stall_seconds = stall_seconds
        self._numbers = itertools.count(1)
        self._last_number = 0
        """A number that has been given out; the highest one unless threads have raced."""
        self._waiters: deque[tuple[object, asyncio.Future[tuple[int, int]]]] = deque()
        self._loop: asyncio.AbstractEventLoop
        self._is_timing_threads = False

    def take(self, caller: object) -> tuple[int, int] | None:
        """Return a new number and the lowest one in flight, or None if the caller must wait."""
        return None if self._waiters else self._take(caller)  # waiters keep their order

    def _take(self, caller: object) -> tuple[int, int] | None:
        in_flight = self.in_flight
        # A lower bound, so that no other thread acknowledges the number before it is listed.
        expected = in_flight[caller] = self._last_number + 1
        lowest = min([expected, *in_flight.values()])  # a copy, because other threads change it
        if expected - lowest < WINDOW:
            number = in_flight[caller] = self._last_number = next(self._numbers)
            if number - lowest < WINDOW:
                return number, lowest
        in_flight.pop(caller, None)
        return None

    def highest(self) -> int:
        """Return a number that no submit in flight exceeds."""
        return max([self._last_number, *self.in_flight.values()])

    async def wait(self, caller: object, deadline: float) -> tuple[int, int]:
        """Like ``take``, but wait in the event loop until the number fits."""
        self._loop = asyncio.get_running_loop()
        granted: asyncio.Future[tuple[int, int]] = self._loop.create_future()
        self._waiters.append((caller, granted))
        self._grant()
        try:
            async with asyncio.timeout_at(deadline):
                return await granted
        except TimeoutError:
            raise OverloadedError(
                f"timed out: this client has reached its limit of {WINDOW} submits in flight; "
                "submit several changes at once, or use several clients"
            ) from None

    def on_room(self) -> None:
        """Let the waiters continue, because a submit has ended."""
        if not self._waiters:
            return
        if is_in_event_loop():
            self._grant()
        else:
            call_soon_if_open(self._loop, self._grant, Context())

    def _grant(self) -> None:
        """Number all waiters that fit. They resume together, and so can share a write."""
        waiters = self._waiters
        while waiters:
            caller, granted = waiters[0]
            if not granted.done():
                if (taken := self._take(caller)) is None:
                    break
                granted.set_result(taken)
            waiters.popleft()
        if waiters and self.in_threads and not self._is_timing_threads:
            self._is_timing_threads = True
            self._loop.call_later(self._stall_seconds(), self._pass_stalled, [*self.in_threads])

    def _pass_stalled(self, callers: list[object]) -> None:
        """Stop waiting for those of the callers that have still not left their threads.

        A signal handler has interrupted such a thread, and may be waiting for the other calls. The
        cluster may now forget that submit's outcome, and will then not apply it any more.
        """
        self._is_timing_threads = False
        for caller in callers:
            if caller in self.in_threads:
                self.in_threads.pop(caller, None)
                self.in_flight.pop(caller, None)
        self._grant()
