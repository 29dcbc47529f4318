"""Low-overhead histograms with fixed buckets.

Each component owns its ``Histogram`` and adds one value per batch, slice or timer, never per
change. Reading it copies the counts into a ``Distribution``. Counts only grow, so the difference
between any two readings describes the interval between them.
"""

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
"""Upper bucket bounds for durations."""

CHANGES = (1.0, 2.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0, 2500.0, 5000.0, 10000.0)
"""Upper bucket bounds for numbers of changes."""


class Distribution(msgspec.Struct, frozen=True):
    """The bucket counts of a histogram, accumulated since the participant started.

    ``counts[i]`` counts values above the previous bound and up to ``bounds[i]``. The last count is
    for values above all bounds. ``total`` is the sum of the values.
    """

    bounds: tuple[float, ...]
    counts: tuple[int, ...]
    total: float

    @property
    def count(self) -> int:
        """The number of recorded values."""
        return sum(self.counts)

    def since(self, earlier: Distribution) -> Distribution:
        """Return the difference from an earlier reading, or this reading after a restart."""
        counts = tuple(now - then for now, then in zip(self.counts, earlier.counts, strict=True))
        if min(counts) < 0:
            return self
        return Distribution(self.bounds, counts, self.total - earlier.total)

    def quantile(self, share: float) -> float | None:
        """Estimate a quantile, such as 0.99, from the buckets; return None if they are empty.

        Values above the last bound count as that bound.
        """
        rank = share * self.count
        if not self.count:
            return None
        lower = 0.0
        count_below = 0
        for upper, count in zip(self.bounds, self.counts, strict=False):
            if count and count_below + count >= rank:
                # Interpolate linearly within the bucket that holds the rank.
                return lower + (upper - lower) * max(0.0, rank - count_below) / count
            lower = upper
            count_below = count_below + count
        return lower


class Histogram:
    """A mutable histogram with fixed buckets.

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
        """Return a copy of the current counts."""
        return Distribution(self._bounds, tuple(self._counts), self._total)


class CommitTimes:
    """The commit latency on a master: the time from appending an entry to committing it."""

    def __init__(self) -> None:
        self.seconds = Histogram()
        """One sample per driver iteration: the time until all its entries were committed."""
        self._last_appended_seq = 0
        self._waiting: deque[tuple[int, float]] = deque()
        """The last sequence and the time of each append that is not committed yet."""

    def on_lead(self, last_seq: int) -> None:
        """Reset the tracking for a new master whose entries start after ``last_seq``."""
        self._last_appended_seq = last_seq
        self._waiting.clear()

    def on_turn(self, now: float, last_seq: int, commit: int) -> None:
        """Note when new entries were appended, and record the latency of those now committed.

        Called once per driver iteration, with the log's end and its commit sequence.
        """
        waiting = self._waiting
        if last_seq > self._last_appended_seq:
            self._last_appended_seq = last_seq
            waiting.append((last_seq, now))
        while waiting and waiting[0][0] <= commit:
            _, appended_at = waiting.popleft()
            self.seconds.add(now - appended_at)


class EntrySizes:
    """A histogram of the number of changes per applied entry."""

    def __init__(self) -> None:
        self.changes = Histogram(CHANGES)
        self._changes = 0

    def on_group(self, count: int) -> None:
        """Add ``count`` applied changes to the current entry."""
        self._changes += count

    def on_entry(self) -> None:
        """Record the change count of an entry that is now fully applied."""
        if self._changes:
            self.changes.add(self._changes)
            self._changes = 0
