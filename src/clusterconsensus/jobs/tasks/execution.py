"""Runs tasks in a worker, and ends those that no worker will finish.

A task's time limit covers only its function, so that the writes before and after it are never
interrupted. Unless the limit stops the task, ``Jobs`` releases the entry ``MARGIN_SECONDS`` after
it. That counts from the delivery, so a slow start shortens such an attempt, by at most half.
"""

from __future__ import annotations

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
from typing import Any, ClassVar, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError, InvalidChangeError, OutcomeUnknownError
from clusterconsensus.jobs.orphaned_claims import JobReport, acknowledge
from clusterconsensus.jobs.process_job import ProcessJob
from clusterconsensus.jobs.running_job import STAY_SECONDS, RunningJob, current_job
from clusterconsensus.jobs.tasks.records import Records, Revisions
from clusterconsensus.jobs.tasks.store_calls import Work, drive
from clusterconsensus.jobs.time_limit import TimeLimit
from clusterconsensus.store.model.atomic_operations import Reject
from clusterconsensus.store.model.errors import LeaseLostError, QuotaExceededError
from clusterconsensus.store.model.tickets import Ticket
from clusterconsensus.store.recipes.queue import Entry, charged_tries, count_outage
from clusterconsensus.store.running.executor import await_job
from clusterconsensus.store.task_record import Record
from clusterconsensus.util.clock import steady_seconds

RETRY_SECONDS = 1.0

MARGIN_SECONDS = 1.0
"""The time for the writes at the start and the end of an attempt."""

LEAST_DEATHS = 3
"""The queue needs this many deaths to tell a task that causes them from its neighbours."""

ValueT = TypeVar("ValueT")
TaskT = TypeVar("TaskT")
"""A framework's object for a task that this process can run."""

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

    def release_after(self) -> float | None:
        """Return the seconds after which an entry is released although its task still runs."""
        return None if self.stops or self.time_limit is None else self.time_limit + MARGIN_SECONDS


@dataclass
class TaskTry(Generic[TaskT]):
    """One try of a task. ``task`` is what ``Execution.resolve`` has returned."""

    record: Record
    revision: int
    task: TaskT
    entry: Entry[Ticket]
    delivered: float = 0.0
    limit: TimeLimit | None = None

    @property
    def held(self) -> bool:
        """Whether the attempt has neither lost its entry nor exceeded its limit."""
        return self.entry.held and not (self.limit and self.limit.has_expired)


