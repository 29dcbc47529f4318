"""Metrics of a store's work queues, with a bounded number of label values and a bounded cost."""

from collections import Counter
from dataclasses import dataclass

from clusterconsensus.calls.listings import Listings, QueueRow
from clusterconsensus.monitoring.metrics import Metric

MAX_NAMED = 50
"""Queues that get their own label value. The remaining ones are summed under ``OTHER``."""

MAX_SCANNED = 500
"""Queues that one scrape examines."""

OTHER = "(other)"


@dataclass(frozen=True)
class Queues:
    """The queues that one scrape found, of which the first ``named`` are labelled by name."""

    rows: list[QueueRow]
    is_truncated: bool
    named: int

    @classmethod
    def read(cls, listings: Listings, with_names: bool) -> Queues:
        """Scan the queues. Call this in the member's event loop."""
        return cls(*listings.first_queues(MAX_SCANNED), MAX_NAMED if with_names else 0)

    def by_label(self, field: str) -> dict[str, int]:
        """Sum one field of the rows by label value."""
        sums = Counter({OTHER: 0})
        for index, row in enumerate(self.rows):
            sums[row.name if index < self.named else OTHER] += getattr(row, field)
        return sums

    def oldest_by_label(self) -> dict[str, float]:
        """Return the age of the oldest ready entry by label value."""
        ages = {OTHER: 0.0}
        for index, row in enumerate(self.rows):
            label = row.name if index < self.named else OTHER
            ages[label] = max(ages.get(label, 0.0), row.oldest_ready_seconds or 0.0)
        return ages


QUEUE_METRICS: tuple[Metric[Queues], ...] = (
    Metric(
        "store_queue_ready_entries",
        "gauge",
        "Number of entries that are waiting for a consumer, by `queue`.",
        lambda queues: queues.by_label("ready"),
        "queue",
    ),
    Metric(
        "store_queue_oldest_ready_seconds",
        "gauge",
        "Time for which the oldest ready entry has been waiting for a consumer, by `queue`.",
        Queues.oldest_by_label,
        "queue",
    ),
    Metric(
        "store_queue_taken_entries",
        "gauge",
        "Number of entries that consumers are processing, by `queue`.",
        lambda queues: queues.by_label("taken"),
        "queue",
    ),
    Metric(
        "store_queue_delayed_entries",
        "gauge",
        "Number of entries whose delay or retry backoff has not ended, by `queue`.",
        lambda queues: queues.by_label("delayed"),
        "queue",
    ),
    Metric(
        "store_queue_dead_letters",
        "gauge",
        "Number of entries that have used up their tries, by `queue`.",
        lambda queues: queues.by_label("dead"),
        "queue",
    ),
    Metric(
        "store_queues_truncated",
        "gauge",
        "Whether the store has too many queues for the queue metrics to include them all.",
        lambda queues: queues.is_truncated,
    ),
)
