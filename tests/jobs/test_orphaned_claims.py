"""The claims of a process that exits during a job, and how another process settles them."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from clusterconsensus.jobs import Jobs, orphaned_claims, process_job
from clusterconsensus.jobs.orphaned_claims import JobReport, report_of, settle
from clusterconsensus.jobs.process_job import END_SECONDS, ProcessExecutor, ProcessJob
from clusterconsensus.jobs.running_job import RunningJob
from clusterconsensus.store import Entry
from clusterconsensus.store.recipes.tick_claimer import UnfinishedTicks
from clusterconsensus.store.running.loops import JobLoop
from tests.jobs.imitated_system import imitate
from tests.store.virtual import in_virtual_time, started


async def sleep(work):
    await asyncio.sleep(60)


@pytest.fixture
def attempts(monkeypatch):
    """Provide the jobs that have started."""
    attempts = []
    monkeypatch.setattr(RunningJob, "observer", SimpleNamespace(on_change=attempts.append))
    imitate(monkeypatch, orphaned_claims, "asyncio", to_thread=in_this_thread)
    return attempts


async def in_this_thread(function, *arguments):
    return function(*arguments)


@in_virtual_time
@pytest.mark.parametrize("blame", ["has_failed", "is_alone"])
@pytest.mark.parametrize(
    ("id", "removes", "status"), [("id", True, "taken"), ("id", False, "dead"), ("", True, "dead")]
)
async def test_entry_is_left_to_a_task_that_ends(cluster, attempts, blame, id, removes, status):
    jobs, on_timeout = Jobs(cluster.process(), grace=0), Mock(return_value=removes)
    entry = await (job := jobs.queue("q", max_tries=1)(sleep)).put("")
    async with jobs:
        await asyncio.sleep(0.1)
        report = replace(report_of(attempts[0]), id=id, **{blame: True})
        await settle(jobs.store, report, on_timeout)
        assert (await job.queue.status(entry), on_timeout.called) == (status, bool(id))
        assert (report.token, report.tries) == (attempts[0].work.token, 1)


@in_virtual_time
async def test_claim_that_is_settled_again_is_logged_once(cluster, attempts, caplog):
    jobs, other = Jobs(cluster.process(), grace=0), cluster.process()
    await jobs.queue("q", max_tries=1)(sleep).put("")
    async with jobs:
        await asyncio.sleep(0.1)
        report = replace(report_of(attempts[0]), id="of a removed task", is_alone=True, crash="x")
        for other.is_partitioned, report.is_logged in [(True, False), (False, True), (False, True)]:
            await settle(other, report, None)
        for text in ("failed: ChildProcessError: x", "failed to settle", "is a dead letter"):
            assert caplog.text.count(text) == 1, text


@in_virtual_time
async def test_tick_of_a_dead_process_is_released_and_not_repeated(cluster, attempts, caplog):
    jobs = Jobs(cluster.process(), grace=0)
    jobs.schedule("s", every=1)(sleep)
    async with jobs:
        await asyncio.sleep(1.1)
        report = replace(report_of(attempts[0]), is_alone=True)
        for _ in range(2):
            await settle(jobs.store, report, None)
            assert report.tick.lease not in cluster.state.leases
        assert not jobs.store.internals.singleton(UnfinishedTicks)
    assert "failed to settle" not in caplog.text


@in_virtual_time
async def test_claim_that_was_lost_needs_no_change(cluster, caplog):
    store = cluster.process()
    for fields in ({}, {"has_failed": True}, {"is_alone": True}):
        await settle(store, report := JobReport("job", "late", **fields), None)
        await orphaned_claims.acknowledge(store, report)
    assert (cluster.changes, "failed to settle" in caplog.text) == ([], False)


@pytest.fixture
def job(monkeypatch):
    """Provide the state of a process with descendants, at the time 100."""
    monkeypatch.setattr(process_job, "steady_seconds", lambda: 100)
    job = ProcessJob(Mock(), runs_schedules=False, report=Mock(), has_descendants=lambda: True)
    monkeypatch.setattr(RunningJob, "observer", job)
    return job


def attempt_of(work=None):
    return RunningJob("the job", work, 30, JobLoop(7), Mock())


@pytest.mark.parametrize(
    ("deadline", "state"), [(101, (math.inf, False, "")), (100, (100 + END_SECONDS, True, "late"))]
)
def test_limit_is_withdrawn_only_if_it_ends_in_time(job, deadline, state):
    attempt = attempt_of()
    attempt.limit(deadline, "late")
    attempt.announce()
    assert not attempt.loop.overdue
    attempt.limit(None, "late")
    assert (job.ends_at, job.has_stopping_limit, attempt.loop.overdue) == state


def test_limit_that_does_not_stop_counts_from_the_first_report(job, monkeypatch):
    job.begin("queue", 5)
    (attempt := attempt_of()).announce()
    monkeypatch.setattr(process_job, "steady_seconds", lambda: 111)
    attempt.add_thread()
    assert (job.ends_at, "5 s" in attempt.reason, attempt.loop.overdue) == (112, True, "")
    assert (len(attempt.threads), job._report.call_count) == (2, 2)
    job.permit.note_turn.assert_called_once_with("queue")


@pytest.mark.parametrize(("is_entry", "was_lost"), [(True, True), (True, False), (False, True)])
def test_only_a_lost_entry_fixes_the_end_of_its_process(job, caplog, is_entry, was_lost):
    (attempt := attempt_of(Mock(Entry) if is_entry else None)).limit(99, "late")
    job.on_lease_end(Mock(was_lost=was_lost))
    attempt.limit(500, "late")
    job.withdraw()
    ended = 99 + END_SECONDS, JobReport("the job", "late", is_logged=True), True
    found = job.ends_at, job.final_report, "has lost its entry" in caplog.text
    assert found == (ended if is_entry and was_lost else (math.inf, None, False))


@in_virtual_time
async def test_thread_that_outlasts_its_limit_keeps_the_process_busy(cluster, job, caplog):
    inner = AsyncMock(is_running=True, keeps_lease=False, time_limit=0.001, close=Mock())
    inner.perform.side_effect = TimeoutError
    executor = ProcessExecutor(inner, job, "queue", lambda work: 1)
    (attempt := attempt_of()).announce()
    with pytest.raises(TimeoutError):
        await executor.perform(None, Mock())
    ready = await started(executor.until_ready())
    assert (ready.done(), job.running_job, inner.until_ready.called) == (False, attempt, False)
    inner.is_running = False
    await ready
    executor.close()
    assert (job.running_job, inner.until_ready.called, inner.close.called) == (None, True, True)
    assert caplog.messages == ["the job is still running, so its process takes no other job"]


@in_virtual_time
@pytest.mark.parametrize("limit", [None, 5])
async def test_job_that_fails_before_its_limit_leaves_its_process_usable(cluster, job, limit):
    inner = Mock(is_running=False, keeps_lease=True, time_limit=limit)
    inner.perform.side_effect = KeyError
    attempt_of().announce()
    with pytest.raises(KeyError):
        await ProcessExecutor(inner, job, "queue", lambda work: None).perform(None, Mock())
    assert (job.running_job, job.final_report) == (None, None)
