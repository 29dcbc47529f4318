"""Lists tasks through the keys of their queues, for ``Jobs.results`` and ``store tasks``.

Records are stored by id and have no index. But a waiting task has an entry, a running one a claim,
and a failed one a dead letter. A listing writes nothing.

A queue's keys for one entry all end with the entry's *name*. Its *claim* makes the entry
unavailable: with a lease while a worker holds it, and without one while it is delayed. Its *tries*
key counts the deliveries, or describes the failure of a *dead letter*, which is a failed entry.
"""

import base64
import contextlib
import json
import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Literal, NamedTuple, get_args

from msgspec.structs import replace

from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.model.keys import prefix_end
from clusterconsensus.store.model.layout import QUEUES, Failure, QueueKeys, parse_failure
from clusterconsensus.store.model.operations import KeyValue, Range
from clusterconsensus.store.model.tickets import TaskKeys, task_of
from clusterconsensus.store.recipes.dead_letters import MAX_LISTED
from clusterconsensus.store.task_record import STATUSES, Record, decode
from clusterconsensus.util.checksum import crc32

ListedStatus = Literal["waiting", "running", "failed"]

BATCH = 16
"""The records that one request reads. Each can exceed a megabyte."""

CLAIMS_BATCH = 100

_CURSOR = re.compile(rb"([^/]{1,10000})/([0-9]{3}/[0-9a-f]{16}-[0-9a-fn]{16})(--[0-9a-f]{8})?")
"""A queue, an entry's name and a checksum. Earlier releases write no checksum, and read one as the
end of the name, which gives the same page."""


class ListedTask(NamedTuple):
    """One row of a page. ``queue`` is the store's name of the task's queue."""

    queue: bytes
    record: Record
    cursor: str


class _StoredTask(NamedTuple):
    """The keys that determine the status of a task. Each is None if it is missing."""

    record: KeyValue | None
    progress: KeyValue | None
    claim: KeyValue | None
    tries: KeyValue | None
    entry: KeyValue | None
    dead_letter: KeyValue | None

    @staticmethod
    def keys(queue: bytes, entry_name: bytes, id: str) -> list[bytes]:
        """Return the keys to read for a task, in the order of the fields."""
        task_keys = TaskKeys(queue)
        queue_keys = QueueKeys(queue)
        return [
            task_keys.records + id.encode(),
            task_keys.progress + id.encode(),
            queue_keys.claims + entry_name,
            queue_keys.tries + entry_name,
            queue_keys.entries + entry_name,
            queue_keys.dead + entry_name,
        ]

    def current_record(self) -> Record | None:
        """Return the record, corrected by the state of its entry; None if either is gone."""
        if self.record is None:
            return None
        if self.entry is None and self.dead_letter is None:
            return None
        record = decode(self.record.value)
        if self.dead_letter:
            return _as_dead_letter(record, parse_failure(self.tries) or Failure())
        if record.is_abandoned and record.dead_letter:  # old data: requeued, not reopened
            return record.reopened()
        if record.status != "RUNNING":
            return record
        is_held = self.tries and self.claim and self.claim.lease
        if not is_held:  # its worker was lost
            return replace(record, status="READY")
        if self.progress:
            return replace(record, progress=json.loads(self.progress.value))
        return record


async def queue_names(store: KeyStore, prefix: bytes) -> list[bytes]:
    """Return the names of the queues that have a key with a prefix. It reads one key of each."""
    names: list[bytes] = []
    start = prefix
    while True:
        found = await store.ask(Range(start, prefix_end(prefix), limit=1, keys_only=True))
        if not found.kvs:
            return names
        name = found.kvs[0].key.split(b"/")[1]
        names.append(name)
        start = prefix_end(QUEUES + name + b"/")


