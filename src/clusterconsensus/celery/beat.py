"""Celery beat in any number of processes.

A *beat* is one such process, and none of them is a leader. Each entry of the schedule has a key in
the store that holds its last run. A beat *claims* the next run by writing it to that key with a
compare-and-set, and only the winner sends the task. So a run is sent at most once, and there is
nothing to take over when a beat dies.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from time import sleep

from celery import Celery, beat
from celery.beat import ScheduleEntry
from celery.exceptions import ImproperlyConfigured

from clusterconsensus.celery.last_runs import LastRun, LastRuns, StoredRun, in_utc
from clusterconsensus.celery.outages import logger
from clusterconsensus.celery.stores import access_for
from clusterconsensus.celery.urls import is_store_url
from clusterconsensus.errors import SettingsError, StorageError, WrongClusterError

MAX_WAIT_SECONDS = 300.0
RETRY_SECONDS = 10.0
MAX_SKEW_SECONDS = 5.0
"""A last run that is further in the future is reported."""

BROKER_CHECK_SECONDS = 1.0
"""Tasks that are due together share one check of the broker for this long."""


@dataclass(frozen=True)
class _NextCheck:
    """The Unix time at which an entry may be due."""

    entry: ScheduleEntry
    time: float

    def can_wait(self, entry: ScheduleEntry, now: float) -> bool:
        """Return whether it is still too early to check ``entry`` again.

        The planned time is void if the schedule now has another entry object. It is also void if it
        is more than the longest wait ahead, which means that the clock was set back.
        """
        return entry is self.entry and now < self.time <= now + MAX_WAIT_SECONDS


class Scheduler(beat.Scheduler):
    """The scheduler for ``beat_scheduler = "clusterconsensus"``, with last runs in the store."""

    # There is no ``__init__``, because django-celery-beat's own would skip it.
    _next_checks: dict[str, _NextCheck] | None = None
    """The next check for each entry's name. Each tick rebuilds it, which drops removed entries."""
    _broker_checked_at = 0.0
    """The Unix time at which the broker last responded."""

    @cached_property
    def last_runs(self) -> LastRuns:
        """The keys through which the beats agree."""
        access = access_for(_store_url_of(self.app))
        access.check_separation()
        return LastRuns(access)

    def setup_schedule(self) -> None:
        """Load ``beat_schedule``, and add the cleanup that another result backend may need."""
        super().setup_schedule()
        self.install_default_entries(self.schedule)

    def tick(self) -> float:
        """Send the due entries that this process wins, and return the seconds to sleep.

        This replaces Celery's own method, which assumes that no other process runs the entries.
        """
        earlier_checks = self._next_checks or {}
        self._next_checks = {}
        now = self.app.now().timestamp()
        for name, entry in list(self.schedule.items()):
            check = earlier_checks.get(name)
            if check is None or not check.can_wait(entry, now):
                check = _NextCheck(entry, now + self._try_send_if_due(entry))
                now = self.app.now().timestamp()  # the attempt may have waited for an outage
            self._next_checks[name] = check
        waits = [max(0.0, check.time - now) for check in self._next_checks.values()]
        return float(min([self.max_interval, *waits]))

    def _try_send_if_due(self, entry: ScheduleEntry) -> float:
        """Send an entry if it is due, and return the seconds to its next check or retry."""
        wait_seconds = RETRY_SECONDS
        with self.logging_errors_of(entry):
            wait_seconds = self.send_if_due(entry)
        return min(wait_seconds, MAX_WAIT_SECONDS)

    @contextmanager
    def logging_errors_of(self, entry: ScheduleEntry) -> Iterator[None]:
        """Log and suppress an error of one entry, so that it does not stop the others."""
        try:
            yield
        except Exception as error:
            if self.affects_all_entries(error):
                raise
            logger.exception("beat failed to schedule %r", entry.name)

    def affects_all_entries(self, error: Exception) -> bool:
        """Return whether an error must end the tick, because the settings or store are unusable."""
        if isinstance(error, ImproperlyConfigured):
            return True
        # The store's errors arrive wrapped in Kombu's ``OperationalError``.
        return isinstance(error.__cause__, SettingsError | StorageError | WrongClusterError)

    def send_if_due(self, entry: ScheduleEntry) -> float:
        """Send an entry if it is due in the cluster, and return the seconds to its next check."""
        key = self.key_of(entry)
        stored = self.last_runs.read(key)
        now = in_utc(entry.default_now())
        if stored is None:
            self.last_runs.create(key, last_run_of(entry, now))
            return 0  # read the key again at once, because another beat may have created it first
        if stored.run.time > now:
            return delay_for_future_run(entry, stored, now)
        self._merge_last_run(entry, stored.run, now)
        is_due, wait_seconds = self.is_due(entry)
        if is_due:
            self._claim_and_send(entry, stored)
            return 0
        self.last_runs.keep_alive(stored, now)
        return float(self.max_interval if wait_seconds is None else wait_seconds)

    def _merge_last_run(self, entry: ScheduleEntry, stored: LastRun, now: datetime) -> None:
        """Copy the stored last run to the entry, unless the entry knows of a later one.

        The entry can be ahead after the store was restored from a backup.
        """
        own_time = in_utc(entry.last_run_at)
        has_never_run = entry.total_run_count == stored.count == 0
        has_later_run = entry.total_run_count >= stored.count and stored.time < own_time <= now
        if has_never_run:  # a new entry counts from the first start of any beat
            self.adopt(entry, min(own_time, stored.time), count=0)
        elif not has_later_run:
            self.adopt(entry, stored.time, stored.count)

    def _claim_and_send(self, entry: ScheduleEntry, stored: StoredRun) -> None:
        """Write the next run to the entry's key, and send it unless another beat wrote first."""
        self.wait_for_broker()
        now = in_utc(entry.default_now())
        if self.last_runs.replace(stored, LastRun(now, entry.total_run_count + 1, written_at=now)):
            self.reserve(entry)
            self.apply_entry(entry, producer=self.producer)

    def wait_for_broker(self) -> None:
        """Block until the broker responds, because a run that is claimed but not sent is lost."""
        if abs(self.app.now().timestamp() - self._broker_checked_at) < BROKER_CHECK_SECONDS:
            return
        while not self._broker_responds():
            # Drop the broken connection and the cached producer, so that the next check reconnects.
            self.connection.collect()
            del self.producer
            sleep(BROKER_CHECK_SECONDS)
        self._broker_checked_at = self.app.now().timestamp()

    def _broker_responds(self) -> bool:
        """Connect to the broker if necessary, and return whether the connection still works."""
        _ = self.producer  # creating it waits for a connection
        if is_store_url(self.app.conf.broker_write_url):
            return True  # the broker is the store, for which claiming a run waits anyway
        try:
            self.connection.channel().close()
        except self.connection.connection_errors as error:
            logger.warning("beat is waiting for the broker: %r", error)
            return False
        return True

    def key_of(self, entry: ScheduleEntry) -> str:
        """Return the key of an entry's last run."""
        return self.last_runs.key_of(entry.name)

    def adopt(self, entry: ScheduleEntry, time: datetime, count: int) -> None:
        """Set an entry's last run and run count. ``time`` is converted from UTC to its zone."""
        zone = entry.default_now().tzinfo
        entry.last_run_at = time.astimezone(zone) if zone else time.replace(tzinfo=None)
        entry.total_run_count = count


def _store_url_of(app: Celery) -> str | None:
    """Return the broker's URL if it names the store, or else the result backend's, or None."""
    broker = app.conf.broker_write_url
    if isinstance(broker, list | tuple):  # Kombu's other form of alternate URLs
        broker = ";".join(broker)
    for url in (broker, app.backend_cls or app.conf.result_backend):
        if is_store_url(url):
            return str(url)
    return None


def last_run_of(entry: ScheduleEntry, now: datetime) -> LastRun:
    """Return an entry's last run, dated no later than ``now``, as the first value for its key."""
    return LastRun(min(in_utc(entry.last_run_at), now), entry.total_run_count, written_at=now)


def delay_for_future_run(entry: ScheduleEntry, stored: StoredRun, now: datetime) -> float:
    """Return the seconds to wait because a last run is in the future, and report a wrong clock."""
    ahead_seconds = (stored.run.time - now).total_seconds()
    if ahead_seconds > MAX_SKEW_SECONDS:
        logger.error(
            "beat does not send %r: host %r has dated its last run %.0f s in the future; "
            "correct the clocks, then delete the key %r",
            entry.name,
            stored.run.host,
            ahead_seconds,
            stored.key,
        )
    return min(ahead_seconds, RETRY_SECONDS)
