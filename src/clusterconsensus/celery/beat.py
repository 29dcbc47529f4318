"""Celery beat in any number of processes.

There is no leader. Each entry has a key with its last run, and the process that advances that key
sends the task. So a tick is sent at most once, and there is nothing to take over.
"""

import socket
import uuid
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import msgspec
from celery import beat

from clusterconsensus.celery.stores import get_store, logger, request
from clusterconsensus.errors import SettingsError, StorageError, WrongClusterError

KEY_TTL = timedelta(days=35)
"""The key of a removed entry expires. The others are written again after ``REFRESH``."""
REFRESH = timedelta(days=1)

MAX_WAIT_SECONDS = 300.0
RETRY_SECONDS = 10.0
MAX_SKEW_SECONDS = 5.0
"""A last run that is further in the future is reported."""


class LastRun(msgspec.Struct, frozen=True):
    """The value of an entry's key. With a ``count`` of 0, ``time`` is when the entry was added."""

    time: datetime
    count: int
    written_at: datetime
    host: str = msgspec.field(default_factory=socket.gethostname)
    write_id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


class Scheduler(beat.Scheduler):
    """The scheduler for ``beat_scheduler = "clusterconsensus"``, with last runs in the store."""

    _visits: dict[str, tuple[Any, float]] | None = None
    """Each entry, with the Unix time of its next visit."""

    def setup_schedule(self) -> None:
        """Load ``beat_schedule``, and add the cleanup that another result backend may need."""
        super().setup_schedule()
        self.install_default_entries(self.schedule)

    def tick(self) -> float:
        """Send the due entries that this process wins, and return the seconds to sleep.

        Celery's own method assumes that only this process changes when an entry is due.
        """
        planned, self._visits = self._visits or {}, {}
        now = self.app.now().timestamp()
        for name, entry in list(self.schedule.items()):
            known, when = planned.get(name, (None, now))
            if known is not entry or not now < when <= now + MAX_WAIT_SECONDS:
                try:
                    when = now + min(self._visit(entry), MAX_WAIT_SECONDS)
                except Exception as exc:
                    if isinstance(exc.__cause__, SettingsError | StorageError | WrongClusterError):
                        raise
                    logger.exception("beat failed to schedule %r", name)
                    when = now + RETRY_SECONDS
                now = self.app.now().timestamp()
            self._visits[name] = entry, when
        waits = [max(0.0, when - now) for _, when in self._visits.values()]
        return float(min([self.max_interval, *waits]))

    def key_of(self, entry: Any) -> str:
        """Return the key of an entry's last run."""
        return f"celery/beat/{entry.name}"

    def adopt(self, entry: Any, time: datetime, count: int) -> None:
        """Set the last run of an entry."""
        zone = entry.default_now().tzinfo
        entry.last_run_at = time.astimezone(zone) if zone else time.replace(tzinfo=None)
        entry.total_run_count = count

    def _visit(self, entry: Any) -> float:
        """Send an entry if it is due in the cluster, and return the seconds to its next visit."""
        key = self.key_of(entry)
        found = request(lambda: get_store().entry(key), is_patient=True)
        now = _in_utc(entry.default_now())
        own = LastRun(min(_in_utc(entry.last_run_at), now), entry.total_run_count, now)
        if found is None:
            _replace(key, 0, own)
            return 0
        last = msgspec.json.decode(found.value, type=LastRun)
        if (ahead := (last.time - now).total_seconds()) > 0:
            if ahead > MAX_SKEW_SECONDS:
                logger.error(
                    f"beat does not send {entry.name!r}: host {last.host!r} has dated its last run "
                    f"{ahead:.0f} s in the future; correct the clocks, then delete the key {key!r}"
                )
            return min(ahead, RETRY_SECONDS)
        if own.count == last.count == 0:  # a new entry counts from the first start of any beat
            self.adopt(entry, min(own.time, last.time), 0)
        elif own.count < last.count or not last.time < _in_utc(entry.last_run_at) <= now:
            self.adopt(entry, last.time, last.count)
        is_due, wait = self.is_due(entry)
        if is_due:
            producer = self.producer  # connects, so that an unreachable broker costs no tick
            now = _in_utc(entry.default_now())
            if _replace(key, found.mod_revision, LastRun(now, entry.total_run_count + 1, now)):
                self.reserve(entry)
                self.apply_entry(entry, producer=producer)
            return 0
        if now - last.written_at > REFRESH:
            _replace(key, found.mod_revision, LastRun(last.time, last.count, now))
        return float(self.max_interval if wait is None else wait)


def _in_utc(time: datetime) -> datetime:
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)


def _replace(key: str, revision: int, run: LastRun) -> bool:
    """Write a key if it is unchanged, and return whether any attempt of this call did so."""
    store, value = get_store(), msgspec.json.encode(run)
    put = partial(store.put_if, key, value, revision=revision, ttl=KEY_TTL)
    return bool(request(lambda: put() or store.get(key) == value, is_patient=True))
