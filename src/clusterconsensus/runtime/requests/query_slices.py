"""Divides the queries of a member into time slices, between which its other work runs.

A slice is measured from the start of its first query, so it includes what callers do with their
results, such as encoding them. A query that comes too late for its slice waits for a *turn*. Each
function has its own queue, and the queues take turns, so that a quick query does not wait for all
slow ones.

A *pause* separates two turns. If the application's other tasks keep the event loop busy, queries
get as much time as they do: the pause has fewer iterations, and the next turn lasts as long. It is
shorter if the two together would delay heartbeats so much that the master loses its role.
"""

import asyncio
import inspect
import math
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context

from clusterconsensus.runtime.requests.shared_future import SharedFuture

PAUSE_ITERATIONS = 3
"""The most iterations of the event loop in a pause. A heartbeat or a call needs several."""
SHORTEST_PAUSE = 0.9
"""The share of a turn's time after which its pause may end early. Turns overrun a little."""
MAX_ROUND_TIMEOUTS = 0.2
"""The election timeouts to which a turn may fill up its pause. A master that hears from no quorum
for one timeout resigns, and the answer to a heartbeat takes about four iterations."""


class QuerySlices:
    """The current slice of one member, and the queries that wait for a turn.

    Arguments:
        clock: Returns the member's monotonic time, in seconds.
        seconds: The length of a slice, and the least length of a turn. No query begins afterwards.
        election_seconds: The election timeout.
    """

    def __init__(self, clock: Callable[[], float], seconds: float, election_seconds: float) -> None:
        self._clock = clock
        self._seconds = seconds
        self._max_seconds = MAX_ROUND_TIMEOUTS * election_seconds
        self._loop = asyncio.get_running_loop()
        self.ends_at = -math.inf
        """Before this time a query may run. Afterwards its caller must ``begin`` or ``wait``."""
        self._must_pause = False
        """Whether the event loop has yet to run other work since the latest slice began."""
        self._has_turns = False
        """Whether a turn is running or scheduled."""
        self._queues: OrderedDict[object, OrderedDict[SharedFuture, None]] = OrderedDict()
        self._overdue: list[SharedFuture] = []
        """The callers that give up unless the next turn reaches them."""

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

    async def wait(self, query: Callable[..., object], seconds: float) -> bool:
        """Wait for a query's turn, which lasts until the caller's next suspension.

        Returns False if other queries have filled all turns for ``seconds``, and the next one too.
        A pause alone thus fails no query.
        """
        function = inspect.unwrap(query)
        key = getattr(function, "__code__", type(function))
        queue = self._queues.setdefault(key, OrderedDict())
        turn = SharedFuture(self._loop)
        queue[turn] = None
        if not self._has_turns:
            self._has_turns = True
            self._pause(PAUSE_ITERATIONS, self._clock(), self._seconds)
        timer = self._loop.call_later(seconds, self._overdue.append, turn)
        try:
            await turn
            return turn not in queue
        finally:
            timer.cancel()
            queue.pop(turn, None)

    def _pause(self, iterations: int, began_at: float, seconds: float) -> None:
        """Let other work run for some iterations, or until it has taken ``seconds``."""
        self._loop.call_soon(self._end_iteration, iterations, began_at, seconds, context=Context())

    def _end_iteration(self, iterations: int, began_at: float, seconds: float) -> None:
        paused_seconds = self._clock() - began_at
        if iterations > 1 and paused_seconds < seconds:
            self._pause(iterations - 1, began_at, seconds)
        else:
            self._take_turn(paused_seconds)

    def _take_turn(self, paused_seconds: float) -> None:
        """Resume waiting callers for one slice, and schedule another turn if some remain."""
        queues = self._queues
        began_at = self._clock()
        spare_seconds = self._max_seconds - paused_seconds
        ends_at = began_at + max(self._seconds, min(paused_seconds, spare_seconds))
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
            while self._overdue:
                self._overdue.pop().settle()
            self._has_turns = bool(queues)
            if queues:
                now = self._clock()
                self._pause(
                    PAUSE_ITERATIONS, now, max(self._seconds, (now - began_at) * SHORTEST_PAUSE)
                )
