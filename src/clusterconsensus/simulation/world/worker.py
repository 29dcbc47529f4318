"""The worker of a simulated machine, which runs blocking calls in virtual time without a thread.

A call waits for the disk's latency and then executes all at once. Only a crash could observe the
difference from a real thread. A crash therefore runs the current call up to a random file operation
and aborts it there. Its writes so far are unsynced, and the disk decides which survive.
"""

import contextlib
from collections import deque
from collections.abc import Callable
from typing import Any

from clusterconsensus.simulation.world.disk import PowerFailure
from clusterconsensus.simulation.world.loop import Handle, SimulatedLoop

Job = tuple[Callable[[], Any], Callable[[Any, Exception | None], None]]


class SimulatedWorker:
    """A worker that runs blocking calls in order, each after a delay in virtual time.

    Arguments:
        loop: The machine's loop, on which completion callbacks run.
        take_seconds: Returns the duration of the next call, or infinity if it hangs.
        died: Called when a call hits a power failure.
    """

    def __init__(
        self, loop: SimulatedLoop, take_seconds: Callable[[], float], died: Callable[[], None]
    ) -> None:
        self._loop = loop
        self._take_seconds = take_seconds
        self._died = died
        self._jobs: deque[Job] = deque()
        self._timer: Handle | None = None
        self._hangs = False

    def call[ResultT](
        self,
        function: Callable[[], ResultT],
        done: Callable[[ResultT | None, Exception | None], None],
    ) -> None:
        self._jobs.append((function, done))
        if len(self._jobs) == 1:
            self._begin()

    def _begin(self) -> None:
        seconds = self._take_seconds()
        self._hangs = seconds == float("inf")
        if not self._hangs:
            world = self._loop.world
            self._timer = world.call_at(world.now + seconds, self._finish)

    def go_on(self) -> None:
        """Resume the call that a hung disk has blocked."""
        if self._hangs and self._jobs and not self._loop.dead:
            self._hangs = False
            self._begin()

    def hurry(self) -> None:
        """Reschedule the current call at the disk's current speed."""
        if self._timer is not None and self._jobs and not self._hangs and not self._loop.dead:
            self._timer.cancel()
            self._begin()

    def _finish(self) -> None:
        if self._loop.dead:
            return
        function, done = self._jobs[0]
        result, failure = None, None
        try:
            result = function()
        except PowerFailure:
            self._jobs.clear()
            self._died()
            return
        except Exception as error:
            failure = error
        self._jobs.popleft()
        self._loop.call_soon(done, result, failure)
        if self._jobs:
            self._begin()

    def break_off(self) -> None:
        """Simulate a crash: run the current call until the disk aborts it, and drop the others."""
        if self._timer is not None:
            self._timer.cancel()
        if self._jobs and not self._hangs:
            with contextlib.suppress(PowerFailure, Exception):
                self._jobs[0][0]()
        self._jobs.clear()

    async def aclose(self) -> None:
        ended = self._loop.create_future()
        self.call(lambda: None, lambda result, error: ended.set_result(None))
        await ended
