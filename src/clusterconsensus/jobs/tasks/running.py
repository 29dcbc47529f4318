"""A function's view of its task, and the exceptions with which it ends a try."""

import asyncio
import contextlib
import json
from contextvars import ContextVar
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.jobs.tasks.conversion import LossyConversion
from clusterconsensus.jobs.tasks.execution import TaskTry
from clusterconsensus.jobs.tasks.records import Records
from clusterconsensus.store.caller.arguments import Duration, time_until
from clusterconsensus.store.caller.waiting import next_change, read_at_least
from clusterconsensus.store.model.operations import Put, Range
from clusterconsensus.store.recipes.queue import accompany
from clusterconsensus.store.task_record import decode
from clusterconsensus.sync.wrapper import wrapped

MAX_PROGRESS_BYTES = 4096

PROGRESS_SECONDS = 0.25
"""The least time between two writes of a task's progress."""

WATCH_SECONDS = 0.05
"""A try watches for a request to cancel only after this time, so a short one costs no watch."""

_PROGRESS = LossyConversion("the progress of a task", Any)


class RetryLater(Exception):  # noqa: N818 - it is a request, not an error
    """Raised by a task to run again after ``seconds``. That uses no try."""

    def __init__(self, seconds: Duration) -> None:
        self.seconds = time_until("seconds", seconds)
        super().__init__(self.seconds)


class PermanentError(Exception):
    """Raised by a task to fail without a further try."""


class RunningTask:
    """The current try of a task, as ``current_task`` returns it. Using it never blocks."""

    def __init__(self, run: TaskTry[Any] | None = None, records: Records | None = None) -> None:
        self.id = run.record.id if run else ""
        """The id of the task's result; empty in a direct call."""
        self.tries = run.record.retries + 1 if run else 1
        """The number of this try: one more than the tries that have failed."""
        self.internals = ProgressWriter(run, records)

    @property
    def is_cancelled(self) -> bool:
        """Whether a caller has asked to cancel the task. After True, the task ends as cancelled."""
        self.internals.has_seen_cancellation |= self.internals.is_cancel_requested
        return self.internals.has_seen_cancellation

    def report(self, progress: object) -> None:
        """Set the ``progress`` of the task's result. It is written in the background.

        Raises:
            TypeError, ValueError: the value is not JSON, or exceeds 4 KiB.
        """
        self.internals.report(_PROGRESS.dump(progress, MAX_PROGRESS_BYTES))


class ProgressWriter:
    """Watches the record of a try and writes its progress, in the event loop of the store.

    Both run in the background through ``accompany``, which starts a coroutine after a delay, and
    ends it when the worker no longer holds the task's queue entry. If the program calls a task's
    function directly, ``run`` and ``records`` are None, and nothing is watched or written.
    """

    def __init__(self, run: TaskTry[Any] | None, records: Records | None) -> None:
        self.progress: object = None
        """The latest value that the function has reported, which may not be saved yet."""
        self.is_cancel_requested = False
        """Whether the watch has found a caller's request to cancel in the record."""
        self.has_seen_cancellation = False
        """Whether the function has read ``is_cancelled`` as True."""
        self._entry = run.entry if run else None
        self._has_started_writer = False
        if run and records:  # a direct call has neither
            self._records = Records(wrapped(records.store), records.name, ttl=None)
            self._record = run.record
            self._revision = run.revision
            """The record's last known revision. Progress is saved only while that is current."""
            accompany(run.entry, WATCH_SECONDS, self._watch)

    def report(self, progress: object) -> None:
        """Replace the progress; the first call starts the writer. Callable from any thread."""
        self.progress = progress
        if self._entry and not self._has_started_writer:
            self._has_started_writer = True
            accompany(self._entry, 0, self._write)

    async def _write(self) -> None:
        """Save the progress whenever it has changed, at most once in ``PROGRESS_SECONDS``."""
        id = self._record.id
        written = None
        while True:  # until the claim ends
            latest = self.progress
            if latest != written:
                put = Put(self._records.key(id, "progress"), json.dumps(latest).encode())
                with contextlib.suppress(ConsensusError):  # the store is unavailable or full
                    if await self._records.write(id, self._revision, put):
                        written = latest
            await asyncio.sleep(PROGRESS_SECONDS)

    async def _watch(self) -> None:
        """Follow the record until a caller asks to cancel the task, or this try has ended."""
        store = self._records.store
        key = self._records.key(self._record.id)
        revision = self._revision
        with contextlib.suppress(ConsensusError):  # the store is closing
            while not self.is_cancel_requested:
                changed = await next_change(store, key, b"", revision)
                [found] = await read_at_least(store, [Range(key)], changed)
                if not found.kvs:
                    return
                record = decode(found.kvs[0].value)
                if record.status != "RUNNING" or record.token != self._record.token:
                    return
                revision = found.revision
                self._revision = found.kvs[0].mod_revision
                self.is_cancel_requested = record.is_cancelled


running_task = ContextVar[RunningTask]("clusterconsensus.task")


def current_task() -> RunningTask:
    """Return the task that the calling function runs as.

    Outside a task, as in a direct call, the result has an empty id and discards its progress.
    """
    return running_task.get(None) or RunningTask()
