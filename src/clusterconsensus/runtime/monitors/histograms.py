"""Measures that cost next to nothing: how often a value fell into each of a few ranges.

Whoever does a piece of work owns its ``Histogram`` and adds one value for each batch, slice or
timer, never one for each change. Nothing is computed until somebody asks; then a ``Distribution``
is copied out. Its counts only grow, so that any two of them tell what happened in between, whoever
took them and whenever.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque

import msgspec

SECONDS = (
    *(0.0001, 0.00025, 0.0005),
    *(0.001, 0.0025, 0.005),
    *(0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0),
)
"""The upper bounds of the ranges, for times."""

CHANGES = (1.0, 2.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0, 2500.0, 5000.0, 10000.0)
"""The same for numbers of changes."""


class Distribution(msgspec.Struct, frozen=True):
    """How often a value fell into each range, since the participant was started.

    ``counts[i]`` is for values up to ``bounds[i]`` and above the bound before; the last one, which
    has no bound, for all above. ``total`` is the sum of the values.
    """

    bounds: tuple[float, ...]
    counts: tuple[int, ...]
    total: float

    @property
    def count(self) -> int:
        """How many values there were."""
        return sum(self.counts)

    def since(self, earlier: Distribution) -> Distribution:
        """What came after an earlier one of the same participant; all of this one, if that was
        started anew in between."""
        counts = tuple(now - then for now, then in zip(self.counts, earlier.counts, strict=True))
        if min(counts) < 0:
            return self
        return Distribution(self.bounds, counts, self.total - earlier.total)

    def quantile(self, share: float) -> float | None:
        """The value that a share of all values does not exceed (0.99: all but one in a hundred), as
        exactly as the ranges tell; None if there were none. What is above the last bound counts as
        that."""
        wanted = share * self.count
        if not self.count:
            return None
        lower, below = 0.0, 0
        for upper, count in zip(self.bounds, self.counts, strict=False):
            if count and below + count >= wanted:
                return lower + (upper - lower) * max(0.0, wanted - below) / count
            lower, below = upper, below + count
        return lower


class Histogram:
    """Counts values.

    Arguments:
        bounds: The upper bounds of the ranges, ascending.
    """

    __slots__ = ("_bounds", "_counts", "_total")

    def __init__(self, bounds: tuple[float, ...] = SECONDS) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._total = 0.0

    def add(self, value: float) -> None:
        """Count one value."""
        self._counts[bisect_left(self._bounds, value)] += 1
        self._total += value

    def read(self) -> Distribution:
        """What was counted so far."""
        return Distribution(self._bounds, tuple(self._counts), self._total)


class CommitTimes:
    """How long a master's entries take from being appended to being chosen."""

    def __init__(self) -> None:
        self.seconds = Histogram()
        """For everything that one turn appended: until all of it was chosen."""
        self._appended = 0
        self._waiting: deque[tuple[int, float]] = deque()

    def on_lead(self, last_seq: int) -> None:
        """A mastership begins behind ``last_seq``."""
        self._appended = last_seq
        self._waiting.clear()

    def on_turn(self, now: float, last_seq: int, commit: int) -> None:
        """A turn of a master is over. What waits here is limited as what it staged is."""
        waiting = self._waiting
        if last_seq > self._appended:
            self._appended = last_seq
            waiting.append((last_seq, now))
        while waiting and waiting[0][0] <= commit:
            self.seconds.add(now - waiting.popleft()[1])


class EntrySizes:
    """How many requests there are in each entry that is applied."""

    def __init__(self) -> None:
        self.changes = Histogram(CHANGES)
        self._changes = 0

    def on_group(self, count: int) -> None:
        """So many requests of an entry are applied."""
        self._changes += count

    def on_entry(self) -> None:
        """The entry is applied as a whole."""
        if self._changes:
            self.changes.add(self._changes)
            self._changes = 0
