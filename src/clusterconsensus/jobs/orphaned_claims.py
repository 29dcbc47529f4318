"""Ends the claims of a worker process that has crashed, or was killed because a job blocked it.

A *claim* is a job's hold, through a lease, on a queue entry or on a tick (one due time of a
schedule). To *settle* a claim is to end it with an outcome. Claims outlive their process by most of
their TTL. In that time, the parent passes a ``JobReport`` for each to the *successor*, the process
that settles them.

If the jobs ran in threads, the successor counts a failed try for the job to blame, returns the
other entries without counting their tries, and runs the other ticks again. If several jobs may be
to blame, each is a *suspect*. With ``--processes``, a process has only one job, which has failed.
"""

import asyncio
import contextlib
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from clusterconsensus.jobs.running_job import RunningJob, logger
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.model.atomic_operations import Applied, Reject, Settle, Verdict
from clusterconsensus.store.model.errors import LeaseNotFoundError
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes.dead_letters import describe, log_dead_letter
from clusterconsensus.store.recipes.queue import Entry, charged_tries, failure_of
from clusterconsensus.store.recipes.tick_claimer import UnfinishedTick, UnfinishedTicks, unfinished

SETTLE_SECONDS = 5.0

OnTimeout = Callable[["JobReport", Exception], bool]
"""Saves the failure of a blocked or crashed task, and returns whether it has removed the entry."""


class JobReport(msgspec.Struct):
    """What a successor must know about a running job."""

    title: str
    reason: str
    """The text of the error if the job has exceeded its time limit."""
    failure: Settle | Reject | None = None
    """The change that fails its try; None for a tick, or for an entry that is no longer held."""
    id: str = ""
    """The id of its task; empty if the job is not a task."""
    token: int = 0
    """The fencing token of its entry's claim."""
    tries: int = 0
    """The tries that count against its entry, including this one."""
    tick: UnfinishedTick | None = None
    """Its tick; None for the job of a queue."""
    has_failed: bool = False
    """Whether it has blocked the process, or exceeded its time limit."""
    is_suspect: bool = False
    """Whether it is one of several jobs that may have blocked the process."""
    is_alone: bool = False
    """Whether it had a process of its own, which has ended with all its descendants."""
    crash: str = ""
    """How that process died, unless the time limit ended it."""
    is_logged: bool = False
    """Whether its failure was logged already, so that the successor does not repeat that."""


def report_of(running_job: RunningJob) -> JobReport:
    """Describe a running job."""
    report = JobReport(running_job.title, running_job.reason)
    work = running_job.work
    if not isinstance(work, Entry):
        return replace(report, tick=unfinished(work))
    return replace(
        report,
        tries=charged_tries(work),
        failure=failure_of(work),
        id=running_job.id,
        token=work.token,
    )


async def settle(store: KeyStore, report: JobReport, on_timeout: OnTimeout | None) -> None:
    """End a claim of the previous process. If that fails, the claim expires as after a crash.

    The tick of a job that was not to blame is recorded, so that this process runs it again.
    """
    tick = report.tick
    if tick is not None and not report.is_alone:
        # A suspect is repeated only once, because it may be the culprit.
        is_repeated_suspect = report.is_suspect and tick.is_repeat
        tick.is_pending = not (report.has_failed or is_repeated_suspect)
        if tick.is_pending:
            store.internals.singleton(UnfinishedTicks)[tick.key] = tick
    try:
        if report.is_alone:
            await _fail_process_job(store, report, on_timeout)
        elif report.has_failed:
            await _fail_thread_job(store, report, on_timeout)
        elif not report.is_suspect:
            await _release_entry(store, report, Verdict.UNSEEN)  # the try is not counted
        # A suspect's claim is left to expire, so its try counts as if the worker had crashed.
    except Exception as failure:  # the new jobs must start in any case
        logger.warning("failed to settle %s of the previous process: %s", report.title, failure)


async def acknowledge(store: KeyStore, report: JobReport) -> None:
    """Remove the entry of a claim, if it is still held."""
    await _release_entry(store, report, Verdict.DONE)


async def _release_entry(store: KeyStore, report: JobReport, verdict: Verdict) -> None:
    """End the claim of a job's entry with a verdict, if the job still held one."""
    claim = report.failure  # that change names the entry and its lease
    if claim is not None:
        change = Settle(claim.queue, claim.name, claim.lease, verdict)
        await store.internals.atomic(change, Applied, SETTLE_SECONDS)


async def _fail_thread_job(
    store: KeyStore, report: JobReport, on_timeout: OnTimeout | None
) -> None:
    """Count a failed try for a job that has blocked a worker with threads, or exceeded its limit.

    After the last try, the prepared change is a ``Reject``, which makes the entry a dead letter and
    stores the error with it.
    """
    error = TimeoutError(f"{report.reason}, or blocked its worker too long")
    logger.error("%s failed in the previous process: %s", report.title, error)
    if await _fail_task(on_timeout, report, error):
        return
    change = report.failure
    if isinstance(change, Reject):
        change = replace(change, error=f"TimeoutError: {error}")
    if change is not None:
        await store.internals.atomic(change, Applied, SETTLE_SECONDS)


async def _fail_task(on_timeout: OnTimeout | None, report: JobReport, error: Exception) -> bool:
    """Save the failure if the job is a task, and return whether that has removed its entry."""
    if on_timeout is None or not report.id:
        return False
    return await asyncio.to_thread(on_timeout, report, error)


async def _fail_process_job(
    store: KeyStore, report: JobReport, on_timeout: OnTimeout | None
) -> None:
    """Fail the tick or the try of a job whose own process has crashed, or was killed."""
    cause = ChildProcessError(report.crash) if report.crash else TimeoutError(report.reason)
    change = report.failure
    error = describe(cause)
    if not report.is_logged:
        logger.error("%s failed: %s", report.title, error)
    if await _fail_task(on_timeout, report, cause):
        return
    if report.tick is not None:
        with contextlib.suppress(LeaseNotFoundError):
            await store.change(RevokeLease(report.tick.lease), timeout=SETTLE_SECONDS)
    elif isinstance(change, Reject):  # it was the last try
        change = replace(change, error=error)
        if (await store.internals.atomic(change, Applied, SETTLE_SECONDS)).succeeded:
            log_dead_letter(f"queue {change.queue.decode()!r:.200}", change.name, error)
    elif change is not None:
        await store.internals.atomic(change, Applied, SETTLE_SECONDS)
