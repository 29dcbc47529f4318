"""Runs tasks in a worker, and ends those that no worker will finish.

A task has a *record* with its state, and an *entry* in a queue. The queue *delivers* the entry to a
worker, which holds it during one *try* (or attempt). Each delivery has a higher fencing *token*,
and the record stores that of the latest try. A write of a record names the revision that was read,
and ends in a *conflict* if the record has changed since.

A *dead letter* is a failed entry that the queue keeps, so that it can be requeued. To *abandon* a
task is to fail it because no worker can finish it. An *orphan* is an unfinished task whose entry is
gone or is a dead letter; a periodic *sweep* fails those. To *close* a finished task is to report
its outcome and delete its auxiliary keys (``Records.close``).

A task's time limit covers only its function, so that the writes before and after it are never
interrupted. Unless the limit stops the task, an *overtime* follows, in which the try can still
succeed. ``Jobs`` releases the entry at least ``MARGIN_SECONDS`` after the overtime. The time until
that release counts from the delivery, so a slow start shortens the overtime.
"""

import asyncio
import contextlib
import hashlib
import logging
import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, ClassVar, NamedTuple

import msgspec
from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError, InvalidChangeError, OutcomeUnknownError
from clusterconsensus.jobs.orphaned_claims import JobReport, acknowledge
from clusterconsensus.jobs.process_job import ProcessJob
from clusterconsensus.jobs.running_job import HANG_SECONDS, RunningJob, current_job
from clusterconsensus.jobs.tasks.records import Records, Revisions
from clusterconsensus.jobs.tasks.store_calls import Work, drive
from clusterconsensus.jobs.tasks.unstarted import Start, take_back_soon
from clusterconsensus.jobs.time_limit import TimeLimit
from clusterconsensus.store.model.atomic_operations import Reject
from clusterconsensus.store.model.errors import LeaseLostError, QuotaExceededError
from clusterconsensus.store.model.layout import MAY_NOT_HAVE_STARTED, Failure
from clusterconsensus.store.model.tickets import Ticket
from clusterconsensus.store.recipes.queue import Entry, charged_tries, count_outage
from clusterconsensus.store.running.executor import await_job, overtime_after
from clusterconsensus.store.task_record import Record
from clusterconsensus.sync.log_relay import call_tracking_logs
from clusterconsensus.util.clock import steady_seconds

RETRY_SECONDS = 1.0

MARGIN_SECONDS = 1.0
"""The time for the writes at the start and the end of an attempt."""

LEAST_DEATHS = 3
"""The queue needs this many deaths to tell a task that causes them from its neighbours."""


finished_logger = logging.getLogger("clusterconsensus.jobs.finished")

_ENDINGS = {"SUCCESSFUL": "succeeded", "FAILED": "failed", "CANCELLED": "was cancelled"}


class Limits(msgspec.Struct):
    """The options that can differ between the tasks of a queue."""

    time_limit: float | None
    stop_at_limit: bool
    max_attempts: int
    backoff: float
    max_backoff: float

    @property
    def stops(self) -> bool:
        """Whether an attempt is ended at a time limit."""
        return self.stop_at_limit and self.time_limit is not None

    def overdue_after(self) -> float | None:
        """Return the seconds from an entry's delivery to its overtime, if it has one."""
        return None if self.stops or self.time_limit is None else self.time_limit + MARGIN_SECONDS


@dataclass
class TaskTry[TaskT]:
    """One try of a task. ``task`` is what ``Execution.resolve`` has returned."""

    record: Record
    revision: int
    task: TaskT
    entry: Entry[Ticket]
    delivered: float = 0.0
    """When this worker received the entry, in ``steady_seconds``."""
    limit: TimeLimit | None = None
    """Set when the function starts in a thread, if it has a time limit."""

    @property
    def held(self) -> bool:
        """Whether a coroutine in a thread may go on: it has its entry, and is within its limit."""
        return self.entry.held and (self.limit is None or self.limit.may_go_on())

    @property
    def owns_outcome(self) -> bool:
        """Whether the attempt has neither lost its entry, nor been failed by its expired limit."""
        return self.entry.held and not (self.limit and self.limit.has_expired)


