"""``TaskResult``, through which a caller reads, awaits and cancels a task."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import json
from collections.abc import Coroutine
from datetime import datetime
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.jobs.tasks.registered import TaskExecution, Tasks
from clusterconsensus.jobs.tasks.subtask_wait import SubtaskWait, subtask_wait
from clusterconsensus.store.api import BaseStore as AsyncStore
from clusterconsensus.store.caller.waiting import (
    OUTAGE_RETRY_SECONDS,
    WATCH_AFTER_SECONDS,
    Deadline,
    first_of,
    is_transient,
    next_change,
)
from clusterconsensus.store.model.errors import WaitTimeoutError
from clusterconsensus.store.model.layout import parse_timed_name
from clusterconsensus.store.model.operations import Event, Put, Range
from clusterconsensus.store.task_record import STATUSES, Record, TaskStatus, decode
from clusterconsensus.sync.base_store import BaseStore as BlockingStore

StoreT = TypeVar("StoreT", bound="AsyncStore | BlockingStore[Any]", covariant=True)
ValueT = TypeVar("ValueT", covariant=True)

if TYPE_CHECKING:
    import typing_extensions

    AnyStoreT = typing_extensions.TypeVar("AnyStoreT", covariant=True, default=Any)
else:
    AnyStoreT = StoreT

MAX_READING_WAITS = 32

RECENT_SECONDS = 0.5
"""A wait that begins this soon after the enqueue watches from there. No result expires so soon."""

SHORT_WAIT_SECONDS = 1.0
"""A shorter wait always reads, because a watch might not deliver an earlier end in time."""


class TaskFailedError(Exception):
    """The task that ``wait`` was called for has failed, or was cancelled."""


class TaskResult(Generic[ValueT, AnyStoreT]):
    """The state of a task when it was last read. With an async store, await the methods.

    They update the attributes. ``refresh`` and ``wait`` raise ``LookupError`` after the expiry.
    Annotate one as ``TaskResult[int]``. For mypy to know what the methods return, use
    ``TaskResult[int, BaseStore]``; on a blocking store, with ``BaseStore[Any]``.
    """

    __class_getitem__ = classmethod(GenericAlias)  # type: ignore[var-annotated]  # for the default

    def __init__(
        self, tasks: Tasks, record: Record, *, cursor: str = "", entry_id: str = ""
    ) -> None:
        self.id = record.id
        """32 hexadecimal digits, for ``Jobs.get_result``."""
        self.name = record.path
        """The name of the task."""
        self.queue = record.queue_name
        """The name of its queue, as given to ``Jobs.task``."""
        self.cursor = cursor
        """Its position in ``Jobs.results``, as URL-safe text; empty if it was not listed."""
        self._tasks = tasks
        self._new_entry = entry_id
        """The entry that ``enqueue`` has added, until the first wait."""
        self._record = record

    def __repr__(self) -> str:  # without the value, which may be large or secret
        return f"<TaskResult {self.id} of {self.name!r}: {self.status}>"

    @property
    def status(self) -> TaskStatus:
        """``"waiting"``, ``"running"``, ``"succeeded"``, ``"failed"`` or ``"cancelled"``."""
        return STATUSES[self._record.status]

    @property
    def value(self) -> ValueT | None:
        """The task's return value, or None. A process that lacks the task gets plain JSON."""
        known, data = self._tasks.by_name.get(self.name), self._record.return_value
        return data if known is None or data is None else known.signature.result.load(data)  # type: ignore[no-any-return]

    @property
    def error(self) -> str | None:
        """The class and message of the latest failure, also while it is retried or postponed."""
        return self._record.cause() if self._record.errors else None

    @property
    def progress(self) -> Any:
        """The latest value that the current or the final try has reported, or None."""
        return self._record.progress

    @property
    def enqueued_at(self) -> datetime:
        """When the task was enqueued, in UTC by its caller's clock."""
        return self._record.enqueued_at

    @property
    def started_at(self) -> datetime | None:
        """When its first try started, in UTC by the worker's clock, or None."""
        return self._record.first_start

    @property
    def finished_at(self) -> datetime | None:
        """When it succeeded, failed or was cancelled, in UTC, or None."""
        return self._record.finished_at

    @property
    def tries(self) -> int:
        """The tries so far: those that have failed, and the running or final one."""
        return self._record.tries

    @property
    def args(self) -> tuple[Any, ...] | None:
        """The positional arguments, or None once the task cannot run again, as after a success.

        A process that lacks the task, or whose parameters do not fit, gets plain JSON.
        """
        return self._arguments()[0] if self._record.can_run_again else None

    @property
    def kwargs(self) -> dict[str, Any] | None:
        """The keyword arguments, or None, as for ``args``."""
        return self._arguments()[1] if self._record.can_run_again else None

    def _arguments(self) -> tuple[tuple[Any, ...], dict[str, Any]]:
        record = self._record
        with contextlib.suppress(Exception):  # the validators of a type can raise anything
            args, kwargs = self._tasks.by_name[self.name].signature.call_of(record)
            return tuple(args), kwargs
        args, named = copy.deepcopy((record.args, list(record.kwargs.items())))
        count = max(0, (record.positional or 0) - len(args))  # these are stored by name
        return (*args, *(value for _, value in named[:count])), dict(named[count:])

    @overload
    def refresh(self: TaskResult[ValueT, AsyncStore]) -> Coroutine[Any, Any, None]: ...

    @overload
    def refresh(self: TaskResult[ValueT, BlockingStore[Any]]) -> None: ...

    def refresh(self) -> Any:
        """Read the state again. The read is linearizable."""
        return self._tasks.call("refresh", self._read)

    @overload
    def wait(
        self: TaskResult[ValueT, AsyncStore], timeout: float | None = None
    ) -> Coroutine[Any, Any, ValueT]: ...

    @overload
    def wait(
        self: TaskResult[ValueT, BlockingStore[Any]], timeout: float | None = None
    ) -> ValueT: ...

    def wait(self, timeout: float | None = None) -> Any:
        """Wait until the task has ended, and return its value. The wait outlasts outages.

        A timeout or a cancellation of this call does not affect the task. A task that calls this
        keeps its thread or process meanwhile, which the awaited task may need.

        Raises:
            TaskFailedError: the task has failed, or was cancelled.
            WaitTimeoutError: it had not ended after ``timeout`` seconds.
            ValueError: it keeps no result.
            WrongClusterError: a client's store was restored or created again.
        """

        async def wait(execution: TaskExecution) -> object:
            await execution.records.in_loop(lambda store: self._wait(store, timeout, caller))
            if self.status == "succeeded":
                return self.value
            end = f"failed: {self.error}" if self.status == "failed" else "was cancelled"
            raise TaskFailedError(f"task {self.id} ({self.name!r}) {end}")

        if not self._record.result_ttl:
            raise ValueError(f"task {self.name!r} has result_ttl=0, so wait() has no result")
        caller = subtask_wait.get()
        return self._tasks.call("wait", wait)

    @overload
    def cancel(self: TaskResult[ValueT, AsyncStore]) -> Coroutine[Any, Any, bool]: ...

    @overload
    def cancel(self: TaskResult[ValueT, BlockingStore[Any]]) -> bool: ...

    def cancel(self) -> Any:
        """Cancel the task, and return True if it is cancelled now and thus never runs again.

        After False, ``status`` tells why. A task that is ``"running"`` can see the request, and is
        not retried. If this call is itself cancelled, it may still take effect.
        """
        return self._tasks.call("cancel", self._cancel)

    async def _read(self, execution: TaskExecution) -> None:
        record, _ = await read(execution, self.id)
        if record is None:
            reason = "has expired, or was deleted or lost in a restore"
            raise LookupError(f"the result of task {self.id} ({self.name!r}) {reason}")
        self._record = record

    async def _cancel(self, execution: TaskExecution) -> bool:
        records = execution.records
        while True:
            record, revision = await read(execution, self.id)
            if record is None:
                return False
            self._record = record
            if record.status == "READY":
                entry_id = record.dead_letter or await records.entry_id(record.queue_name, self.id)
                if await records.finish(ended := execution.cancelled(record), revision):
                    self._record = ended
                    with contextlib.suppress(ConsensusError):  # a worker and a sweep do it later
                        await records.done(records.queue(record.queue_name).cancel(entry_id))
                        await records.close(record.queue_name, self.id)
                    return True
            elif record.status != "RUNNING" or record.is_cancelled:
                return record.status == "CANCELLED"
            else:
                asked = replace(record, is_cancelled=True, progress=None).padded()
                if await records.write(self.id, revision, Put(records.key(self.id), asked)):
                    return False

    async def _wait(
        self, store: AsyncStore, timeout: float | None, caller: SubtaskWait | None
    ) -> None:
        deadline, execution, outage = Deadline(timeout), self._tasks.execution(store), ""
        warnings = caller and asyncio.create_task(
            caller.warn(execution.records, self._record, self)
        )
        try:
            async with asyncio.timeout(deadline.request_timeout):
                while True:
                    try:
                        return await self._watch(execution, deadline)
                    except ConsensusError as error:
                        if not is_transient(error):
                            raise
                        outage = f"; the store had failed: {error}"
                    async with deadline.limit():
                        await asyncio.sleep(OUTAGE_RETRY_SECONDS)
        except TimeoutError:
            raise WaitTimeoutError(
                f"task {self.id} ({self.name!r}) had not ended after {timeout:g} s; it was last "
                f"seen {self.status}{outage}"
            ) from None
        finally:
            if warnings:
                warnings.cancel()

    async def _watch(self, execution: TaskExecution, deadline: Deadline) -> None:
        """Watch the record, and also the entry, which can leave its queue without a worker."""
        records = execution.records
        store, key, entries = records.store, records.key(self.id), records.queue(self.queue).entries

        async def until_removed(revision: int, entry: bytes) -> int:
            await asyncio.sleep(WATCH_AFTER_SECONDS)  # so that a short task costs one watch
            return await next_change(store, entries + entry, b"", revision)

        while True:
            if not (start := self._start_of_new(store, deadline)):
                async with store.internals.singleton(_ReadingWaits):
                    if not (start := await self._read_start(execution)):
                        return
            async with deadline.limit():
                change = next_change(store, key, b"", start[0], self._note)
                await first_of(change, until_removed(*start))
            if self.status == "succeeded":
                return

    async def _read_start(self, execution: TaskExecution) -> tuple[int, bytes] | None:
        """Read the task. Return the revision and the entry to watch, or None if it has ended."""
        records = execution.records
        keys = records.key(self.id), records.pointer(self.queue, self.id)
        found, pointer = await records.store.ask_all([Range(key) for key in keys])
        if found.kvs and (record := decode(found.kvs[0].value)).status == "SUCCESSFUL":
            self._record = record
            return None
        await self._read(execution)
        entry = self._record.dead_letter.encode() or (pointer.kvs[0].value if pointer.kvs else b"")
        return None if self._record.finished_at else (found.revision, entry)

    def _start_of_new(self, store: AsyncStore, deadline: Deadline) -> tuple[int, bytes] | None:
        """Like ``_read_start``, without a read; None unless the task has just been enqueued."""
        entry, self._new_entry = self._new_entry.encode(), ""
        is_short = deadline.timeout is not None and deadline.timeout < SHORT_WAIT_SECONDS
        if is_short or not (self._record.is_new and (parsed := parse_timed_name(entry))):
            return None
        revision, due, is_delayed = parsed
        is_recent = abs(store.internals.wall_clock() - due) < RECENT_SECONDS
        return (revision, entry) if is_recent and not is_delayed else None

    def _note(self, events: tuple[Event, ...]) -> bool:
        """Take a first start or a success from the watch. Return False to continue watching."""
        if events[-1].deleted:
            return True
        record = decode(events[-1].kv.value)
        has_started = record.status == "RUNNING" and self._record.is_new
        if has_started or record.status == "SUCCESSFUL":
            self._record = record
        return not has_started


class _ReadingWaits(asyncio.Semaphore):
    """Makes a store's waits take turns. Reads that pile up would time out, and start over."""

    def __init__(self) -> None:
        super().__init__(MAX_READING_WAITS)


async def read(execution: TaskExecution, id: str) -> tuple[Record | None, int]:
    """Return the current record of a task with its progress, and its revision."""
    records = execution.records
    while True:
        record, revision = await execution.inspect(id)
        if record is None or (record.status == "SUCCESSFUL" and not record.result_ttl):
            return None, 0
        if record.status != "RUNNING":
            return record, revision
        if found := await records.done(records.store.get(records.key(id, "progress"))):
            return replace(record, progress=json.loads(found)), revision
        if (await records.load(id))[1] == revision:  # or its end has just deleted the progress
            return record, revision
