"""What keeps the event loop from everything else: told in the log, with who did it.

While one call blocks, this process answers nobody: no heartbeat leaves, and a master that is silent
for an election timeout is replaced. ``State.apply`` is known by name; whatever else it was shows in
a timer that comes late.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from clusterconsensus.runtime.logger import MemberLog, duration

AT_LEAST_SECONDS = 0.5
"""A shorter delay is not worth a line..."""
ELECTIONS = 0.5
"""... nor one of less than this part of an election timeout."""
AGAIN_SECONDS = 60.0
"""The next line comes after so long, or for a delay that is twice as long."""


class LoopMonitor:
    """Tells of long delays of the event loop, once in a while.

    Arguments:
        election_timeout_seconds: The setting.
    """

    def __init__(
        self, logger: MemberLog, clock: Callable[[], float], election_timeout_seconds: float
    ) -> None:
        self._logger = logger
        self._clock = clock
        self._long_seconds = max(AT_LEAST_SECONDS, ELECTIONS * election_timeout_seconds)
        self._told: dict[str, tuple[float, float]] = {}
        """By kind: when it was told, and how long the delay was."""
        self._applied_at = -math.inf
        """When a long call of ``apply`` had ended."""

    def on_slice(self, seconds: float, sequence: int) -> None:
        """A slice of entries up to ``sequence`` was applied. A slice is short, unless one change
        takes long."""
        if seconds >= self._long_seconds:
            self._applied_at = self._clock()
            self._tell(
                seconds,
                "State.apply blocked this process for %s (sequence %d): meanwhile it answered "
                "nobody, and a master that is silent for long is replaced. Let apply only change "
                "the state, and do slow work elsewhere; or the whole machine was suspended or "
                "overloaded",
                sequence,
            )

    def on_timer(self, late_seconds: float) -> None:
        """The event loop came so late to a timer."""
        if late_seconds < self._long_seconds:
            return
        if self._clock() - self._applied_at <= late_seconds:
            return  # it was told by name
        self._tell(
            late_seconds,
            "the event loop stood still for %s: something in this process blocked it (time.sleep, "
            "a long computation or query; PYTHONASYNCIODEBUG=1 names it), or the whole machine was "
            "suspended or overloaded",
        )

    def _tell(self, seconds: float, text: str, *more: object) -> None:
        now = self._clock()
        told_at, told_seconds = self._told.get(text, (-math.inf, 0.0))
        if now - told_at >= AGAIN_SECONDS or seconds >= 2 * told_seconds:
            self._told[text] = now, seconds
            self._logger.warning(text, duration(seconds), *more)
