"""The dead letters of a work queue: how they are logged, listed, requeued and discarded."""

import asyncio
import logging
from collections.abc import Iterator
from datetime import UTC, datetime

import msgspec

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.model.atomic_validation import MAX_ERROR_CHARACTERS
from clusterconsensus.store.model.errors import WaitTimeoutError
from clusterconsensus.store.model.layout import Failure, QueueKeys, end_of_directory, parse_failure
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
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
from clusterconsensus.store.model.tickets import TASK_QUEUES, TaskKeys, plain_id, task_of
from clusterconsensus.store.recipes.task_records import TaskLetter
from clusterconsensus.util.fallible import FallibleTask
from clusterconsensus.util.printable import printable

logger = logging.getLogger("clusterconsensus.store")

PAGE = 16
"""Dead letters that one request reads or changes. Each can have a value of the largest size."""

MAX_LISTED = 1000

ALL = sentinel("ALL")
"""Selects all dead letters. None must not, because it is what a missing id looks like."""


class DeadLetter(msgspec.Struct, frozen=True):
    """A queue entry that is not delivered again. Details that were not recorded are empty."""

    id: str
    """The id that ``put`` returned."""
    value: bytes
    """The value as it is stored; JSON in a typed queue."""
    error: str
    """Why the last try failed, in at most 1,000 characters."""
    time: datetime | None
    """When the entry became a dead letter, in UTC."""
    host: str
    """The host name and process id of the consumer that made the last try."""
    tries: int
    """How often the entry was delivered."""
    task_name: str = ""
    """The name of the task, if the entry is one of ``@jobs.task`` or of Django."""
    task_id: str = ""
    """That task's id, as ``get_result`` takes it."""


def entry_id(name: bytes) -> str:
    """Return the id of the entry that has this name in its keys."""
    return name.decode(errors="surrogateescape")