class _Limit(NamedTuple):
    """The time limit of an attempt whose function is about to start."""

    seconds: float
    reason: str
    stops: bool


class Execution[TaskT](ABC):
    """The steps that change records. A subclass connects them to the functions of a framework."""

    logger: ClassVar[logging.Logger]
    abandoned_error: ClassVar[type[Exception]]
    limit_name: ClassVar[str]
    """The name of the time limit in error messages."""
    resets_tries: ClassVar[bool] = False
    """Whether only the record counts failures, so that the queue counts only lost workers."""
    reruns_records: ClassVar[bool] = False
    """Whether a failed task can run again without a dead letter, and so keeps its arguments."""

    def __init__(self, records: Records) -> None:
        self.records = records

    # -- what a subclass provides

    @abstractmethod
    def now(self) -> datetime:
        """Return the time for a record."""

    @abstractmethod
    def limits_of(self, ticket: Ticket) -> Limits:
        """Return the limits of a task."""

    @abstractmethod
    def tries_of(self, record: Record, charged: int) -> tuple[int, int]:
        """Return the number of this try, and the most tries that the task may have.

        ``charged`` is the number of tries that the queue has counted against the task's entry. The
        returned try number is 0 if the queue itself enforces the limit.
        """

    @abstractmethod
    def resolve(self, record: Record) -> TaskT:
        """Return the task of a record, or raise an exception if this process cannot run it."""

    @abstractmethod
    async def postpone(self, run: TaskTry[None], error: Exception) -> str:
        """Leave a task that ``resolve`` has refused to another worker, which may have newer code.

        Return an empty string if the task was postponed, or else the reason for abandoning it. An
        exception makes the queue deliver the entry again.
        """

    @abstractmethod
    def begin(self, run: TaskTry[TaskT]) -> tuple[Callable[[], Any], bool]:
        """Announce an attempt. Return its call, and whether the function is async."""

    @abstractmethod
    def succeeded(self, run: TaskTry[TaskT], value: object) -> Record:
        """Return the record after a return, or raise an exception if the value is invalid."""

    @abstractmethod
    def failed(self, record: Record, error: BaseException) -> Record:
        """Return a record that has ended with an error."""

    @abstractmethod
    def on_retry(self, run: TaskTry[TaskT], error: BaseException) -> None:
        """Announce that a failed attempt will be repeated."""

    @abstractmethod
    def on_end(self, record: Record, task: TaskT | None) -> None:
        """Announce an outcome that has been saved.

        For a failure, this runs while the exception is being handled, so a log can show its
        traceback. ``task`` is None if the record was not resolved to a task.
        """

    def for_retry(self, record: Record, error: BaseException, *, is_last: bool) -> Record | None:
        """Return the record after a failed attempt, or None if no attempt is left.

        ``is_last`` means that the queue allows the entry no further try.
        """
        retries = record.retries + 1
        if is_last or retries >= self.limits_of(record).max_attempts:
            return None
        failed = self.failed(record, error)
        return replace(failed, status="READY", finished_at=None, retries=retries)

    def started(self, record: Record, worker: str) -> Record:
        """Return a record that names the worker of a new attempt."""
        return replace(record, worker_ids=[*record.worker_ids, worker])

    def outcomes(self, run: TaskTry[TaskT], record: Record) -> list[Record]:
        """Return the outcome of an attempt, followed by smaller ones if the store refuses it."""
        return [record]

    # -- running

    async def perform(self, entry: Entry[Ticket], *, in_loop: bool = False) -> None:
        """Run the task of an entry. An exception means that the entry must be delivered again.

        With ``in_loop``, the task's function is awaited in the store's event loop. Otherwise it is
        called in this thread.
        """
        delivered = steady_seconds()
        starts: list[Start] = []
        try:
            run = await self._while_held(entry, lambda: self._start(entry, starts))
        except ConsensusError, asyncio.CancelledError:
            if not entry.held:
                with contextlib.suppress(ConsensusError):  # the store is closed
                    await take_back_soon(self.records, entry, starts)
            raise
        if run is None:
            return
        run.delivered = delivered
        call, is_async = call_tracking_logs(self.begin, run)
        limit = self._limit_of(run)
        running_job = current_job.get()
        if running_job is not None:
            # Report the backoff that ``begin`` has set, so that it also applies after a crash.
            if limit is not None:
                running_job.reason = limit.reason
            running_job.announce()
        has_returned = False
        try:
            if in_loop:
                value = await self._await(call, limit)
            else:
                value = self._call(run, call, limit, is_async=is_async)
            has_returned = True  # an invalid return value is no reason to repeat the work
            outcome = self.succeeded(run, value)
        except BaseException as error:
            is_cancellation = in_loop and not isinstance(error, Exception)
            if not run.owns_outcome or is_cancellation:
                raise  # the interruption may have caused the error
            try:
                will_retry = not has_returned and await self._retry(run, error)
                if not will_retry:
                    await self._finish(run, self.failed(run.record, error))
            except asyncio.CancelledError:
                text = "a try of task %s (%r) raised an exception, which may not have been saved"
                self.logger.error(text, run.record.id, run.record.path, exc_info=error)
                raise
            if will_retry and not self.resets_tries:
                raise  # the queue counts the try
        else:
            await self._finish(run, outcome)

    def _limit_of(self, run: TaskTry[TaskT]) -> _Limit | None:
        """Return the time limit of an attempt, if it has one."""
        limits = self.limits_of(run.record)
        seconds = limits.time_limit
        if seconds is None:
            return None
        reason = f"the task exceeded its {self.limit_name} of {seconds:g} s"
        return _Limit(seconds, reason, limits.stops)

    def _call(
        self,
        run: TaskTry[TaskT],
        call: Callable[[], object],
        limit: _Limit | None,
        *,
        is_async: bool,
    ) -> object:
        """Call a task's function in this thread, within its time limit."""
        if limit is None:
            return call()

        def log_overdue(error: Exception) -> None:
            if not is_async:  # a coroutine is cancelled, and then logged as a failure
                text = "task %s (%r) is overdue, and keeps running: %s"
                self.logger.error(text, run.record.id, run.record.path, error, exc_info=error)

        run.limit = TimeLimit(
            limit.seconds,
            limit.reason,
            stops=limit.stops,
            is_async=is_async,
            on_expiry=partial(self.expire, run),
            overtime=0.0 if limit.stops else _overtime(limit, run.delivered),
            on_overdue=log_overdue,
        )
        return run.limit.call(call)

    async def _await(self, call: Callable[[], Any], limit: _Limit | None) -> object:
        """Await a task's function in the store's event loop, within its time limit."""
        value = None

        async def job(_: object) -> None:
            nonlocal value
            value = await call()

        if limit is None:
            await await_job(job, None)
        else:
            await _await_within(limit, job)
        return value

    def expire(self, run: TaskTry[TaskT], error: Exception) -> None:
        """Save the failure of an attempt whose limit has expired. Runs in a helper thread."""
        self.logger.warning("task %s (%r): %s", run.record.id, run.record.path, error)
        try:
            if not drive(self._retry(run, error)):
                drive(self._finish(run, self.failed(run.record, error)))
        except ConsensusError as failure:
            self.logger.warning("the timeout of task %s was not saved: %s", run.record.id, failure)

    async def _start(self, entry: Entry[Ticket], starts: list[Start]) -> TaskTry[TaskT] | None:
        """Mark the task of an entry as running; return None if this delivery must not run it.

        The task does not run if its record has expired, the delivery is obsolete, or a caller has
        cancelled it. It is postponed or abandoned if this worker cannot resolve it, and abandoned
        if a worker died in its last try.

        Each pass of the loop decides from one version of the record. After a conflict, the next
        pass reads the record again. That also follows ``_abandon``, whose write can conflict with
        the late outcome of an earlier try. ``starts`` receives the latest write of the start.
        """
        records = self.records
        id = entry.value.id
        # The first pass can use a quick local read: if that is stale, its write conflicts.
        local_copy = await records.load_if_new(id)
        while True:
            record, revision = local_copy or await records.load(id)
            local_copy = None
            if record is None:
                self.logger.warning("task %r is skipped, because its result has expired", id)
                return None
            if await self._is_obsolete(entry, record):
                return None
            if record.is_cancelled and not record.finished_at:
                if await self._end(self.cancelled(record), revision, entry):
                    return None
                continue
            tries, max_tries = self.tries_of(record, charged_tries(entry))
            # A single try counts, even if an outage or another task ends it.
            if max_tries == 1:
                tries, _ = self.tries_of(record, entry.tries)
                count_outage(entry)
            # An abandoned task runs again when its entry is delivered. Abandoning it with a higher
            # token makes this delivery obsolete, so that the next pass returns None.
            record_to_abandon = replace(record, token=entry.token + 1)
            try:
                task = self.resolve(record)
            except Exception as error:
                unresolved = TaskTry(record, revision, task=None, entry=entry)
                reason = await self.postpone(unresolved, error)
                was_postponed = not reason
                if was_postponed:
                    return None
                await self._abandon(record_to_abandon, revision, reason, entry)
                continue
            _require_held(entry)
            if record.token == entry.token:
                # This delivery has already saved the start, in a write whose response was lost.
                return TaskTry(record, revision, task, entry)
            if _has_lost_last_try(record, tries, max_tries):
                reason = f"its worker was lost in try {tries - 1}"
                reason += MAY_NOT_HAVE_STARTED if max_tries == 1 else ""
                await self._abandon(record_to_abandon, revision, reason, entry)
                continue
            running = self._running_record(record, entry.token)
            starts[:] = [Start(record, revision, running)]
            new_revision = await records.start(running, revision, entry.id, is_first=record.is_new)
            if new_revision:
                # If the entry was lost during a slow response, the task counted as waiting, and a
                # caller may have cancelled it.
                _require_held(entry)
                return TaskTry(running, new_revision, task, entry)

    async def _is_obsolete(self, entry: Entry[Ticket], record: Record) -> bool:
        """Return whether a task has ended, or belongs to a later delivery or to another entry."""
        has_ended = record.finished_at is not None and not record.is_abandoned
        if has_ended or record.token > entry.token:
            return True
        if not record.errors:  # only a failed task can have been rerun with another entry
            return False
        entry_id = await self.records.entry_id(record.queue_name, record.id)
        return entry_id not in ("", entry.id)

    def _running_record(self, record: Record, token: int) -> Record:
        """Return the record of an attempt that this process starts now."""
        now = self.now()
        worker = f"{socket.gethostname()[:50]}:{os.getpid()}"
        return replace(
            self.started(record.reopened(), worker),
            status="RUNNING",
            started_at=record.started_at or now,
            last_attempted_at=now,
            token=token,
        )

    async def _retry(self, run: TaskTry[TaskT], error: BaseException) -> bool:
        """Save a failed attempt for a retry; return False if the caller must end the task instead.

        The result is also True if this attempt no longer owns the record, which then stays as it
        is.
        """

        async def save() -> bool:
            # A request to cancel conflicts with the write, and can then rule out the retry.
            while ready := self.for_retry(run.record, error, is_last=run.entry.is_last_try):
                is_saved = await self._save_retry(ready, run.revision, run.entry.id)
                if is_saved or not await self._reload(run):
                    return True
            return False

        will_retry = await self._while_held(run.entry, save)
        if will_retry:
            call_tracking_logs(self.on_retry, run, error)
        return will_retry

    async def _save_retry(self, ready: Record, revision: int, entry_id: str) -> int | None:
        """Save a task as waiting for its next try. Return the revision, or None on a conflict."""
        return await self.records.start(ready, revision, entry_id, resets_tries=self.resets_tries)

    async def _reload(self, run: TaskTry[TaskT]) -> bool:
        """Adopt a changed record if the attempt still owns it, and return whether that happened.

        The only such change is a request to cancel the task.
        """
        stored, revision = await self.records.load(run.record.id)
        if stored is None or revision == run.revision:
            return False
        if stored.status != "RUNNING" or stored.token != run.record.token:
            return False
        run.record = stored
        run.revision = revision
        return True

    async def _finish(self, run: TaskTry[TaskT], outcome: Record) -> None:
        """Save and log the outcome of an attempt, also after an outage."""
        forms = self.outcomes(run, outcome)
        seconds = steady_seconds() - run.delivered
        saved = await self._while_held(
            run.entry,
            partial(self._save_outcome, run, forms),
            note="; it finished, but was not acknowledged yet",
        )
        if saved is None:
            self.logger.warning("the outcome of task %s is dropped: its entry was lost", outcome.id)
        else:
            call_tracking_logs(_log_end, saved, seconds)

    async def _save_outcome(self, run: TaskTry[TaskT], forms: list[Record]) -> Record | None:
        """Save an outcome and return it, or None if this attempt no longer owns the record.

        ``forms`` holds versions of the outcome, from the complete one to the smallest. Those that
        the store refuses are removed from the list, so that a repeated call skips them.
        """
        while True:
            outcome = forms[0]
            try:
                if await self._end(outcome, run.revision, run.entry, run.task):
                    return outcome
            except QuotaExceededError, InvalidChangeError:
                if len(forms) == 1:
                    raise
                del forms[0]
                continue
            stored, _ = await self.records.load(outcome.id)
            if stored is not None and _outcome_identity(stored) == _outcome_identity(outcome):
                # The conflict was with this attempt's own write, whose response was lost.
                await self._close(stored)
                call_tracking_logs(self.on_end, outcome, run.task)
                return outcome
            if not await self._reload(run):
                return None

    async def _end(
        self, record: Record, revision: int, entry: Entry[Ticket] | None, task: TaskT | None = None
    ) -> bool:
        """Save and announce an outcome; return False after a conflict.

        If the caller holds the task's ``entry``, the same change removes that where possible.
        """
        if entry is not None and await self.records.acknowledge(record, revision, entry):
            if record.needs_report:
                await self._close(record)
        elif await self.records.finish(record, revision):  # it has no entry to acknowledge
            await self._close(record)
        else:
            return False
        call_tracking_logs(self.on_end, record, task)
        return True

    async def _close(self, record: Record) -> None:
        """Close a finished task. If the store fails, leave that to a later sweep."""
        with contextlib.suppress(ConsensusError):
            await self.records.close(record.queue_name, record.id)

    async def _while_held[ValueT](
        self, entry: Entry[Ticket], step: Callable[[], Work[ValueT]], note: str = ""
    ) -> ValueT:
        """Repeat a step while the store is unavailable or full, as long as the entry is held.

        The first failure logs a warning, which includes ``note``.
        """
        has_logged = False
        while True:
            try:
                return await step()
            except ConsensusError as error:
                is_temporary = error.retryable or isinstance(
                    error, (OutcomeUnknownError, QuotaExceededError)
                )
                if not (is_temporary and entry.held):
                    raise
                if not has_logged:
                    text = "task %r is waiting for the store%s: %s"
                    self.logger.warning(text, entry.value.id, note, error)
                has_logged = True
            await self.records.pause(RETRY_SECONDS)

    # -- for tasks that are not running in this process

    def fail_blocked(self, claim: JobReport, error: Exception) -> bool:
        """Save the failure of an attempt that has blocked or crashed its process.

        That process has ended, and ``claim`` describes the entry that it held. If the attempt was
        the task's last, remove the entry, close the task and return True.
        """
        record, revision = drive(self.records.load(claim.id))
        if record is not None and (record.status, record.token) == ("RUNNING", claim.token):
            drive(self._save_loss(record, revision, claim, error))
            record, _ = drive(self.records.load(claim.id))
            if record and record.finished_at and record.last_attempted_at:
                _log_end(record, (record.finished_at - record.last_attempted_at).total_seconds())
        if record is None or record.token != claim.token or not record.finished_at:
            return False
        drive(self.records.in_loop(lambda store: acknowledge(store, claim)))
        drive(self._close(record))
        return True

    async def _save_loss(
        self, record: Record, revision: int, claim: JobReport, error: Exception
    ) -> None:
        """Retry, cancel or fail a running task whose process has crashed or was killed."""
        is_last = isinstance(claim.failure, Reject)  # the queue allows no further try
        if isinstance(error, ChildProcessError) and not self.resets_tries:
            # The queue counts this crash, so the record changes only after the last try.
            tries, max_tries = self.tries_of(record, claim.tries)
            if is_last or tries >= max_tries:
                # After ``_abandon``, another delivery of the entry would run the task again.
                lost = self.abandoned_error(f"{error} in its last try")
                await self._fail(record, revision, lost, entry=None)
            return
        ready = self.for_retry(record, error, is_last=is_last)
        if ready is not None:
            entry_id = await self.records.entry_id(record.queue_name, record.id)
            await self._save_retry(ready, revision, entry_id)
        elif record.is_cancelled:
            await self._end(self.cancelled(record), revision, entry=None)
        else:
            await self._fail(record, revision, error, entry=None)

    async def inspect(self, id: str) -> tuple[Record | None, int]:
        """Return a record and its revision, corrected by what has happened to its entry.

        An entry can change without a write of the record, for example when its worker dies or its
        queue is cleared. If the task turns out to be an orphan, this also saves its failure. The
        result for a missing record is ``(None, 0)``.
        """
        records = self.records
        while True:
            record, revision = await records.load(id)
            if record is None or (record.finished_at and not record.is_abandoned):
                return record, revision
            queue = records.queue(record.queue_name)
            entry_id = record.dead_letter or await records.entry_id(record.queue_name, id)
            entry_status = await records.done(queue.status(entry_id))
            if record.finished_at:
                # In old data, a task may be requeued although its record was not reopened.
                if record.dead_letter and entry_status in ("waiting", "taken"):
                    record = replace(record.reopened(), dead_letter=entry_id)
                return record, revision
            if entry_status == "taken":
                return record, revision
            if entry_status == "waiting":  # also if its worker was lost
                return replace(record, status="READY"), revision
            # The entry is gone or is a dead letter. That makes the task an orphan, unless a worker
            # has finished it since the record was read.
            _, latest_revision = await records.load(id)
            if latest_revision == revision:
                await self._fail_orphan(record, revision, entry_id, is_removed=entry_status is None)

    async def _fail_orphan(
        self, record: Record, revision: int, entry_id: str, *, is_removed: bool
    ) -> None:
        """Fail an unfinished task whose entry was removed, or is a dead letter."""
        queue = self.records.queue(record.queue_name)
        # A prefix of the id sorts just before it, so the listing starts at this entry.
        just_before = entry_id[:-1]
        reason = "its entry was cancelled, cleared or discarded"
        for dead in await self.records.done(queue.dead_letters(after=just_before, limit=1)):
            if dead.id == entry_id:
                error = Failure(dead.tries, dead.error).description
                reason = f"its entry is a dead letter after {dead.tries} tries: {error}"
        record = replace(record, dead_letter=entry_id)
        if is_removed and entry_id and not self.reruns_records:  # it can never run again
            record = replace(record, args=[], kwargs={}, unset=[])
            await self._fail(record, revision, self.abandoned_error(reason), entry=None)
        else:
            await self._abandon(record, revision, reason, entry=None)

    async def holder_of(self, new: Record) -> tuple[Record | None, str, Revisions]:
        """Find the unfinished task that has the same queue and unique key as a new task.

        If there is one, return ``(its record, its unique key, {})``. Otherwise return ``(None, a
        free unique key, revisions)``. The new task may take that key only while the keys in
        ``revisions`` are unchanged.

        Two keys are checked. The first is shared by all queues, and is preferred because old
        data has no other. The second is specific to the queue, for when a task of another queue
        holds the first.
        """
        records = self.records
        free_keys = []
        revisions: dict[bytes, int] = {}
        queue_hash = hashlib.sha256(new.queue_name.encode()).hexdigest()[:32]
        for unique in (new.unique, f"{new.unique}-{queue_hash}"):
            key = records.key(unique, "unique")
            record = None
            found = await records.done(records.store.entry(key))
            if found:
                id = found.value.decode(errors="replace")
                record, revision = await self.inspect(id)
                revisions[records.key(id)] = revision
            revisions[key] = found.mod_revision if found else 0
            if record is None or record.finished_at:
                free_keys.append(unique)
            elif record.queue_name == new.queue_name:
                return record, unique, {}
        return None, free_keys[0], revisions

    def cancelled(self, record: Record) -> Record:
        """Return a record that has ended without an outcome."""
        return replace(
            record,
            status="CANCELLED",
            finished_at=self.now(),
            return_value=None,
            refusal="",
            args=[],
            kwargs={},
            unset=[],
            errors=[],
            dead_letter="",
        )

    async def _abandon(
        self, record: Record, revision: int, reason: str, entry: Entry[Ticket] | None
    ) -> None:
        """Fail a task that no worker has finished. Requeuing its entry runs it again."""
        error = self.abandoned_error(reason)
        await self._fail(replace(record, is_abandoned=True), revision, error, entry)

    async def _fail(
        self, record: Record, revision: int, error: Exception, entry: Entry[Ticket] | None
    ) -> None:
        """Save, announce and log a failure outside an attempt, unless the record has changed."""
        task = None
        with contextlib.suppress(Exception):  # a failing import may be the reason
            task = self.resolve(record)
        try:
            raise error  # ``on_end`` expects it to be the exception that is being handled
        except Exception:
            if await self._end(self.failed(record, error), revision, entry, task):
                call_tracking_logs(self._log_failure, record, error)

    def _log_failure(self, record: Record, error: Exception) -> None:
        self.logger.error("task %s (%r) has failed: %r", record.id, record.path, str(error))

    async def close_orphans(self) -> None:
        """Fail and close all orphans, so that they expire even if no caller reads them."""
        for name in await self.records.busy_queues():
            for id in await self.records.orphans(name):
                with contextlib.suppress(QuotaExceededError):  # a later sweep may find room
                    await self.inspect(id)  # saves the failure
                    await self.records.close(name, id)


