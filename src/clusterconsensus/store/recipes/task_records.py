"""Updates the record of a task in the change that clears, requeues or discards its entry.

Any client can do that through a plain ``Queue``, without the package ``jobs``.
"""

import contextlib

import msgspec

from clusterconsensus.store import task_record
from clusterconsensus.store.caller.key_store import KeyStore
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


class TaskLetter:
    """The dead letter of the task ``id``, whose entry is named ``entry``."""

    def __init__(self, store: KeyStore, keys: TaskKeys, id: str, entry: bytes) -> None:
        self._store = store
        self._keys = keys
        self._id = id.encode()
        self._entry = entry

    async def remove(self, removal: Transaction, deadline: Deadline, *, requeue: bool) -> bool:
        """Remove a task's dead letter, and return whether it was still there.

        ``removal`` requeues or discards the letter. The same change updates the task's record. If
        the store is too full for that, only the letter is removed, and readers of the record must
        infer the task's state.
        """
        # A requeued record is padded for its later updates. A full store may accept it unpadded.
        paddings_to_try = (ROOM_BYTES, 0) if requeue else (0,)
        for room_bytes in paddings_to_try:
            with contextlib.suppress(QuotaExceededError):
                return await self._apply(removal, deadline, requeue=requeue, room_bytes=room_bytes)
        result = await self._store.transaction(
            removal.compare, removal.success, timeout=deadline.request_timeout
        )
        return result.succeeded

    async def _apply(
        self, removal: Transaction, deadline: Deadline, *, requeue: bool, room_bytes: int
    ) -> bool:
        """Remove the dead letter and update its task's keys; return whether the letter was removed.

        The writes depend on the task's record, so the change is repeated if that has changed.
        ``room_bytes`` is the padding that a requeued record gets for its later updates.
        """
        store = self._store
        key = self._keys.records + self._id
        while True:
            record = await store.entry(key, timeout=deadline.request_timeout)
            writes = self._writes(record, requeue=requeue, room_bytes=room_bytes) if record else []
            record_is_unchanged = written_in(key, record.mod_revision if record else 0)  # 0: absent
            # The nested transaction has the removal's own condition: that the letter still exists.
            removal_with_writes = Transaction(removal.compare, (*removal.success, *writes))
            result = await store.transaction(
                [record_is_unchanged], [removal_with_writes], timeout=deadline.request_timeout
            )
            if result.succeeded:
                [removal_result] = result.responses
                return isinstance(removal_result, TransactionResult) and removal_result.succeeded

    def _writes(self, stored: KeyValue, *, requeue: bool, room_bytes: int) -> list[Operation]:
        """Return the writes to a task's keys that go with requeuing or discarding its letter.

        ``stored`` is the task's record, and ``room_bytes`` the padding for a requeued record.
        """
        keys = self._keys
        pointer_key = keys.pointers + self._id  # holds the name of an unfinished task's entry
        try:
            record = task_record.decode(stored.value)
        except ValueError, msgspec.ValidationError:  # a corrupt record must not block removal
            record = None
        if record is None or record.dead_letter != self._entry.decode(errors="replace"):
            # The record does not name this letter, so its content must stay as it is. But a client
            # that has just found the letter may be about to mark the task as failed. Raising the
            # record's revision makes that client's compare-and-set fail.
            return [self._touch(stored.key, pointer_key)]
        # The key under ``kept`` marks the record of a failure, which is retained for longer.
        writes: list[Operation] = [Delete(keys.kept + self._id)]
        if requeue:  # the task is unfinished again, so none of its keys may expire
            requeued = task_record.as_requeued(stored.value, room_bytes=room_bytes)
            writes += [Put(stored.key, requeued), Put(pointer_key, self._entry)]
            if record.unique:  # the key that prevents a duplicate of this task
                writes.append(take_if_free(keys.unique + record.unique.encode(), self._id))
        elif not record.is_from_framework:
            # A discarded task can never run again, so drop its arguments. Only a Django task keeps
            # them, because a management command can still rerun it from its record.
            writes.append(
                Put(stored.key, task_record.as_discarded(stored.value), ignore_lease=True)
            )
        return writes

    def _touch(self, record_key: bytes, pointer_key: bytes) -> Transaction:
        """Return the write that raises the revision of a task's record, but keeps its value.

        A reader that has seen the dead letter may be about to mark the task as failed. The new
        revision makes that reader's compare-and-set fail.
        """
        rewrite = Put(record_key, ignore_value=True, ignore_lease=True)
        # If the task has been rerun as another entry, that entry's worker relies on the revision.
        is_current_entry = _has_value(pointer_key, self._entry)
        return Transaction((is_current_entry,), (rewrite,))


async def argument_removals(
    store: KeyStore, keys: TaskKeys, entries: list[bytes], deadline: Deadline
) -> list[list[Transaction]]:
    """Return the writes that free the space of the call arguments of tasks that are being removed.

    ``entries`` are the keys of the tasks' queue entries. The result has one list for each key. It
    holds the write to that task's record, or is empty if the entry or the record is gone. The
    periodic cleanup would drop the arguments too, but it needs a worker, and room in the store.
    """
    reads = await store.ask_all([Range(key) for key in entries], timeout=deadline.request_timeout)
    # Each task is (function path, id). A missing entry gets the empty id, which has no record.
    tasks = [
        task_of(read.kvs[0].key, read.kvs[0].value) if read.kvs else ("", "") for read in reads
    ]
    ranges = [Range(keys.records + task_id.encode()) for _path, task_id in tasks]
    records = await store.ask_all(ranges, timeout=deadline.request_timeout)
    return [[_without_arguments(kv) for kv in record.kvs] for record in records]


def _without_arguments(found: KeyValue) -> Transaction:
    put = Put(found.key, task_record.without_arguments(found.value), ignore_lease=True)
    return Transaction((written_in(found.key, found.mod_revision),), (put,))


def if_held(id: bytes, write: Put | Delete) -> Transaction:
    """Return a write of a unique key that happens only if a task holds that key."""
    return Transaction((_has_value(write.key, id),), (write,))


def _has_value(key: bytes, value: bytes) -> Compare:
    return Compare(key, CompareTarget.VALUE, CompareResult.EQUAL, value=value)


def take_if_free(key: bytes, id: bytes) -> Transaction:
    """Return the write that gives a task a unique key without an expiry, unless another has it."""
    return Transaction((written_in(key, 0),), (Put(key, id),), (if_held(id, Put(key, id)),))
