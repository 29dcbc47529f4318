"""Lists tasks through the keys of their queues, for ``Jobs.results`` and ``store tasks``.

Records are stored by id and have no index. But a waiting task has an entry, a running one a claim,
and a failed one a dead letter. A listing writes nothing.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Literal, get_args

from msgspec.structs import replace

from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.model.keys import prefix_end
from clusterconsensus.store.model.layout import QUEUES, Failure, QueueKeys, parse_failure
from clusterconsensus.store.model.operations import KeyValue, Range
from clusterconsensus.store.model.tickets import TaskKeys, task_of
from clusterconsensus.store.recipes.dead_letters import MAX_LISTED
from clusterconsensus.store.task_record import STATUSES, Record, decode

ListedStatus = Literal["waiting", "running", "failed"]

BATCH = 16
"""The records that one request reads. Each can exceed a megabyte."""

CLAIMS_BATCH = 100

_POSITION = re.compile(rb"([^/]{1,10000})/([0-9]{3}/[0-9a-fn-]{1,100})")


async def queue_names(store: KeyStore, prefix: bytes) -> list[bytes]:
    """Return the names of the queues of tasks that have a key with a prefix."""
    names, start, end = [], prefix, prefix_end(prefix)
    while kvs := (await store.ask(Range(start, end, 1, keys_only=True))).kvs:
        names.append(kvs[0].key.split(b"/")[1])
        start = prefix_end(QUEUES + names[-1] + b"/")
    return names


class TaskPage:
    """The request for up to ``limit`` tasks that follow a cursor."""

    def __init__(self, status: ListedStatus, limit: int, after: str | None) -> None:
        if status not in get_args(ListedStatus):
            raise ValueError(
                f"status must be 'waiting', 'running' or 'failed', got {status!r:.80}; succeeded "
                "and cancelled tasks cannot be listed, so keep their ids for get_result"
            )
        if type(limit) is not int or not 1 <= limit <= MAX_LISTED:
            raise ValueError(f"limit must be an integer from 1 to {MAX_LISTED}, got {limit!r:.80}")
        self._status, self.limit = status, limit
        self._after = _position(after) if after else (b"", b"")

    async def read(
        self, store: KeyStore, queues: Iterable[bytes]
    ) -> list[tuple[bytes, Record, str]]:
        """Return the store's queue, the record and the cursor of each task."""
        (first_queue, last_name), rows = self._after, list[tuple[bytes, Record, str]]()
        for queue in sorted(each for each in queues if each >= first_queue):
            keys, after = QueueKeys(queue), last_name if queue == first_queue else b""
            while (room := self.limit - len(rows)) and (
                ids := await self._candidates(store, keys, after)
            ):
                records = await self._records(store, queue, ids)
                rows += [(queue, record, _cursor(queue, name)) for name, record in records[:room]]
                after = max(ids)
        return rows

    async def _candidates(self, store: KeyStore, keys: QueueKeys, after: bytes) -> dict[bytes, str]:
        """Return the names of the next entries that may have the status, with their tasks' ids."""
        prefix = keys.dead if self._status == "failed" else keys.entries
        if self._status != "running":
            kvs = (await store.range(prefix, limit=BATCH, after=prefix + after)).kvs
            return {kv.key.removeprefix(prefix): task_of(kv.key, kv.value)[1] for kv in kvs}
        names = await _held_entries(store, keys, after)
        entries = await _read_keys(store, [prefix + name for name in names])
        ids = {key: task_of(key, kv.value)[1] for key, kv in entries.items()}
        return {name: ids.get(prefix + name, "") for name in names}

    async def _records(
        self, store: KeyStore, queue: bytes, ids: dict[bytes, str]
    ) -> list[tuple[bytes, Record]]:
        """Return the entries whose tasks have the status now, with their records."""
        keys, tasks, records = QueueKeys(queue), TaskKeys(queue), []
        wanted = {
            name: [
                *(prefix + id.encode() for prefix in (tasks.records, tasks.progress)),
                *(prefix + name for prefix in (keys.claims, keys.tries, keys.entries, keys.dead)),
            ]
            for name, id in ids.items()
        }
        found = await _read_keys(store, [key for own in wanted.values() for key in own])
        for name, own in wanted.items():
            stored, progress, claim, tries, entry, letter = map(found.get, own)
            if not (stored and (entry or letter)):
                continue
            record = decode(stored.value)
            if letter:
                record = _as_dead_letter(record, parse_failure(tries) or Failure())
            elif record.is_abandoned and record.dead_letter:  # an old client has requeued it
                record = record.reopened()
            elif record.status == "RUNNING" and not (tries and claim and claim.lease):
                record = replace(record, status="READY")  # its worker was lost
            elif record.status == "RUNNING" and progress:
                record = replace(record, progress=json.loads(progress.value))
            if STATUSES[record.status] == self._status:
                records.append((name, record))
        return records


async def _held_entries(store: KeyStore, keys: QueueKeys, after: bytes) -> list[bytes]:
    """Return the names of the next entries that consumers hold.

    Those have both a claim and tries. Delayed entries have only claims, and dead letters only
    tries, so alternating between the two ranges skips any number of either in one step.
    """
    while tries := (await store.ask(Range(keys.tries + after + b"\0", keys.timers, 1))).kvs:
        start = keys.claims + tries[0].key.removeprefix(keys.tries)
        claims = await store.ask(Range(start, prefix_end(keys.claims), CLAIMS_BATCH))
        held = [kv.key.removeprefix(keys.claims) for kv in claims.kvs if kv.lease]
        if held or not claims.more:
            return held[:BATCH]
        after = claims.kvs[-1].key.removeprefix(keys.claims)
    return []


async def _read_keys(store: KeyStore, keys: Sequence[bytes]) -> dict[bytes, KeyValue]:
    found = await store.ask_all([Range(key) for key in keys]) if keys else []
    return {kv.key: kv for each in found for kv in each.kvs}


def _as_dead_letter(record: Record, failure: Failure) -> Record:
    """Return a record with its queue's failure, which no worker may have saved yet."""
    if record.finished_at:
        return record
    time, cause = datetime.fromtimestamp(failure.time, UTC), f"TaskAbandonedError: {failure.error}"
    return replace(record, status="FAILED", finished_at=time, errors=[{"cause": cause}])


def _cursor(queue: bytes, name: bytes) -> str:
    return base64.urlsafe_b64encode(queue + b"/" + name).decode().rstrip("=")


def _position(cursor: str) -> tuple[bytes, bytes]:
    with contextlib.suppress(ValueError, TypeError):
        if found := _POSITION.fullmatch(base64.urlsafe_b64decode(cursor + "==")):
            return found[1], found[2]
    raise ValueError(f"{cursor!r:.80} is not a cursor; pass the cursor of a page's last task")
