"""The last run of each beat entry, in a key that all beats compare and set."""

import socket
import uuid
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import msgspec
from kombu.exceptions import OperationalError

from clusterconsensus.celery.outages import call_store
from clusterconsensus.celery.stores import StoreAccess

KEY_TTL = timedelta(days=35)
"""The key of a removed entry expires. The others are written again after ``REFRESH``."""

REFRESH = timedelta(days=1)


class LastRun(msgspec.Struct, frozen=True):
    """The value of an entry's key. With a ``count`` of 0, ``time`` is when the entry was added."""

    time: datetime
    count: int
    """The total number of runs."""
    written_at: datetime
    """When the key was last written, which restarts its ``KEY_TTL``."""
    host: str = msgspec.field(default_factory=socket.gethostname)
    write_id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)
    """A unique id, by which a beat recognises its own write."""
    updates_row_first: bool = False
    """Whether the beat updates django-celery-beat's row before it sends; not in old data."""


@dataclass(frozen=True)
class StoredRun:
    """A last run, with the revision at which it was read."""

    key: str
    revision: int
    run: LastRun


# Python evaluates annotations late, when freezegun may have replaced ``datetime``.
_decode_run = msgspec.json.Decoder(LastRun).decode


class LastRuns:
    """The keys of one namespace. Requests wait for the end of an outage, except ``try_to_put``."""

    def __init__(self, access: StoreAccess) -> None:
        self._access = access

    def key_of(self, name: str) -> str:
        """Return the key for an entry's name."""
        return f"{self._access.key_prefix}beat/{name}"

    def future_key_of(self, name: str) -> str:
        """Return the key for a copy of an entry's run that a wrong clock dated in the future."""
        return f"{self._access.key_prefix}beat-future/{name}"

    def read(self, key: str) -> StoredRun | None:
        """Return the last run in a key, or None if the key does not exist."""
        store = self._access.store
        found = call_store(store, lambda: store.entry(key), waits_for_store=True)
        if found is None:
            return None
        return StoredRun(key, found.mod_revision, _decode_run(found.value))

    def create(self, key: str, run: LastRun) -> None:
        """Write a key, unless it exists."""
        self._put_if(key, run, revision=0)

    def read_or_create(self, key: str, first: LastRun) -> StoredRun:
        """Return the last run in a key, which gets the value ``first`` if it does not exist."""
        while True:
            stored = self.read(key)
            if stored is not None:
                return stored
            self.create(key, first)

    def replace(self, stored: StoredRun, run: LastRun) -> bool:
        """Write a key if it is unchanged since it was read, and return whether it was written."""
        return self._put_if(stored.key, run, revision=stored.revision)

    def try_to_put(self, key: str, run: LastRun) -> None:
        """Write a key unless it has that value. If the store is full or down, do not wait."""
        store = self._access.store
        value = msgspec.json.encode(run)
        with suppress(OperationalError):
            if call_store(store, lambda: store.get(key)) != value:
                call_store(store, lambda: store.put(key, value, ttl=KEY_TTL))

    def undo(self, run: LastRun, replaced: StoredRun) -> None:
        """Restore the value that a run has replaced, unless another beat has written since."""
        stored = self.read(replaced.key)
        if stored is not None and stored.run.write_id == run.write_id:
            self.replace(stored, replaced.run)

    def keep_alive(self, stored: StoredRun, now: datetime) -> None:
        """Write a key again if it is older than ``REFRESH``, so that it does not expire."""
        if now - stored.run.written_at > REFRESH:
            self.replace(stored, msgspec.structs.replace(stored.run, written_at=now))

    def _put_if(self, key: str, run: LastRun, *, revision: int) -> bool:
        """Write a key if it is still at ``revision``, and return whether it was written.

        A revision of 0 requires that the key does not exist.
        """
        store = self._access.store
        value = msgspec.json.encode(run)

        def put() -> bool:
            if store.put_if(key, value, revision=revision, ttl=KEY_TTL):
                return True
            # An earlier attempt, whose outcome was unknown, may have written this ``write_id``.
            return store.get(key) == value

        return call_store(store, put, waits_for_store=True)


def in_utc(time: datetime) -> datetime:
    """Convert a time to UTC. As in Celery, a time without a zone is already in UTC."""
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