class Execution(ABC, Generic[TaskT]):
    """The steps that change records. A subclass connects them to the functions of a framework."""

    logger: ClassVar[logging.Logger]
    abandoned_error: ClassVar[type[Exception]]
    limit_name: ClassVar[str]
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
        """Return a task's tries and their limit, given its entry's; 0 if the queue limits them."""

    @abstractmethod
    def resolve(self, record: Record) -> TaskT:
        """Return the task of a record, or raise an exception if this process cannot run it."""

    @abstractmethod
    async def postpone(self, run: TaskTry[None], error: Exception) -> str:
        """Leave a task to a newer worker, or else return the reason for abandoning it."""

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
        """Announce a saved outcome while its exception is handled. ``task`` can be None."""

    def for_retry(self, record: Record, error: BaseException, is_last: bool) -> Record | None:
        """Return the record after a failed attempt, or None if no attempt is left."""
        if is_last or (retries := record.retries + 1) >= self.limits_of(record).max_attempts:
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
        """Run the task of an entry. An exception means that the entry must be delivered again."""
        delivered, has_returned = steady_seconds(), False
        if (run := await self._patiently(entry, lambda: self._start(entry))) is None:
            return
        run.delivered = delivered
        call, is_async = self.begin(run)
        if (attempt := current_job.get()) is not None:
            attempt.announce()  # the task's own backoff also follows a crash
        try:
            value = await self._await(run, call) if in_loop else self._call(run, call, is_async)
            has_returned = True  # an invalid return value is no reason to repeat the work
            outcome = self.succeeded(run, value)
        except BaseException as error:
            if not run.held or (in_loop and not isinstance(error, Exception)):
                raise  # the interruption may have caused the error
            if has_returned or not await self._retry(run, error):
                await self._finish(run, self.failed(run.record, error))
            elif not self.resets_tries:
                raise
        else:
            await self._finish(run, outcome)

    def _remaining_limit(self, run: TaskTry[TaskT]) -> tuple[float | None, str, bool]:
        """Return the seconds that an attempt has from now, its error, and whether it is stopped."""
        limits = self.limits_of(run.record)
        if (seconds := limits.time_limit) is None:
            return None, "", False
        reason = f"the task exceeded its {self.limit_name} of {seconds:g} s"
        if not limits.stops:
            lateness = steady_seconds() - run.delivered - MARGIN_SECONDS / 2
            seconds -= min(max(0.0, lateness), seconds / 2)
        return seconds, reason, limits.stops

    def _call(self, run: TaskTry[TaskT], call: Callable[[], Any], is_async: bool) -> object:
        seconds, reason, stops = self._remaining_limit(run)
        if seconds is None:
            return call()
        run.limit = TimeLimit(
            seconds, reason, stops=stops, is_async=is_async, on_expiry=partial(self.expire, run)
        )
        return run.limit.call(call)

    async def _await(self, run: TaskTry[TaskT], call: Callable[[], Any]) -> object:
        """Like ``_call``, for an async function in the event loop of the store."""

        async def job(_: object) -> None:
            values.append(await call())

        (seconds, reason, stops), values = self._remaining_limit(run), list[object]()
        attempt, limit = current_job.get() if stops else None, asyncio.timeout(seconds)
        if attempt is not None and seconds is not None:
            attempt.limit(steady_seconds() + seconds, reason)
            report = partial(attempt.report_hang, TimeoutError(reason))
            timer = asyncio.get_running_loop().call_later(seconds + STAY_SECONDS, report)
        try:
            async with limit:
                await await_job(job, None)
        except TimeoutError as error:
            if limit.expired():
                raise TimeoutError(reason) from error.__context__
            raise
        finally:
            if attempt is not None:
                timer.cancel()
                attempt.loop.overdue = reason if limit.expired() else ""
                attempt.limit(None, reason)
        if limit.expired():  # the function has suppressed its cancellation
            raise TimeoutError(reason)
        return values[0]

    def expire(self, run: TaskTry[TaskT], error: Exception) -> None:
        """Save the failure of an attempt that has reached its limit. Runs in a helper thread."""
        self.logger.warning("task %s (%r): %s", run.record.id, run.record.path, error)
        try:
            if not drive(self._retry(run, error)):
                drive(self._finish(run, self.failed(run.record, error)))
        except ConsensusError as failure:
            self.logger.warning("the timeout of task %s was not saved: %s", run.record.id, failure)

    async def _start(self, entry: Entry[Ticket]) -> TaskTry[TaskT] | None:
        records, id = self.records, entry.value.id
        local = await records.load_if_new(id)  # if it is stale, each write below is refused
        while True:
            record, revision = local or await records.load(id)
            local = None
            if record is None:
                self.logger.warning("task %r is skipped, because its result has expired", id)
                return None
            if record.token > entry.token or (record.finished_at and not record.is_abandoned):
                return None
            entry_id = await records.entry_id(record.queue_name, id) if record.errors else ""
            if entry_id not in ("", entry.id):
                return None  # the task was rerun, with another entry
            if record.is_cancelled and not record.finished_at:
                if await self._end(self.cancelled(record), revision, entry):
                    return None
                continue
            tries, most = self.tries_of(record, charged_tries(entry))
            if most == 1:
                count_outage(entry)
            fenced = replace(record, token=entry.token + 1)  # the next iteration skips it
            try:
                task = self.resolve(record)
            except Exception as error:
                missed = TaskTry(record, revision, None, entry)
                if not (reason := await self.postpone(missed, error)):
                    return None
                await self._abandon(fenced, revision, reason, entry)
                continue
            _check_held(entry)
            if record.token == entry.token:  # a request that timed out has started it
                return TaskTry(record, revision, task, entry)
            is_exact = most == 1 or isinstance(RunningJob.observer, ProcessJob)
            if record.status != "READY" and tries > (most if is_exact else max(most, LEAST_DEATHS)):
                reason = f"its worker was lost in try {tries - 1}"
                await self._abandon(fenced, revision, reason, entry)
                continue
            now, worker = self.now(), f"{socket.gethostname()[:50]}:{os.getpid()}"
            attempt = replace(
                self.started(record.reopened(), worker),
                status="RUNNING",
                started_at=record.started_at or now,
                last_attempted_at=now,
                token=entry.token,
            )
            if saved := await records.start(attempt, revision, entry.id, is_first=record.is_new):
                _check_held(entry)  # or it may have been cancelled during a slow response
                return TaskTry(attempt, saved, task, entry)

    async def _retry(self, run: TaskTry[TaskT], error: BaseException) -> bool:
        """Save a failed attempt and return True, unless it was the last one."""

        async def save() -> bool:
            while ready := self.for_retry(run.record, error, run.entry.is_last_try):
                is_saved = await self._save_retry(ready, run.revision, run.entry.id)
                if is_saved or not await self._reload(run):
                    return True
            return False

        if will_retry := await self._patiently(run.entry, save):
            self.on_retry(run, error)
        return will_retry

    async def _save_retry(self, ready: Record, revision: int, entry_id: str) -> int | None:
        return await self.records.start(ready, revision, entry_id, resets_tries=self.resets_tries)

    async def _reload(self, run: TaskTry[TaskT]) -> bool:
        """Return whether an attempt's record has changed only by a request to cancel it."""
        stored, revision = await self.records.load(run.record.id)
        is_same = stored and (stored.status, stored.token) == ("RUNNING", run.record.token)
        if stored is None or not is_same or revision == run.revision:
            return False
        run.record, run.revision = stored, revision
        return True

    async def _finish(self, run: TaskTry[TaskT], outcome: Record) -> None:
        async def save() -> bool:
            while True:
                try:
                    if await self._end(forms[0], run.revision, run.entry, run.task):
                        return True
                except (QuotaExceededError, InvalidChangeError):
                    if len(forms) == 1:
                        raise
                    del forms[0]
                    continue
                stored, _ = await self.records.load(outcome.id)
                if stored is not None and _outcome(stored) == _outcome(forms[0]):
                    await self._close(stored)  # a request that timed out has saved it
                    self.on_end(forms[0], run.task)
                    return True
                if not await self._reload(run):
                    return False

        forms, note = self.outcomes(run, outcome), "; it finished, but was not acknowledged yet"
        seconds = steady_seconds() - run.delivered
        if await self._patiently(run.entry, save, note):
            _log_end(forms[0], seconds)
        else:
            self.logger.warning("the outcome of task %s is dropped: its entry was lost", outcome.id)

    async def _end(
        self, record: Record, revision: int, entry: Entry[Ticket] | None, task: TaskT | None = None
    ) -> bool:
        """Save and announce an outcome, unless the record has changed."""
        if entry is not None and await self.records.acknowledge(record, revision, entry):
            if record.needs_report:
                await self._close(record)
        elif await self.records.finish(record, revision):  # with older members, or no entry
            await self._close(record)
        else:
            return False
        self.on_end(record, task)
        return True

    async def _close(self, record: Record) -> None:
        with contextlib.suppress(ConsensusError):  # a sweep repeats it
            await self.records.close(record.queue_name, record.id)

    async def _patiently(
        self, entry: Entry[Ticket], step: Callable[[], Work[ValueT]], note: str = ""
    ) -> ValueT:
        """Repeat a step while the store is unavailable or full, as long as the entry is held."""
        has_logged = False
        while True:
            try:
                return await step()
            except ConsensusError as error:
                may_pass = error.retryable or isinstance(
                    error, (OutcomeUnknownError, QuotaExceededError)
                )
                if not (may_pass and entry.held):
                    raise
                if not has_logged:
                    text = "task %r is waiting for the store%s: %s"
                    self.logger.warning(text, entry.value.id, note, error)
                has_logged = True
            await self.records.pause(RETRY_SECONDS)

    # -- for tasks that are not running in this process

    def fail_blocked(self, claim: JobReport, error: Exception) -> bool:
        """Save the failure of an attempt that has blocked or crashed its process.

        If the task has ended, remove its entry, close it and return True.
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
        is_last = isinstance(claim.failure, Reject)
        if isinstance(error, ChildProcessError) and not self.resets_tries:
            tries, most = self.tries_of(record, claim.tries)  # a crash uses a try, and no attempt
            if is_last or tries >= most:  # not ``_abandon``: its entry would run it again
                lost = self.abandoned_error(f"{error} in its last try")
                await self._fail(record, revision, lost, None)
        elif (ready := self.for_retry(record, error, is_last)) is not None:
            entry_id = await self.records.entry_id(record.queue_name, record.id)
            await self._save_retry(ready, revision, entry_id)
        elif record.is_cancelled:
            await self._end(self.cancelled(record), revision, None)
        else:
            await self._fail(record, revision, error, None)

    async def inspect(self, id: str) -> tuple[Record | None, int]:
        """Return a record and its revision, corrected by what has happened to its entry."""
        records = self.records
        while True:
            record, revision = await records.load(id)
            if record is None or (record.finished_at and not record.is_abandoned):
                return record, revision
            queue = records.queue(record.queue_name)
            entry_id = record.dead_letter or await records.entry_id(record.queue_name, id)
            status = await records.done(queue.status(entry_id))
            if record.finished_at:
                # A client of 0.9.0 requeues a task without reopening its record.
                if record.dead_letter and status in ("waiting", "taken"):
                    record = replace(record.reopened(), dead_letter=entry_id)
                return record, revision
            if status in ("waiting", "taken"):
                return record if status == "taken" else replace(record, status="READY"), revision
            if (await records.load(id))[1] != revision:
                continue  # it has just finished, so a reader must write nothing
            reason = "its entry was cancelled, cleared or discarded"
            for dead in await records.done(queue.dead_letters(after=entry_id[:-1], limit=1)):
                if dead.id == entry_id:
                    reason = f"its entry is a dead letter after {dead.tries} tries: {dead.error}"
            record = replace(record, dead_letter=entry_id)
            if status is None and entry_id and not self.reruns_records:  # it can never run again
                record = replace(record, args=[], kwargs={})
                await self._fail(record, revision, self.abandoned_error(reason), None)
            else:
                await self._abandon(record, revision, reason, None)

    async def holder_of(self, new: Record) -> tuple[Record | None, str, Revisions]:
        """Return the unfinished task in the queue of a new one that has the same unique key.

        If there is none, return the key that the new task must take, and the conditions for that.
        The first choice is the key that all queues share, because 0.9.0 knows only that one.
        """
        records, free, revisions = self.records, [], dict[bytes, int]()
        queue_hash = hashlib.sha256(new.queue_name.encode()).hexdigest()[:32]
        for unique in (new.unique, f"{new.unique}-{queue_hash}"):
            key, record = records.key(unique, "unique"), None
            if found := await records.done(records.store.entry(key)):
                id = found.value.decode(errors="replace")
                record, revisions[records.key(id)] = await self.inspect(id)
            revisions[key] = found.mod_revision if found else 0
            if record is None or record.finished_at:
                free.append(unique)
            elif record.queue_name == new.queue_name:
                return record, unique, {}
        return None, free[0], revisions

    def cancelled(self, record: Record) -> Record:
        """Return a record that has ended without an outcome."""
        ended = replace(record, status="CANCELLED", finished_at=self.now(), return_value=None)
        return replace(ended, args=[], kwargs={}, errors=[], dead_letter="")

    async def _abandon(
        self, record: Record, revision: int, reason: str, entry: Entry[Ticket] | None
    ) -> None:
        error = self.abandoned_error(reason)
        await self._fail(replace(record, is_abandoned=True), revision, error, entry)

    async def _fail(
        self, record: Record, revision: int, error: Exception, entry: Entry[Ticket] | None
    ) -> None:
        task = None
        with contextlib.suppress(Exception):  # a failing import may be the reason
            task = self.resolve(record)
        try:
            raise error
        except Exception:
            if await self._end(self.failed(record, error), revision, entry, task):
                self.logger.error("task %s (%r) has failed: %r", record.id, record.path, str(error))

    async def close_orphans(self) -> None:
        """End the tasks that have lost their entry, so that they expire even if nobody asks."""
        for name in await self.records.busy_queues():
            for id in await self.records.orphans(name):
                with contextlib.suppress(QuotaExceededError):  # a later sweep may find room
                    await self.inspect(id)
                    await self.records.close(name, id)


def _log_end(record: Record, seconds: float) -> None:
    text = "task %s (%r) %s in %.3f s"
    finished_logger.info(text, record.id, record.path, _ENDINGS[record.status], seconds)


def _check_held(entry: Entry[Ticket]) -> None:
    if not entry.held:
        raise LeaseLostError(f"the entry of task {entry.value.id} was lost before the task started")


def _outcome(record: Record) -> object:
    """Return the fields that identify an outcome, and that closing its record does not change."""
    return record.token, record.status, record.errors
