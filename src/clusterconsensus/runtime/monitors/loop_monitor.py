"""Warnings about a blocked event loop.

A blocked process sends no responses or heartbeats, and a master that is silent for an election
timeout is replaced. A slow ``State.apply`` is measured directly; other causes show up as late
timers.
"""

import math
from collections.abc import Callable

from clusterconsensus.runtime.logger import MemberLog, duration

MIN_DELAY_SECONDS = 0.5
"""Delays shorter than this are not logged."""
MIN_DELAY_ELECTION_TIMEOUTS = 0.5
"""Delays shorter than this fraction of the election timeout are not logged."""
AGAIN_SECONDS = 60.0
"""Minimum interval between warnings, unless the delay has doubled."""
REMEMBERED_SECONDS = 600.0
"""How long the status names a method after a slow call, so that a migration is soon forgotten."""
MIN_CPU_SHARE = 0.05
"""A slow call that used less of a CPU is not remembered: its process was probably suspended."""


class LoopMonitor:
    """A rate-limited reporter of long event loop delays.

    Arguments:
        election_timeout_seconds: Determines how long a delay must be to be logged.
        class_name: The name of the state's class.
        cpu_seconds: Returns the CPU time of this thread.
    """

    def __init__(
        self,
        logger: MemberLog,
        clock: Callable[[], float],
        election_timeout_seconds: float,
        class_name: str = "State",
        cpu_seconds: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._class_name = class_name
        self._logger = logger
        self._clock = clock
        self.cpu_seconds = cpu_seconds
        self._threshold_seconds = max(
            MIN_DELAY_SECONDS, MIN_DELAY_ELECTION_TIMEOUTS * election_timeout_seconds
        )
        """The shortest delay of the event loop that is logged."""
        self._reported: dict[str, tuple[float, float]] = {}
        """For each warning, when it was last logged and the delay that it reported."""
        self._slow_apply_ended_at = -math.inf
        """The time at which the latest slow ``apply`` call ended."""
        self._slow_methods: dict[str, tuple[float, bool]] = {}
        """By method, when its latest slow call ended, and whether its batch had other methods."""

    def on_slice(
        self, seconds: float, sequence: int, method: str = "", cpu_before: float = 0.0
    ) -> None:
        """Warn if applying the entries up to ``sequence`` took long, which means a slow change.

        A slow request ends its slice, so ``method`` is the last one that was called, if any.
        ``cpu_before`` is the result of ``cpu_seconds`` at the start of the slice.
        """
        if seconds >= self._threshold_seconds:
            self._slow_apply_ended_at = self._clock()
            if method and self.cpu_seconds() - cpu_before >= MIN_CPU_SHARE * seconds:
                names = method.split(" or ")
                for name in names:
                    self._slow_methods[name] = self._slow_apply_ended_at, len(names) > 1
            self._warn(
                seconds,
                "%s blocked this process for %s (sequence %d): it could not respond meanwhile, "
                "and an unresponsive master is replaced. Move slow work out of that method, "
                "or check whether the machine was suspended or overloaded",
                f"{self._class_name}.{method}" if method else "State.apply",
                duration(seconds),
                sequence,
            )

    def slowness(self, method: str) -> str:
        """Return how a recent call of a method blocked the process, with the remedy, or else "".

        The text has no measured time, so that a viewer can show it once for all members.
        """
        ended_at, is_shared = self._slow_methods.get(method, (-math.inf, False))
        if self._clock() - ended_at >= REMEMBERED_SECONDS:
            return ""
        cause = "a batch with this and other methods" if is_shared else "a call"
        return (
            f"{cause} blocked the process for over {duration(self._threshold_seconds)}. Move slow "
            "work out of the method, or check whether the host is overloaded"
        )

    def on_timer(self, late_seconds: float) -> None:
        """Warn if a timer fired much too late."""
        if late_seconds < self._threshold_seconds:
            return
        if self._clock() - self._slow_apply_ended_at <= late_seconds:
            return  # already reported as a slow apply
        self._warn(
            late_seconds,
            "the event loop was blocked for %s, by code in this process (time.sleep, a long "
            "computation or query; PYTHONASYNCIODEBUG=1 names it) or because the machine was "
            "suspended or overloaded",
            duration(late_seconds),
        )

    def _warn(self, seconds: float, text: str, *arguments: object) -> None:
        """Log a delay, unless the same warning is recent and the delay has not doubled since."""
        now = self._clock()
        reported_at, reported_seconds = self._reported.get(text, (-math.inf, 0.0))
        if now - reported_at >= AGAIN_SECONDS or seconds >= 2 * reported_seconds:
            self._reported[text] = now, seconds
            self._logger.warning(text, *arguments)
