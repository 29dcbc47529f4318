"""Replicated time: the clock that a master stamps its entries with (R10).

It follows the master's wall clock while that is plausible: close to the time that has elapsed since
the last stamp, unless a majority of the voters' clocks is past that time, or short of it. One wrong
clock therefore cannot make it jump.

If an earlier timestamp is ahead of the clocks, time must neither go back nor stop, so it runs
slightly slower than real time until they catch up, or until an operator resets it. Its rate depends
only on the monotonic clock, not on the number of entries.

Followers advance it too, from the latest timestamp in their log. Time therefore passes even if
masters change too quickly to write anything.
"""

import msgspec

SLOWEST_TIME = 0.9
"""The minimum rate of replicated time, so that measured durations are at most 10 % too short."""

MAX_SKEW_SECONDS = 3.0
"""Clocks that differ by no more than this agree."""


encode_setback = msgspec.msgpack.Encoder().encode
decode_setback = msgspec.msgpack.Decoder(float).decode
"""The payload of a ``CLOCK_RESET`` entry: the seconds by which replicated time went back."""


class ReplicatedTime:
    """One member's estimate of replicated time.

    ``earliest`` and ``latest`` are the bounds that the voters' wall clocks set for the true time.
    """

    def __init__(self, slowest: float = SLOWEST_TIME) -> None:
        self._slowest = slowest
        self._stamp = 0.0
        """The latest timestamp that was observed or issued."""
        self._stamp_at = 0.0
        self._time = 0.0
        """The origin from which time runs slowly."""
        self._at = 0.0
        """The monotonic time at which ``_time`` was set."""

    def follow(self, stamp: float, now: float) -> None:
        """Continue from a timestamp, such as that of the last log entry, if it has changed."""
        if stamp != self._stamp:
            self._stamp = self._time = stamp
            self._stamp_at = self._at = now

    def peek(self, now: float, wall_seconds: float, earliest: float, latest: float) -> float:
        """Return the timestamp that a new entry would get, never lower than the previous one."""
        expected = min(max(self._stamp + (now - self._stamp_at), earliest), latest)
        is_plausible = abs(wall_seconds - expected) <= MAX_SKEW_SECONDS
        return max(wall_seconds if is_plausible else expected, self._slowed(now))

    def read(self, now: float, wall_seconds: float, earliest: float, latest: float) -> float:
        """Issue the timestamp for a new entry."""
        time = self.peek(now, wall_seconds, earliest, latest)
        if time > self._slowed(now):
            self._time, self._at = time, now
        self._stamp, self._stamp_at = time, now
        return time

    def _slowed(self, now: float) -> float:
        # Computed from a fixed origin, because tiny increments would be lost to float rounding.
        return self._time + self._slowest * (now - self._at)
