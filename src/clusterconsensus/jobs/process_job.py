"""Tracks the one job of a child of ``worker --processes``, and when that child must be killed.

A job holds its queue entry or schedule tick through a lease; that hold is its *claim*. A *stopping
limit* is a time limit that interrupts the job (``stop_at_limit``). Any other limit cancels an
async job; a blocking job runs on and keeps its claim, until its process is killed after the grace
period. A loop's ``overdue`` holds the error text once its job has exceeded a stopping limit.

A job that is stopped at its limit may leave threads and subprocesses, so its process is not reused.
The process leaves the claim as it is, and exits. Another process ends the claim after all
descendants have ended, so the retry cannot run beside them.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from clusterconsensus.jobs.orphaned_claims import JobReport, report_of
from clusterconsensus.jobs.running_job import HANG_SECONDS, RunningJob, logger
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.running.executor import Executor, limit_reason
from clusterconsensus.store.running.permit import Permit
from clusterconsensus.util.clock import steady_seconds

END_SECONDS = HANG_SECONDS + 1
"""The process of a job that stops at its limit is killed this long after the limit."""

EXIT_SHARE = 0.25
"""The part of the claim's TTL that the exit may take, during which the claim is not renewed."""

POLL_SECONDS = 0.05

TIMER_SECONDS = 0.01
"""How early an event loop may run a timer."""


class ProcessJob:
    """The state of this process's job. It observes the running jobs.

    Arguments:
        permit: Admits one job at a time.
        runs_schedules: Whether the process runs the schedules, instead of the queues.
        report: Sends this state to the parent process. It is called from any thread.
        has_descendants: Returns whether jobs have started processes that still run.
    """

    remedy = "ending its process"

    def __init__(
        self,
        permit: Permit,
        *,
        runs_schedules: bool,
        report: Callable[[], None],
        has_descendants: Callable[[], bool],
    ) -> None:
        self.permit = permit
        self.runs_schedules = runs_schedules
        self.jobs_left = math.inf
        """How many more jobs the process may start."""
        self.running_job: RunningJob | None = None
        """The job that is reported to the parent; None between jobs."""
        self.ends_at = math.inf
        """When the parent must kill the process, in ``steady_seconds``; infinite for never."""
        self.has_stopping_limit = False
        """Whether the job is within a limit that stops it."""
        self.final_report: JobReport | None = None
        """Set once this process must exit. It describes the job to the one that ends its claim."""
        self.overdue_after: float | None = None
        """The job's time limit if that does not stop it. The grace period follows it."""
        self._report = report
        self._has_descendants = has_descendants

    def begin(self, label: str, overdue_after: float | None) -> None:
        """Record that a job starts, and admit no further one if it is the last of ``--max-jobs``.

        ``label`` names its queue or schedule. The permit stores the time under that name, so that a
        new process can begin with the one that has waited longest. ``overdue_after`` is the job's
        time limit, unless that is a stopping limit.
        """
        self.overdue_after = overdue_after
        self.jobs_left -= 1
        self.permit.is_closed = self.jobs_left <= 0
        self.permit.note_turn(label)

    def on_change(self, running_job: RunningJob) -> None:
        """Tell the parent when to kill this process, after a job or its limit has changed.

        A job has a ``deadline`` only during the call that its time limit stops. Under a limit that
        does not stop it, the process is killed after ``overdue_after`` and the grace period.
        """
        if self.final_report is not None:  # the process is already exiting
            return
        has_left_limit = self.has_stopping_limit and running_job.deadline is None
        if has_left_limit and steady_seconds() >= self.ends_at - END_SECONDS:
            # The call has ended after its deadline, which was ``END_SECONDS`` before ``ends_at``. A
            # job in the event loop has no watcher thread that would have marked it as overdue.
            running_job.loop.overdue = running_job.reason
        if not running_job.is_running or running_job.loop.overdue:
            return  # ``ProcessExecutor`` reports the end, through ``withdraw`` or ``leave``
        is_new = running_job is not self.running_job
        self.running_job = running_job
        if running_job.deadline is not None:
            self.ends_at = running_job.deadline + END_SECONDS
            self.has_stopping_limit = True
        elif self.has_stopping_limit:  # it has left its limit in time
            self.ends_at = math.inf
            self.has_stopping_limit = False
        elif is_new and self.overdue_after is not None:
            running_job.reason = limit_reason(self.overdue_after)
            self.ends_at = steady_seconds() + self.overdue_after + running_job.loop.grace
        self._report()

    def on_lease_end(self, lease: Acquisition) -> None:
        """Make the process exit if its job has lost its entry, and has left subprocesses running.

        Under a stopping limit, the loss of the lease stops the job, but its subprocesses would run
        on beside the retry. In any other case the process stays, so that after an outage of the
        store it can take the interrupted try off the entry's count.
        """
        running_job = self.running_job
        is_stopped = lease.was_lost and self.has_stopping_limit
        if running_job is None or not is_stopped:
            return
        if running_job.may_be_retried and self._has_descendants():
            logger.warning("%s has lost its entry; %s", running_job.title, self.remedy)
            running_job.loop.is_stopping = True
            self.final_report = JobReport(running_job.title, running_job.reason, is_logged=True)
            self.ends_at = min(self.ends_at, steady_seconds() + END_SECONDS)
            self._report()

    def withdraw(self) -> None:
        """Report to the parent that the job is over, unless this process is already exiting."""
        if self.running_job is not None and self.final_report is None:
            self.running_job = None
            self.ends_at = math.inf
            self.has_stopping_limit = False
            self._report()

    def leave(self, running_job: RunningJob, lease: Acquisition) -> None:
        """Make the process exit after its stopped job, without releasing the claim."""
        running_job.loop.overdue = running_job.reason
        running_job.loop.is_stopping = True
        self.final_report = replace(report_of(running_job), is_logged=True)
        self.ends_at = min(self.ends_at, steady_seconds() + lease.ttl * EXIT_SHARE)
        self._report()
        lease.undo = None  # the lease's end must not release the claim
        if running_job.may_be_retried:  # a tick keeps its lease, to record its outcome
            lease.end_soon()


