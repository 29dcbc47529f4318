"""Metrics of a store's schedules, bounded like those of its queues."""

from collections import Counter
from dataclasses import dataclass

from clusterconsensus.calls.listings import Listings, ScheduleRow
from clusterconsensus.monitoring.metrics import Metric
from clusterconsensus.monitoring.queue_metrics import MAX_NAMED, MAX_SCANNED, OTHER

FAILED_STATES = ("failed", "interrupted", "invalid")


@dataclass(frozen=True)
class Schedules:
    """The schedules that one scrape found, of which the first ``named`` are labelled by name."""

    rows: list[ScheduleRow]
    is_truncated: bool
    now: float
    named: int

    @classmethod
    def read(cls, listings: Listings, with_names: bool) -> Schedules:
        """Scan the schedules. Call this in the member's event loop."""
        return cls(*listings.first_schedules(MAX_SCANNED), MAX_NAMED if with_names else 0)

    def overdue_seconds(self, row: ScheduleRow) -> float:
        """Return for how long the next tick of a schedule has been due."""
        return 0.0 if row.next is None else max(0.0, self.now - row.next)

    def failed_by_label(self) -> dict[str, int]:
        """Count the schedules whose latest run did not succeed."""
        counts = Counter({OTHER: 0})
        for label, row in self._labelled():
            counts[label] += row.state in FAILED_STATES
        return counts

    def overdue_by_label(self) -> dict[str, float]:
        """Return the longest ``overdue_seconds`` of each label value."""
        longest = {OTHER: 0.0}
        for label, row in self._labelled():
            longest[label] = max(longest.get(label, 0.0), self.overdue_seconds(row))
        return longest

    def _labelled(self) -> list[tuple[str, ScheduleRow]]:
        return [(row.name if at < self.named else OTHER, row) for at, row in enumerate(self.rows)]


SCHEDULE_METRICS: tuple[Metric[Schedules], ...] = (
    Metric(
        "store_schedule_failed",
        "gauge",
        "Number of schedules whose latest run failed or was interrupted, by `schedule`.",
        Schedules.failed_by_label,
        "schedule",
    ),
    Metric(
        "store_schedule_overdue_seconds",
        "gauge",
        "Time for which a tick has been due without being claimed, by `schedule`.",
        Schedules.overdue_by_label,
        "schedule",
    ),
    Metric(
        "store_schedules_truncated",
        "gauge",
        "Whether the store has too many schedules for the schedule metrics to include them all.",
        lambda schedules: schedules.is_truncated,
    ),
)
