"""Reads and updates the rows of django-celery-beat, without overwriting an edit.

That package saves whole rows from memory. Here, each write is one conditional ``UPDATE``, so it
restores no deleted row, and a frozen beat holds no lock on a task's row.
"""

from dataclasses import dataclass
from datetime import datetime

from django.conf import settings
from django.db import router
from django.db.models import QuerySet, TextField
from django.db.models.functions import Cast
from django.db.models.signals import post_save
from django.utils import timezone
from django_celery_beat.models import PeriodicTask

from clusterconsensus.celery.last_runs import LastRun, in_utc

_SCHEDULE_FIELDS = ("interval", "crontab", "solar", "clocked")

_TIME_TEXTS = {
    f"{field}_text": Cast(field, TextField())
    for field in ("date_changed", "start_time", "expires", "last_run_at")
}
"""Times are compared as text, because one without a zone is ambiguous when summer time ends."""

_COMPARED_FIELDS = ("pk", "enabled", "one_off", "total_run_count", *_SCHEDULE_FIELDS, *_TIME_TEXTS)
"""The fields that decide whether a row is due, and must be unchanged for an update to apply.

Comparing only ``date_changed`` would miss an edit by ``QuerySet.update``, which does not set it.
"""


def read_row(model: type[PeriodicTask], pk: object) -> PeriodicTask | None:
    """Return a row with its schedule, or None if it was deleted or disabled."""
    return _rows(model).select_related(*_SCHEDULE_FIELDS).filter(pk=pk, enabled=True).first()


def _rows(model: type[PeriodicTask]) -> QuerySet:
    """Return the rows of the primary database, because a replica can lag."""
    return model.objects.using(router.db_for_write(model)).annotate(**_TIME_TEXTS)


@dataclass(frozen=True)
class RowUpdate:
    """New values for a row from ``read_row``."""

    row: PeriodicTask
    values: dict[str, object]

    def apply(self) -> bool:
        """Write the values if the row is unchanged, and return whether they were written."""
        unchanged = {field: getattr(self.row, field) for field in _COMPARED_FIELDS}
        return bool(_rows(type(self.row)).filter(**unchanged).update(**self.values))

    def was_applied(self) -> bool:
        """Return whether the row has the values, after ``apply`` has lost its connection."""
        return bool(_rows(type(self.row)).filter(pk=self.row.pk, **self.values).exists())

    def send_signal(self) -> None:
        """Copy the new values to the row in memory, and send ``post_save`` for it.

        Django sends no signal for an ``UPDATE``, but projects rely on it to delete their finished
        one-off tasks.
        """
        for field, value in self.values.items():
            setattr(self.row, field, value)
        model = type(self.row)
        post_save.send_robust(
            model,
            instance=self.row,
            created=False,
            update_fields=frozenset(self.values),
            raw=False,
            using=router.db_for_write(model),
        )


def update_for_run(row: PeriodicTask, now: datetime, count: int) -> RowUpdate:
    """Return the update that records a run. A one-off task ends with its run."""
    if row.one_off:
        return update_for_end(row)
    last_run_at = now if settings.USE_TZ else in_utc(now).replace(tzinfo=None)
    values = {"last_run_at": last_run_at, "total_run_count": count, "date_changed": timezone.now()}
    return RowUpdate(row, values)


def update_for_end(row: PeriodicTask) -> RowUpdate:
    """Return the update that disables a row, with the values that django-celery-beat saves."""
    values = {"enabled": False, "last_run_at": None, "date_changed": timezone.now()}
    if row.one_off:
        values["total_run_count"] = 0  # so that it can be enabled again
    return RowUpdate(row, values)


def has_ended(row: PeriodicTask, now: datetime) -> bool:
    """Return whether a row has expired, or is a one-off task that has run.

    Neither counts before the row's start time.
    """
    if row.start_time is not None and now < in_utc(row.start_time):
        return False
    has_expired = row.expires is not None and now >= in_utc(row.expires)
    return bool(has_expired or (row.one_off and row.total_run_count > 0))


def time_of_edit(row: PeriodicTask) -> datetime:
    """Return ``date_changed`` in UTC. Without ``USE_TZ``, Django stores it in local time."""
    changed = row.date_changed
    return in_utc(changed if changed.tzinfo else timezone.make_aware(changed))


def lacks_run(row: PeriodicTask, run: LastRun) -> bool:
    """Return whether a periodic row has missed ``run``, the last run according to the store.

    This happens if the beat that claimed the run has not recorded it, or if an application has
    saved an outdated copy of the row. The caller must then use ``run``, or it would send the task
    again. A user's deliberate change of the last run must be obeyed instead. It is recognised by
    ``total_run_count``, which still includes the run.
    """
    if run.count == 0:  # the task has never run
        return False
    if row.last_run_at is not None:
        was_counted = run.updates_row_first and run.count == row.total_run_count
        return not was_counted and run.time > in_utc(row.last_run_at)
    # The row has no last run: either a user has reset it, or the run was never recorded.
    if run.count <= row.total_run_count:
        return False
    # The user may have reset the count too. A start time or an edit after the run indicates that.
    # The time of an edit is not used if the stored run was sent before its row was saved.
    if row.start_time is not None:
        return run.time >= in_utc(row.start_time)
    return not run.updates_row_first or run.time > time_of_edit(row)
