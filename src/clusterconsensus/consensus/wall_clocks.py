"""The wall clocks of the other members, as far as a candidate or master knows them.

A member sends its wall clock with each promise and acknowledgement. The receiver advances that
reading by its own monotonic clock, so a reading is too low by the time that it spent in transit.
"""

import math
from collections.abc import Container, Sequence

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import Incarnation

READING_TIMEOUTS = 5
"""Election timeouts for which a reading counts. It must outlast the adoption of a log."""


class WallClocks:
    """The latest reading of each member's wall clock."""

    def __init__(self, election_timeout_seconds: float) -> None:
        self._valid_seconds = READING_TIMEOUTS * election_timeout_seconds
        self._readings: dict[Incarnation, tuple[float, float]] = {}
        """Each member's wall clock, and the monotonic time of its arrival."""

    def record(self, name: Incarnation, wall_seconds: float, now: float) -> None:
        """Record a member's reading, unless it is missing or invalid."""
        if wall_seconds and math.isfinite(wall_seconds):
            self._readings[name] = wall_seconds, now

    def keep(self, names: Container[Incarnation]) -> None:
        """Forget the readings of all other members."""
        self._readings = {name: each for name, each in self._readings.items() if name in names}

    def read(self, now: float) -> dict[Incarnation, float]:
        """Return the wall clock of each member with a recent reading."""
        return {
            name: wall_seconds + (now - at)
            for name, (wall_seconds, at) in self._readings.items()
            if now - at <= self._valid_seconds
        }

    def bounds(
        self, voters: Sequence[Incarnation], now: float, name: Incarnation, own_seconds: float
    ) -> tuple[float, float]:
        """Return the time that a majority of the voters' clocks has reached, and the time that a
        majority has not passed. Both are infinite if too few clocks are known.

        Arguments:
            voters: The voters.
            now: The monotonic time.
            name: This member.
            own_seconds: This member's wall clock.
        """
        clocks = self.read(now)
        known = [clocks[voter] for voter in voters if voter in clocks and voter != name]
        sent = sorted([own_seconds, *known])
        needed = majority_size(len(voters))
        if len(sent) < needed:
            return -math.inf, math.inf
        return sent[-needed], sent[needed - 1]
