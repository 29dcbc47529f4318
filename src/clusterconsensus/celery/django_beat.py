"""The scheduler of django-celery-beat in any number of processes."""

from datetime import datetime
from typing import Any

from django_celery_beat import schedulers

from clusterconsensus.celery.beat import Scheduler


class DatabaseScheduler(schedulers.DatabaseScheduler, Scheduler):
    """The scheduler for ``beat_scheduler = "clusterconsensus-django"``."""

    def key_of(self, entry: Any) -> str:
        """Return the key of an entry. A one-off task that is enabled again gets a new one."""
        key = super().key_of(entry)
        model = entry.model
        return f"{key}/{model.date_changed.isoformat()}" if model.one_off else key

    def adopt(self, entry: Any, time: datetime, count: int) -> None:
        """Set the last run of an entry, and of the row that it saves later."""
        super().adopt(entry, time, count)
        entry.model.last_run_at = entry.last_run_at
        entry.model.total_run_count = count

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send a task, and disable it at once if it is one-off.

        If another beat disabled it first, this one would save a count that blocks its next use.
        """
        super().apply_entry(entry, producer)
        entry.is_due()
