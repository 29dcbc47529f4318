"""Divides the queries of a member into time slices, between which its other work runs.

A slice is measured from the start of its first query, so it includes what callers do with their
results, such as encoding them. A query that comes too late for its slice waits for a *turn*. Each
function has its own queue, and the queues take turns, so that a quick query does not wait for all
slow ones.
"""

import asyncio
import inspect
import math
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context

from clusterconsensus.runtime.requests.shared_future import SharedFuture

PAUSE_ITERATIONS = 3
"""The iterations of the event loop between two turns. A heartbeat or a call needs several."""


class QuerySlices:
    """The current slice of one member, and the queries that wait for a turn.

    Arguments:
        clock: Returns the member's monotonic time, in seconds.
        seconds: No query begins this long after the start of its slice.
    """

    def __init__(self, clock: Callable[[], float], seconds: float) -> None:
        self._clock = clock
        self._seconds = seconds
        self._loop = asyncio.get_running_loop()
        self.ends_at = -math.inf
        """Before this time a query may run. Afterwards its caller must ``begin`` or ``wait``."""
        self._must_pause = False
        """Whether the event loop has yet to run other work since the latest slice began."""
        self._has_turns = False
        """Whether a turn is running or scheduled."""
        self._queues: OrderedDict[object, OrderedDict[SharedFuture, None]] = OrderedDict()

    def begin(self) -> bool:
        """Begin a slice, or return False if the caller must ``wait``."""
        if self._must_pause or self._has_turns:
            return False
        self._must_pause = True
        self.ends_at = self._clock() + self._seconds
        self._loop.call_soon(self._end_pause, context=Context())
        return True

    def _end_pause(self) -> None:
        self._must_pause = False

    async def wait(self, query: Callable[..., object]) -> None:
        """Wait for a query's turn, which lasts until the caller's next suspension."""
        function = inspect.unwrap(query)
        key = getattr(function, "__code__", type(function))
        queue = self._queues.setdefault(key, OrderedDict())
        turn = SharedFuture(self._loop)
        queue[turn] = None
        if not self._has_turns:
            self._has_turns = True
            self._pause(PAUSE_ITERATIONS)
        try:
            await turn
        finally:
            queue.pop(turn, None)

    def _pause(self, iterations: int) -> None:
        if iterations:
            self._loop.call_soon(self._pause, iterations - 1, context=Context())
        else:
            self._take_turn()

    def _take_turn(self) -> None:
        """Resume waiting callers for one slice, and schedule another turn if some remain."""
        queues = self._queues
        ends_at = self._clock() + self._seconds
        self.ends_at = ends_at
        is_over = False
        try:
            while queues and not is_over:
                key, queue = next(iter(queues.items()))
                queues.move_to_end(key)
                while queue and not is_over:
                    turn, _ = queue.popitem(last=False)
                    turn.settle_now()
                    is_over = self._clock() >= ends_at
                if not queue:
                    del queues[key]
        finally:
            self._has_turns = bool(queues)
            if queues:
                self._pause(PAUSE_ITERATIONS)
