"""The share of a member's event loop that its watches may use."""

import asyncio
import math
from collections.abc import Callable

TIME_FACTOR = 10
"""Work uses up this multiple of its duration: watches get a tenth of the event loop."""
SLICE_SECONDS = 0.002
"""Other tasks run after this much work."""
ADVANCE_SECONDS = 2.5
"""A pass may use up this much time in advance, so that a short one rests only at its end."""
MAX_REST_SECONDS = 5.0
"""A slice that has waited, as for a snapshot, is charged with the work of other tasks."""


class Budget:
    """Divides the work of one task into slices, and makes it rest in proportion.

    Arguments:
        cpu_seconds: Returns the CPU time of this thread.
    """

    def __init__(self, cpu_seconds: Callable[[], float]) -> None:
        self._cpu_seconds = cpu_seconds
        self._clock = asyncio.get_running_loop().time
        self._used_until = -math.inf
        self.begin_slice()

    def begin_slice(self) -> None:
        """Begin to measure work."""
        self._began_at = self._clock()
        self._began_cpu_seconds = self._cpu_seconds()
        self._deferred_seconds = 0.0

    def add(self, seconds: float) -> None:
        """Count work that this slice causes in other tasks."""
        self._deferred_seconds += seconds

    def is_slice_over(self) -> bool:
        """Return whether the task must call ``pause`` before it works on."""
        return self._clock() + self._deferred_seconds >= self._began_at + SLICE_SECONDS

    async def pause(self) -> None:
        """Let other tasks run within a pass, and rest if the advance is used up."""
        await asyncio.sleep(max(0.0, self._end_slice() - ADVANCE_SECONDS))
        self.begin_slice()

    async def rest(self, min_seconds: float) -> None:
        """Rest after a pass, until all of its work is paid for."""
        await asyncio.sleep(max(min_seconds, self._end_slice()))

    def _end_slice(self) -> float:
        """Charge the slice, and return the seconds of rest that are due."""
        work_seconds = self._cpu_seconds() - self._began_cpu_seconds + self._deferred_seconds
        used_until = max(self._used_until, self._began_at) + TIME_FACTOR * work_seconds
        now = self._clock()
        self._used_until = min(used_until, now + MAX_REST_SECONDS)
        return self._used_until - now