def _overtime(limit: _Limit, delivered: float) -> float:
    """Return the overtime of an attempt that starts now. It ends before the entry is released."""
    seconds = overtime_after(limit.seconds) - (steady_seconds() - delivered)
    running_job = current_job.get()
    if running_job is not None and isinstance(RunningJob.observer, ProcessJob):
        seconds += running_job.loop.grace  # the process is killed before the overtime ends
    return max(0.0, seconds)


async def _await_within(limit: _Limit, job: Callable[[None], Work[None]]) -> None:
    """Run an async job, cancel it at its limit, and report a hang if it ignores that.

    A limit that stops the task is also registered with the ``RunningJob``, through which the worker
    supervises it. The job hangs if it still runs ``HANG_SECONDS`` after such a limit.
    """
    timeout = asyncio.timeout(limit.seconds)
    running_job = current_job.get() if limit.stops else None
    if running_job is not None:
        running_job.limit(steady_seconds() + limit.seconds, limit.reason)
        report = partial(running_job.report_hang, TimeoutError(limit.reason))
        hang_timer = asyncio.get_running_loop().call_later(limit.seconds + HANG_SECONDS, report)
    try:
        async with timeout:
            await await_job(job, None)
    except TimeoutError as error:
        if timeout.expired():
            raise TimeoutError(limit.reason) from error.__context__
        raise
    finally:
        if running_job is not None:
            hang_timer.cancel()
            running_job.loop.overdue = limit.reason if timeout.expired() else ""
            running_job.limit(None, limit.reason)
    if timeout.expired():  # the function has suppressed its cancellation
        raise TimeoutError(limit.reason)


def _has_lost_last_try(record: Record, tries: int, max_tries: int) -> bool:
    """Return whether a task's worker has died in the last try that the task may have.

    ``tries`` includes the try that is about to start. A try that failed normally has set the status
    to READY, so another status means that its worker died. Where tasks share a process, another
    task may have caused that, so a task that may be repeated gets at least ``LEAST_DEATHS`` tries.
    """
    has_own_process = isinstance(RunningJob.observer, ProcessJob)
    if max_tries != 1 and not has_own_process:
        max_tries = max(max_tries, LEAST_DEATHS)
    return record.status != "READY" and tries > max_tries


def _log_end(record: Record, seconds: float) -> None:
    text = "task %s (%r) %s in %.3f s"
    finished_logger.info(text, record.id, record.path, _ENDINGS[record.status], seconds)


def _require_held(entry: Entry[Ticket]) -> None:
    if not entry.held:
        raise LeaseLostError(f"the entry of task {entry.value.id} was lost before the task started")


def _outcome_identity(record: Record) -> object:
    """Return the fields that identify an outcome, and that closing its record does not change."""
    return record.token, record.status, record.errors
