"""Updates the record of a task in the change that clears, requeues or discards its entry.

Any client can do that through a plain ``Queue``, so this module edits the record as JSON.
``jobs.tasks.records`` defines its fields.
"""

from __future__ import annotations

import contextlib
import json
from typing import Any

from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.model.errors import QuotaExceededError
from clusterconsensus.store.model.layout import written_in
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    KeyValue,
    Operation,
    Put,
    Range,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.model.tickets import TaskKeys, task_of

ROOM_BYTES = 600
"""Pads a requeued record, so that a full store can save its cancellation or its abandonment."""

_OUTCOME_FIELDS = "status", "finished_at", "is_abandoned", "dead_letter"
_TRY_FIELDS = "retries", "misses", "is_cancelled", "progress"
"""``Record.reopened`` resets these fields, and those of the outcome."""


class TaskLetter:
    """The dead letter of the task ``id``, whose entry is named ``entry``."""

    def __init__(self, store: KeyStore, keys: TaskKeys, id: str, entry: bytes) -> None:
        self._store, self._keys, self._id, self._entry = store, keys, id.encode(), entry

    async def remove(self, removal: Transaction, deadline: Deadline, *, requeue: bool) -> bool:
        """Apply the letter's removal with the task's writes, and return whether it succeeded.

        A store that refuses those writes still removes the letter. Readers then infer the rest.
        """
        for room in (ROOM_BYTES, 0) if requeue else (0,):
            with contextlib.suppress(QuotaExceededError):
                return await self._apply(removal, deadline, requeue, room)
        store, timeout = self._store, deadline.request_timeout
        result = await store.transaction(removal.compare, removal.success, timeout=timeout)
        return result.succeeded

    async def _apply(
        self, removal: Transaction, deadline: Deadline, requeue: bool, room: int
    ) -> bool:
        store, key = self._store, self._keys.records + self._id
        while True:
            found = await store.entry(key, timeout=deadline.request_timeout)
            writes = self._writes(found, requeue, room) if found else []
            result = await store.transaction(
                [written_in(key, found.mod_revision if found else 0)],
                [Transaction(removal.compare, (*removal.success, *writes))],
                timeout=deadline.request_timeout,
            )
            if result.succeeded:
                [inner] = result.responses
                return isinstance(inner, TransactionResult) and inner.succeeded

    def _writes(self, found: KeyValue, requeue: bool, room: int) -> list[Operation]:
        keys, id, record = self._keys, self._id, _decode(found.value)
        if record.get("dead_letter") != self._entry.decode(errors="replace"):
            # A reader may be about to save the failure. A new revision makes it look again.
            # A task that was rerun has another entry, whose worker relies on the revision.
            touch = Put(found.key, ignore_value=True, ignore_lease=True)
            return [Transaction((_has_value(keys.pointers + id, self._entry),), (touch,))]
        writes: list[Operation] = [Delete(keys.kept + id)]
        if requeue:  # the task is unfinished again, so none of its keys may expire
            for field in (*_OUTCOME_FIELDS, *_TRY_FIELDS):
                record.pop(field, None)
            padded = _encode(record) + b" " * room
            writes += [Put(found.key, padded), Put(keys.pointers + id, self._entry)]
            if unique := record.get("unique"):
                writes.append(take_if_free(keys.unique + unique.encode(), id))
        elif "result_ttl" in record:  # not Django's, whose command can still run the task again
            record.update(args=[], kwargs={}, is_abandoned=False)
            writes.append(Put(found.key, _encode(record), ignore_lease=True))
        return writes


async def argument_removals(
    store: KeyStore, keys: TaskKeys, entries: list[bytes], deadline: Deadline
) -> list[list[Transaction]]:
    """Return, for the key of each entry, the writes that free its task's arguments.

    A sweep would do that too, but it needs a worker, and room in the store for its tick.
    """
    tickets = await store.ask_all([Range(key) for key in entries], timeout=deadline.request_timeout)
    ids = [task_of(each.kvs[0].key, each.kvs[0].value)[1] if each.kvs else "" for each in tickets]
    ranges = [Range(keys.records + id.encode()) for id in ids]
    records = await store.ask_all(ranges, timeout=deadline.request_timeout)
    return [[_without_arguments(kv) for kv in each.kvs] for each in records]


def _without_arguments(found: KeyValue) -> Transaction:
    padding = found.value[len(found.value.rstrip()) :]  # the room for its failure
    value = _encode(_decode(found.value) | {"args": [], "kwargs": {}}) + padding
    put = Put(found.key, value, ignore_lease=True)
    return Transaction((written_in(found.key, found.mod_revision),), (put,))


def if_held(id: bytes, write: Put | Delete) -> Transaction:
    """Return a write of a unique key that happens only if a task holds that key."""
    return Transaction((_has_value(write.key, id),), (write,))


def _has_value(key: bytes, value: bytes) -> Compare:
    return Compare(key, CompareTarget.VALUE, CompareResult.EQUAL, value=value)


def take_if_free(key: bytes, id: bytes) -> Transaction:
    """Return the write that gives a task a unique key without an expiry, unless another has it."""
    return Transaction((written_in(key, 0),), (Put(key, id),), (if_held(id, Put(key, id)),))


def _decode(value: bytes) -> dict[str, Any]:
    try:
        return dict(json.loads(value))
    except (ValueError, TypeError):  # the letter of a corrupt record must be removable too
        return {}


def _encode(record: dict[str, Any]) -> bytes:
    return json.dumps(record, separators=(",", ":")).encode()
