"""The scheduler of django-celery-beat in any number of processes.

A *beat* is one such process. A *row* is a ``PeriodicTask`` in the database, and an *entry* is its
copy in a beat's memory. Each entry has a *key* in the store that holds its last run. A beat
*claims* a run by writing it to that key with a compare-and-set, which only one beat can win. A row
has *ended* if it has expired, or is a one-off task that has run.

The row decides whether a task is due, and the store decides which beat sends it. The schedule in
memory only selects the rows to look at, and is never saved. For a row that may be due, a beat:

1. waits for the broker and the store, and then reads the row;
2. claims the run in the store, which can be another wait;
3. reads the row again, and records the run there if it is still due, or else undoes the claim;
4. sends the task.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from django import db
from django_celery_beat import schedulers
from django_celery_beat.schedulers import ModelEntry

from clusterconsensus.celery import beat_rows
from clusterconsensus.celery.beat import (
    MAX_SKEW_SECONDS,
    MAX_WAIT_SECONDS,
    Scheduler,
    delay_for_future_run,
    last_run_of,
)
from clusterconsensus.celery.beat_rows import RowUpdate
from clusterconsensus.celery.last_runs import REFRESH, LastRun, StoredRun, in_utc
from clusterconsensus.celery.outages import logger

DATABASE_RETRY_SECONDS = 2.0

ONE_OFF_CLAIM = timedelta(seconds=3)
"""The claim of a one-off task is dated this far ahead, so that other beats leave its row alone.

After that, a row that is still enabled was not sent, and another beat can claim it.
"""

_MAX_SKEW = timedelta(seconds=MAX_SKEW_SECONDS)
_DATABASE_OUTAGES = (db.OperationalError, db.InterfaceError)

_LOADERS = ("all_as_schedule", "enabled_models", "enabled_models_qs")
"""The methods in which a project's subclass can select and change its entries."""


@dataclass
class _Claim:
    """A run that this beat has won in the store, and has not sent yet."""

    entry: ModelEntry
    run: LastRun
    replaced: StoredRun
    """The key's previous value, which is restored if the run is not sent."""
    attempted_update: RowUpdate | None = None
    """The last attempt to record the run in its row, whose outcome an outage may have hidden."""