class TaskPage:
    """The request for up to ``limit`` tasks that follow a cursor.

    ``queue`` is the caller's selection of queues. A cursor belongs to it and to the status, but
    that of all queues is a position in each single one too.
    """

    def __init__(
        self, status: ListedStatus, limit: int, after: str | None, queue: str | None
    ) -> None:
        if status not in get_args(ListedStatus):
            raise ValueError(
                f"status must be 'waiting', 'running' or 'failed', got {status!r:.80}; succeeded "
                "and cancelled tasks cannot be listed, so keep their ids for get_result"
            )
        if type(limit) is not int or not 1 <= limit <= MAX_LISTED:
            raise ValueError(f"limit must be an integer from 1 to {MAX_LISTED}, got {limit!r:.80}")
        self._status = status
        self.limit = limit
        self._selection = queue or ""
        self._after = self._parse_cursor(after) if after else (b"", b"")
        """The queue and the entry name after which the page starts; empty for the first page."""

    async def read(self, store: KeyStore, queues: Iterable[bytes]) -> list[ListedTask]:
        """Return the page's tasks from some queues."""
        cursor_queue, cursor_entry = self._after
        rows: list[ListedTask] = []
        for queue in sorted(each for each in queues if each >= cursor_queue):
            after = cursor_entry if queue == cursor_queue else b""
            while len(rows) < self.limit:
                ids_by_entry = await self._candidates(store, QueueKeys(queue), after)
                if not ids_by_entry:
                    break
                rows += await self._rows(store, queue, ids_by_entry)
                after = max(ids_by_entry)
        return rows[: self.limit]

    async def _candidates(self, store: KeyStore, keys: QueueKeys, after: bytes) -> dict[bytes, str]:
        """Return the names of the next entries that may have the status, with their tasks' ids."""
        if self._status == "running":
            names = await _held_entries(store, keys, after)
            entries = await _read_keys(store, [keys.entries + name for name in names])
            return {name: _task_id(entries.get(keys.entries + name)) for name in names}
        prefix = keys.dead if self._status == "failed" else keys.entries
        page = await store.range(prefix, limit=BATCH, after=prefix + after)
        return {kv.key.removeprefix(prefix): _task_id(kv) for kv in page.kvs}

    async def _rows(
        self, store: KeyStore, queue: bytes, ids_by_entry: dict[bytes, str]
    ) -> list[ListedTask]:
        """Read some tasks in one request, and return those that have the status now."""
        wanted = {name: _StoredTask.keys(queue, name, id) for name, id in ids_by_entry.items()}
        found = await _read_keys(store, [key for keys in wanted.values() for key in keys])
        rows = []
        for name, keys in wanted.items():
            stored = _StoredTask(*(found.get(key) for key in keys))
            record = stored.current_record()
            if record is not None and STATUSES[record.status] == self._status:
                rows.append(ListedTask(queue, record, self._cursor(queue, name)))
        return rows

    def _checksum(self, selection: str, queue: bytes, name: bytes) -> bytes:
        return b"--%08x" % crc32(ascii((self._status, selection)).encode() + queue + name)

    def _cursor(self, queue: bytes, name: bytes) -> str:
        data = queue + b"/" + name + self._checksum(self._selection, queue, name)
        return base64.urlsafe_b64encode(data, padded=False).decode()

    def _parse_cursor(self, cursor: str) -> tuple[bytes, bytes]:
        """Return the queue and the name of the entry that a cursor encodes."""
        with contextlib.suppress(ValueError, TypeError):
            if found := _CURSOR.fullmatch(base64.urlsafe_b64decode(cursor + "==")):
                queue, name, checksum = found.groups()
                valid = [self._checksum(each, queue, name) for each in (self._selection, "")]
                if checksum in (None, *valid):
                    return queue, name
        raise ValueError(
            f"{cursor!r:.80} is not a cursor of this listing; pass the cursor of a page's last "
            "task, with the same status and queue"
        )


def _task_id(entry: KeyValue | None) -> str:
    """Return the id of the task in an entry or a dead letter; empty if there is none."""
    if entry is None:
        return ""
    _, id = task_of(entry.key, entry.value)
    return id


async def _held_entries(store: KeyStore, keys: QueueKeys, after: bytes) -> list[bytes]:
    """Return the names of the next entries that consumers hold.

    Those have both a claim and tries. Delayed entries have only claims, and dead letters only
    tries, so alternating between the two ranges skips any number of either in one step.
    """
    while True:
        # The keys of the timers follow those of the tries.
        tries = await store.ask(Range(keys.tries + after + b"\0", keys.timers, limit=1))
        if not tries.kvs:
            return []
        first_tried = tries.kvs[0].key.removeprefix(keys.tries)
        claims = await store.ask(
            Range(keys.claims + first_tried, prefix_end(keys.claims), limit=CLAIMS_BATCH)
        )
        held = [kv.key.removeprefix(keys.claims) for kv in claims.kvs if kv.lease]
        if held or not claims.more:
            return held[:BATCH]
        after = claims.kvs[-1].key.removeprefix(keys.claims)


async def _read_keys(store: KeyStore, keys: Sequence[bytes]) -> dict[bytes, KeyValue]:
    """Read keys in one request, and return those that exist."""
    found = await store.ask_all([Range(key) for key in keys]) if keys else []
    return {kv.key: kv for each in found for kv in each.kvs}


def _as_dead_letter(record: Record, failure: Failure) -> Record:
    """Return the record of a task whose entry is a dead letter.

    If no worker has saved the task's end, its error and time come from the queue's ``failure``.
    """
    if record.finished_at:
        return record
    time = datetime.fromtimestamp(failure.time, UTC)
    cause = f"TaskAbandonedError: {failure.error}"
    return replace(record, status="FAILED", finished_at=time, errors=[{"cause": cause}])