def describe(error: BaseException, context: str = "") -> str:
    """Return an exception as the text that a dead letter keeps."""
    try:
        message = str(error)
    except Exception:
        message = "(str() of the exception failed)"
    text = f"{context}{type(error).__name__}{': ' if message else ''}{message}"
    # Escape lone surrogates, which cannot be stored. One extra character reveals an overlong text.
    text = text[: MAX_ERROR_CHARACTERS + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= MAX_ERROR_CHARACTERS else text[: MAX_ERROR_CHARACTERS - 3] + "..."


def describe_entry(label: str, name: bytes) -> str:
    """Return how the log names an entry of the queue ``label``."""
    return f"entry {printable(entry_id(name))} of {label}"


def log_dead_letter(label: str, name: bytes, error: str) -> None:
    """Log that an entry of the queue ``label`` has become a dead letter."""
    reason = printable(error, MAX_ERROR_CHARACTERS) or "it has used up its tries"
    logger.warning("%s is a dead letter: %s", describe_entry(label, name), reason)


class DeadLetters:
    """The dead letters of one queue. ``label`` names the queue in errors."""

    def __init__(self, store: KeyStore, name: bytes, label: str) -> None:
        self._store = store
        self._keys = QueueKeys(name)
        self._task_keys = TaskKeys(name) if self._keys.top.startswith(TASK_QUEUES) else None
        """The keys of the tasks' records, if the queue holds tasks."""
        self._label = label

    async def page(self, after: str, limit: int, deadline: Deadline) -> list[DeadLetter]:
        """Return the first ``limit`` dead letters whose id is greater than ``after``."""
        if type(limit) is not int or not 1 <= limit <= MAX_LISTED:
            raise ValueError(f"limit must be an integer from 1 to {MAX_LISTED}, got {limit!r:.80}")
        start = self._key(after) + b"\0"
        end = end_of_directory(self._keys.dead)
        letters: list[DeadLetter] = []
        while len(letters) < limit:
            keys = Range(start, end, min(PAGE, limit - len(letters)))
            found = await self._store.ask(keys, timeout=deadline.request_timeout)
            if found.kvs:
                letters += await self._with_details(found.kvs, deadline)
            if not found.more:
                break
            start = found.kvs[-1].key + b"\0"
        return letters

    async def _with_details(
        self, kvs: tuple[KeyValue, ...], deadline: Deadline
    ) -> list[DeadLetter]:
        """Return the dead letters for their keys, each with the record of its last try."""
        names = [kv.key[len(self._keys.dead) :] for kv in kvs]
        records = await self._store.ask_all(
            [Range(self._keys.tries + name) for name in names], timeout=deadline.request_timeout
        )
        letters = []
        for name, kv, record in zip(names, kvs, records, strict=True):
            failure = parse_failure(record.kvs[0] if record.kvs else None) or Failure()
            time = datetime.fromtimestamp(failure.time, UTC) if failure.time else None
            task_name, task_id = task_of(kv.key, kv.value)  # empty if the entry is not a task
            letters.append(
                DeadLetter(
                    id=entry_id(name),
                    value=kv.value,
                    error=failure.error,
                    time=time,
                    host=failure.host,
                    tries=failure.tries,
                    task_name=task_name,
                    task_id=task_id,
                )
            )
        return letters

    async def remove(self, id: str | ALL, deadline: Deadline, *, requeue: bool) -> int:
        """Requeue or discard one dead letter, or all of them, and return their number.

        In a queue of tasks, ``id`` may also be a task's id, for which all dead letters are
        searched.
        """
        start, end, task_id = self._search_range(id)
        count = 0
        while True:
            # The values are needed only to requeue the entries, or to identify their tasks.
            keys = Range(start, end, PAGE, keys_only=not (requeue or self._task_keys))
            found = await self._store.ask(keys, timeout=deadline.request_timeout)
            # ``task_of`` returns the function path and the id of the task in a dead letter.
            selected = (
                kv for kv in found.kvs if not task_id or task_of(kv.key, kv.value)[1] == task_id
            )
            for batch in _batches(tuple(selected)):
                if count and deadline.has_passed:  # a call with any timeout makes progress
                    raise WaitTimeoutError(
                        f"timed out after {'reviving' if requeue else 'discarding'} {count} dead "
                        f"letters of {self._label}"
                    )
                count += await self._remove_batch(batch, deadline, requeue)
            if not found.more:
                return count
            start = found.kvs[-1].key + b"\0"

    async def requeue_unstarted(self, letter: KeyValue) -> bool:
        """Requeue a dead letter whose job never started; return False if the letter has changed."""
        is_requeued = bool(await self._remove_batch((letter,), Deadline(None), requeue=True))
        if is_requeued:
            entry = describe_entry(self._label, letter.key.removeprefix(self._keys.dead))
            logger.warning("%s is requeued, because its job had not started", entry)
        return is_requeued

    def _search_range(self, id: str | ALL) -> tuple[bytes, bytes, str]:
        """Return the start and end of the keys to search for ``id``, and the task id to match.

        An entry's id selects one key. ``ALL``, or a task's id, selects all dead letters. The
        returned task id is empty unless ``id`` is a task's.
        """
        start_of_all = self._keys.dead
        end_of_all = end_of_directory(start_of_all)
        if id is ALL:
            return start_of_all, end_of_all, ""
        key = self._key(id)  # also checks the type of ``id``
        # An entry's id always has a slash, so an id without one is a task's. ``plain_id`` brings
        # it into the stored form.
        task_id = plain_id(id) if id and "/" not in id and self._task_keys else ""
        if task_id:
            return start_of_all, end_of_all, task_id
        return key, key + b"\0", ""

    async def _remove_batch(
        self, batch: tuple[KeyValue, ...], deadline: Deadline, requeue: bool
    ) -> int:
        """Requeue or discard dead letters, and return how many were still there to remove."""

        async def remove_task(keys: TaskKeys, kv: KeyValue) -> bool:
            """Remove a task's dead letter, and update the task's record in the same change."""
            _, task_id = task_of(kv.key, kv.value)
            name = kv.key.removeprefix(self._keys.dead)
            letter = TaskLetter(self._store, keys, task_id, name)
            return await letter.remove(self._removal(kv, requeue), deadline, requeue=requeue)

        # In a queue of tasks, each letter gets a change of its own, because the tasks' records are
        # large, and two tasks can write the same uniqueness key.
        if self._task_keys:
            removing = (remove_task(self._task_keys, kv) for kv in batch)
            return sum(
                await asyncio.gather(*(FallibleTask(each, ConsensusError) for each in removing))
            )
        removals = [self._removal(kv, requeue) for kv in batch]
        result = await self._store.transaction([], removals, timeout=deadline.request_timeout)
        return sum(
            isinstance(each, TransactionResult) and each.succeeded for each in result.responses
        )

    def _removal(self, kv: KeyValue, requeue: bool) -> Transaction:
        """Return the transaction that requeues or discards a dead letter, unless it has changed."""
        name = kv.key[len(self._keys.dead) :]
        writes: list[Operation] = [Delete(kv.key), Delete(self._keys.tries + name)]
        if requeue:
            writes.append(Put(self._keys.entries + name, kv.value))
        unchanged = Compare(kv.key, CompareTarget.MOD, CompareResult.EQUAL, kv.mod_revision)
        return Transaction((unchanged,), tuple(writes))

    def _key(self, id: str) -> bytes:
        if not isinstance(id, str):
            raise TypeError(f"the id of a dead letter must be a str, got {id!r:.80}")
        return self._keys.dead + id.encode(errors="surrogateescape")


def _batches(kvs: tuple[KeyValue, ...]) -> Iterator[tuple[KeyValue, ...]]:
    """Yield a page as a whole, or one by one if it is too large for one change."""
    if sum(4 * len(kv.key) + len(kv.value) for kv in kvs) > MAX_VALUE_BYTES // 2:
        yield from ((kv,) for kv in kvs)
    elif kvs:
        yield kvs