class ProcessExecutor(Executor):
    """Wraps the executor of a loop, and keeps the process from other jobs while its job runs.

    ``overdue_after`` returns the time limit of an entry or a tick, if that does not stop its job.
    """

    def __init__(
        self,
        inner: Executor,
        job: ProcessJob,
        label: str,
        overdue_after: Callable[[Any], float | None],
    ) -> None:
        super().__init__(inner.job, time_limit=None)
        self._inner = inner
        self._job = job
        self._overdue_after = overdue_after
        self._label = label

    @property
    def is_running(self) -> bool:
        return self._inner.is_running

    async def until_ready(self) -> None:
        """Wait for the thread of the previous job, if that has outlived its entry or tick."""
        if self.is_running:
            if self._job.running_job is not None:
                text = "%s is still running, so its process takes no other job"
                logger.warning(text, self._job.running_job.title)
            while self._inner.is_running:  # noqa: ASYNC110 - the executor would replace the thread
                await asyncio.sleep(POLL_SECONDS)
            self._job.withdraw()
        await self._inner.until_ready()

    async def perform(self, argument: Any, lease: Any) -> None:
        """Run one job. If its time limit has stopped it, make the process exit."""
        process = self._job
        started_at = steady_seconds()
        process.begin(self._label, self._overdue_after(argument))
        lease.on_stop(lambda: process.on_lease_end(lease))
        has_expired = False
        try:
            await self._inner.perform(argument, lease)
        except Exception:
            # The inner executor cancels an async job itself, and does not mark it as overdue.
            stops_at_limit = self._inner.keeps_lease
            elapsed = steady_seconds() - started_at + TIMER_SECONDS
            has_expired = stops_at_limit and elapsed > (self._inner.time_limit or math.inf)
            raise
        finally:
            running_job = process.running_job
            if running_job is not None and (has_expired or running_job.loop.overdue):
                process.leave(running_job, lease)
            elif not self.is_running:
                process.withdraw()

    def close(self) -> None:
        self._inner.close()
