"""Replicated time: the clock that a master stamps its entries with (R10).

It follows the master's wall clock. If an earlier timestamp is ahead of that clock, time must
neither go back nor stop, so it runs slightly slower than real time until the wall clock catches up.
Its rate depends only on the monotonic clock, not on the number of entries.

Followers advance it too, from the latest timestamp in their log. Time therefore passes even if
masters change too quickly to write anything.
"""

from __future__ import annotations

SLOWEST_TIME = 0.9
"""The minimum rate of replicated time, so that measured durations are at most 10 % too short."""


class ReplicatedTime:
    """One member's estimate of replicated time."""

    def __init__(self, slowest: float = SLOWEST_TIME) -> None:
        self._slowest = slowest
        self._stamp = 0.0
        """The latest timestamp that was observed or issued."""
        self._time = 0.0
        self._at = 0.0
        """The monotonic time at which ``_time`` was set."""

    def follow(self, stamp: float, now: float) -> None:
        """Continue from the timestamp of the last log entry, if it has changed."""
        if stamp != self._stamp:
            self._stamp = self._time = stamp
            self._at = now

    def read(self, now: float, wall_seconds: float) -> float:
        """Return the timestamp for a new entry, never lower than the previous one."""
        # Computed from a fixed origin, because tiny increments would be lost to float rounding.
        time = self._time + self._slowest * (now - self._at)
        if wall_seconds >= time:
            time = self._time = wall_seconds
            self._at = now
        self._stamp = time
        return time