class DatabaseScheduler(schedulers.DatabaseScheduler, Scheduler):
    """The scheduler for ``beat_scheduler = "clusterconsensus-django"``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # A claim that an outage of the database has interrupted. The next tick finishes it.
        self._interrupted_claim: _Claim | None = None
        # Whether ``schedule`` is known to be outdated. ``schedule_changed`` reads and clears this.
        self._must_reload = False
        self._has_reached_store = False  # set by the first tick
        # For each name of a configured entry that has never run, when any beat first saw it.
        self._first_starts: dict[str, LastRun] = {}
        super().__init__(*args, **kwargs)
        # The entries that come from the settings, unlike those that users add to the database.
        self._configured_names = set(self.app.conf.beat_schedule)

    def tick(self) -> float:
        """Send the due rows, and return the seconds to sleep. Without the database, send none."""
        if not self._has_reached_store:
            # Make one request even if no row is due: the first request starts this host's member
            # of the cluster, and reports wrong settings.
            self._wait_for_store()
            self._has_reached_store = True
        try:
            if self._interrupted_claim is not None:
                claim = self._interrupted_claim
                with self.logging_errors_of(claim.entry):
                    # If the store is also the broker and has failed since the claim, sending now
                    # would lose the run.
                    self._wait_for_store()
                    self._finish_claim(claim)
            return super().tick()
        except _DATABASE_OUTAGES as error:
            logger.warning("beat is waiting for the database: %r", error)
            db.close_old_connections()
            self._must_reload = True  # the base class does not repeat a reload that has failed
            return DATABASE_RETRY_SECONDS

    def _wait_for_store(self) -> None:
        """Block until the store responds, by reading a key whose value does not matter."""
        self.last_runs.read(self.last_runs.key_of(""))

    def affects_all_entries(self, error: Exception) -> bool:
        """Return whether an error must end the tick."""
        return isinstance(error, _DATABASE_OUTAGES) or super().affects_all_entries(error)

    def schedule_changed(self) -> bool:
        """Return whether all rows must be loaded again, and clear this beat's request for that."""
        has_changed = super().schedule_changed() or self._must_reload
        self._must_reload = False
        return bool(has_changed)

    def key_of(self, entry: ModelEntry) -> str:
        """Return the key of an entry. A one-off task that is enabled again gets a new one."""
        key = super().key_of(entry)
        row = entry.model
        return f"{key}/{row.date_changed.isoformat()}" if row.one_off else key

    # -- deciding whether a row is due

    def send_if_due(self, entry: ModelEntry) -> float:
        """Send a row if it is due, and return the seconds to its next check.

        The entry in memory is checked first, so that most rows cost no request.
        """
        self._set_start_of_first_interval(entry)
        now = self._now()
        has_ended = beat_rows.has_ended(entry.model, now)
        must_disable_or_correct = has_ended or self._is_misdated(entry, now)
        if not must_disable_or_correct:
            is_due, wait_seconds = self._is_due_without_saving(entry)
            if not is_due:
                return wait_seconds
        return self._reload_and_send_if_due(entry)

    def _reload_and_send_if_due(self, entry: ModelEntry) -> float:
        """Reread an entry's key and row, and send the task if it is due.

        This waits for the broker and the store before it reads the row, which a user can edit
        during an outage. Return the seconds to the entry's next check.
        """
        self.wait_for_broker()
        stored = self.last_runs.read_or_create(self.key_of(entry), last_run_of(entry, self._now()))
        now = self._now()
        if stored.run.time > now + _MAX_SKEW:
            # The operator will delete the key, which may be the only evidence of the wrong clock.
            self.last_runs.try_to_put(self.last_runs.future_key_of(entry.name), stored.run)
        if stored.run.time > now:
            return delay_for_future_run(entry, stored, now)
        current = self._reload_entry(entry, stored)
        if current is None:
            return MAX_WAIT_SECONDS
        wait_seconds = self._disable_or_send(current, stored)
        entry.last_run_at = current.last_run_at  # so that it is no longer due in memory
        return wait_seconds

    def _disable_or_send(self, entry: ModelEntry, stored: StoredRun) -> float:
        """Disable a row that was just read if it has ended, or else send it if it is due.

        Return the seconds to its next check, which are 0 after either action.
        """
        # A run in old data was sent before its row was updated, so its one-off task counts
        # as sent even if the row is still enabled.
        was_sent_by_older_beat = stored.run.count > 0 and not stored.run.updates_row_first
        has_ended = beat_rows.has_ended(entry.model, self._now())
        if has_ended or (entry.model.one_off and was_sent_by_older_beat):
            update = beat_rows.update_for_end(entry.model)
            if update.apply():
                self._announce(update)
            return 0
        is_due, wait_seconds = self._is_due_without_saving(entry)
        if is_due:
            self._claim_and_send(entry, stored)
            return 0
        self.last_runs.keep_alive(stored, self._now())
        return wait_seconds

    def _reload_entry(self, outdated: ModelEntry, stored: StoredRun) -> ModelEntry | None:
        """Read an entry's row again, and return a new entry for it.

        The new entry takes its last run from ``stored`` if the row has missed that run or was dated
        by a wrong clock. Return None if the row was deleted or disabled, or if an edit has given it
        another key.
        """
        row = beat_rows.read_row(self.Model, outdated.model.pk)
        if row is None:
            return None
        # Creating the entry fills in the row's missing last run, so this must come first.
        lacks_run = not row.one_off and beat_rows.lacks_run(row, stored.run)
        entry = self.Entry(row, app=self.app)
        # Creating the entry disables a row whose task arguments are invalid.
        if not row.enabled or self.key_of(entry) != stored.key:
            self._must_reload = True
            return None
        self._set_start_of_first_interval(entry)
        if lacks_run or self._is_misdated(entry, self._now()):
            self.adopt(entry, stored.run.time, stored.run.count)
        return entry

    def _is_misdated(self, entry: ModelEntry, now: datetime) -> bool:
        """Return whether a wrong clock has put the last run in the future.

        A user can also set a future last run, to postpone the task. That time is later than the
        row's ``date_changed``, whereas a beat with a wrong clock dates both equally far ahead. Any
        later save resets ``date_changed``; then only the store shows that a beat wrote the run.
        """
        if in_utc(entry.last_run_at) <= now + _MAX_SKEW:
            return False
        row = entry.model
        # Without ``USE_TZ``, this scheduler writes the last run in UTC, but other code may have
        # used local time like ``date_changed``. So the later of both readings of that field counts.
        changed_at = max(beat_rows.time_of_edit(row), in_utc(row.date_changed))
        if in_utc(row.last_run_at) <= changed_at + _MAX_SKEW:
            return True
        for key in (self.key_of(entry), self.last_runs.future_key_of(entry.name)):
            stored = self.last_runs.read(key)
            if stored is not None and abs(stored.run.time - in_utc(row.last_run_at)) <= _MAX_SKEW:
                return True
        return False

    def _is_due_without_saving(self, entry: ModelEntry) -> tuple[bool, float]:
        """Return whether an entry that has not ended is due, and the seconds to its next check.

        The row may have expired since the caller checked. ``is_due`` would then save all its
        fields, which could overwrite an edit, so the expiry is hidden during that call.
        """
        expires = entry.model.expires
        entry.model.expires = None
        try:
            is_due, wait_seconds = self.is_due(entry)
        finally:
            entry.model.expires = expires
        return is_due, float(self.max_interval if wait_seconds is None else wait_seconds)

    def _set_start_of_first_interval(self, entry: ModelEntry) -> None:
        """Set the time from which an entry counts its interval if its row has no last run.

        That is normally the row's last edit. But each start of a beat saves the rows of
        ``beat_schedule``. So that restarts do not delay their first run, these count from when any
        beat first saw them.
        """
        row = entry.model
        # django-celery-beat substitutes this very object for a missing last run.
        if entry.last_run_at is not row.date_changed:
            return
        entry.last_run_at = beat_rows.time_of_edit(row)
        is_new = row.total_run_count == 0 and not row.one_off
        if is_new and row.name in self._configured_names:
            first_start = self._register_first_start(entry)
            entry.last_run_at = min(entry.last_run_at, first_start.time)

    def _register_first_start(self, entry: ModelEntry) -> LastRun:
        """Create or renew a new entry's key, and return its value: when any beat first saw it.

        The value is cached until the key needs renewal, because an edit of any row makes beat check
        all rows again.
        """
        now = self._now()
        known = self._first_starts.get(entry.name)
        if known is not None and now - known.written_at <= REFRESH:
            return known
        stored = self.last_runs.read_or_create(self.key_of(entry), last_run_of(entry, now))
        self.last_runs.keep_alive(stored, now)
        self._first_starts[entry.name] = stored.run
        return stored.run

    def _now(self) -> datetime:
        return in_utc(self.app.now())

    # -- sending

    def _claim_and_send(self, entry: ModelEntry, stored: StoredRun) -> None:
        """Write the next run to the entry's key, and send it unless another beat wrote first."""
        now = self._now()
        time = now + ONE_OFF_CLAIM if entry.model.one_off else now
        run = LastRun(time, entry.total_run_count + 1, written_at=now, updates_row_first=True)
        if self.last_runs.replace(stored, run):
            self._finish_claim(_Claim(entry, run, replaced=stored))

    def _finish_claim(self, claim: _Claim) -> None:
        """Send a claimed run or undo the claim. If the database is down, the next tick does so."""
        self._interrupted_claim = None
        try:
            self.wait_for_broker()
            update = self._record_run(claim)
        except _DATABASE_OUTAGES:
            self._interrupted_claim = claim
            raise
        except Exception:
            self.last_runs.undo(claim.run, claim.replaced)
            raise
        if update is None:
            self.last_runs.undo(claim.run, claim.replaced)
            return
        self.apply_entry(claim.entry, producer=self.producer)
        self._announce(update)

    def _record_run(self, claim: _Claim) -> RowUpdate | None:
        """Record a run in its row and return that update, or return None if it is no longer due.

        This also updates ``claim`` with the entry to send and the attempted update. If an outage of
        the database interrupts the call, the next call can thus detect that the update was applied.
        """
        if claim.attempted_update is not None and claim.attempted_update.was_applied():
            return claim.attempted_update
        entry = self._reload_entry(claim.entry, claim.replaced)
        if entry is None or beat_rows.has_ended(entry.model, self._now()):
            return None
        is_due, _ = self._is_due_without_saving(entry)
        if not is_due:
            return None
        # A project's subclass may have changed or omitted the entry when it loaded ``schedule``.
        entry_to_send = self.schedule.get(entry.name) if self._has_custom_loader() else entry
        if entry_to_send is None:
            return None
        update = beat_rows.update_for_run(entry.model, self._now(), entry.total_run_count + 1)
        claim.entry = entry_to_send
        claim.attempted_update = update
        return update if update.apply() else None

    def _has_custom_loader(self) -> bool:
        """Return whether a subclass overrides a method that loads the rows into ``schedule``."""
        return any(
            getattr(type(self), name, None) is not getattr(DatabaseScheduler, name, None)
            for name in _LOADERS
        )

    def _announce(self, update: RowUpdate) -> None:
        """Notify the project of an update, and the other beats of a disabled row."""
        update.send_signal()
        if not update.row.enabled:
            self.Changes.update_changed()
