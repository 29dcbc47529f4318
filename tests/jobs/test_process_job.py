"""The rules for the jobs of one process of ``--processes``, in this process and in virtual time."""

import asyncio
import contextvars
import math
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock, call

import pytest
from msgspec.structs import replace

from clusterconsensus.jobs import Jobs, orphaned_claims, process_job, time_limit
from clusterconsensus.jobs.running_job import RunningJob
from clusterconsensus.jobs.thread_stop import JobStopped
from clusterconsensus.store.running import loops
from clusterconsensus.store.running.permit import Permit
from tests.harness.waiting import until
from tests.jobs.virtual_tasks import now
from tests.store.virtual import in_virtual_time


@pytest.fixture
def process(tmp_path, monkeypatch):
    """Provide the state of a process, whose ``reports`` are the deadlines that its parent gets."""
    for module in (process_job, time_limit):
        monkeypatch.setattr(module, "steady_seconds", now)
    with open(tmp_path / "locks", "w+b") as locks:
        job = process_job.ProcessJob(
            Permit(locks.fileno()),
            runs_schedules=False,
            report=lambda: job.reports.append(job.running_job and job.ends_at),
            has_descendants=lambda: job.descendants > 0,
        )
        job.reports, job.descendants = [], 0
        monkeypatch.setattr(RunningJob, "observer", job)
        yield job


def jobs_of(cluster, process):
    jobs = Jobs(cluster.process(), concurrency=3, grace=7)
    jobs.internals.process_job = process
    return jobs


async def sleep(seconds: float):
    await asyncio.sleep(seconds)


@in_virtual_time
async def test_queues_take_turns_with_one_job_at_a_time_and_respect_delays(cluster, process):
    async def work(name: str):
        starts.append((name, round(now())))
        await asyncio.sleep(1)

    jobs, starts = jobs_of(cluster, process), []
    first, second = jobs.queue("a")(work), jobs.queue("b", concurrency=2)(work)
    await first.put_many(["a"] * 2)
    await first.put("late", delay=10)
    async with jobs:
        await asyncio.sleep(0.2)
        await second.put_many(["b"] * 2)
        await asyncio.sleep(5)
        cluster.reset_counts()
        await asyncio.sleep(4)
        assert (cluster.changes, cluster.reads) == ([], 0)
        await asyncio.sleep(3)
    assert starts == [("a", 0), ("b", 1), ("a", 2), ("b", 3), ("late", 10)]
    assert process.permit.seats == {b"b": 2}
    assert not cluster.state.leases


@in_virtual_time
@pytest.mark.parametrize("runs_schedules", [False, True])
async def test_process_runs_only_its_kind_and_number_of_jobs(cluster, process, runs_schedules):
    async def on_tick():
        kinds.append("tick")

    async def on_entry(value: int):
        kinds.append("entry")

    jobs, kinds = jobs_of(cluster, process), []
    process.runs_schedules, process.jobs_left, process.permit.on_closed = runs_schedules, 2, Mock()
    jobs.schedule("s", every=1)(on_tick)
    await jobs.queue("q")(on_entry).put_many(range(3))
    async with jobs:
        await asyncio.sleep(5)
    assert kinds == ["tick" if runs_schedules else "entry"] * 2
    process.permit.on_closed.assert_called_once()


@in_virtual_time
@pytest.mark.parametrize(
    ("options", "deadline"),
    [
        ({}, math.inf),
        ({"time_limit": 5}, 5 + 7),
        ({"time_limit": 5, "stop_at_limit": True}, 5 + process_job.END_SECONDS),
    ],
)
async def test_parent_learns_a_jobs_deadline_and_its_end(cluster, process, options, deadline):
    jobs = jobs_of(cluster, process)
    await jobs.queue("q", **options)(sleep).put_many([2, 2])
    async with jobs:
        for start in (0, 2):
            await asyncio.sleep(1)
            assert process.reports[-1] == pytest.approx(start + deadline, abs=0.1)
            await asyncio.sleep(1)
    assert (process.reports[-1], process.final_report, process.ends_at) == (None, None, math.inf)


@in_virtual_time
@pytest.mark.parametrize(("max_tries", "status"), [(1, "dead"), (2, "waiting")])
async def test_stopped_job_keeps_its_entry_until_another_process_settles_it(
    cluster, process, max_tries, status
):
    jobs = jobs_of(cluster, process)
    job = jobs.queue("q", time_limit=1, stop_at_limit=True, max_tries=max_tries)(sleep)
    ids = await job.put_many([60, 0])
    async with jobs:
        await asyncio.sleep(2)
    assert [await job.queue.status(id) for id in ids] == ["taken", "waiting"]
    assert process.reports[-1] == pytest.approx(1 + process_job.END_SECONDS, abs=0.1)
    report = replace(process.final_report, is_alone=True)
    await orphaned_claims.settle(cluster.process(), report, None)
    assert await job.queue.status(ids[0]) == status
    assert all("time limit" in each.error for each in await job.queue.dead_letters())


@in_virtual_time
@pytest.mark.parametrize(("stops", "descendants"), [(False, 1), (True, 1), (True, 0)])
async def test_lost_entry_ends_only_a_process_with_descendants_that_must_stop(
    cluster, process, stops, descendants
):
    jobs, process.descendants = jobs_of(cluster, process), descendants
    await jobs.queue("q", ttl=2, time_limit=60, stop_at_limit=stops)(sleep).put(30)
    async with jobs:
        await asyncio.sleep(0.1)
        loop, jobs.store.is_partitioned = process.running_job.loop, True
        await asyncio.sleep(3)
        assert loop.is_stopping == bool(stops and descendants)
    ends_at = pytest.approx(2 + process_job.END_SECONDS, abs=0.1)
    assert process.reports[-1] == (ends_at if stops and descendants else None)


@in_virtual_time
@pytest.mark.parametrize(
    ("fields", "status", "errors"),
    [
        ({}, "waiting", []),
        ({"is_suspect": True}, "taken", []),
        ({"has_failed": True}, "dead", ["TimeoutError"]),
        ({"is_alone": True, "crash": "it was killed"}, "dead", ["ChildProcessError"]),
    ],
)
async def test_orphaned_entry_is_settled_by_its_blame(cluster, process, fields, status, errors):
    jobs = jobs_of(cluster, process)
    job = jobs.queue("q", max_tries=1)(sleep)
    id = await job.put(2)
    async with jobs:
        await asyncio.sleep(0.1)
        report = replace(orphaned_claims.report_of(process.running_job), **fields)
        await orphaned_claims.settle(cluster.process(), report, None)
        assert await job.queue.status(id) == status
        assert [each.error.split(":")[0] for each in await job.queue.dead_letters()] == errors


@in_virtual_time
async def test_suspended_jobs_finish_their_work_and_take_more_only_when_resumed(cluster):
    jobs = Jobs(cluster.process(), grace=1)
    job = jobs.queue("q")(sleep)
    await job.put_many([3, 3, 60])
    async with jobs:
        runner = jobs.internals.runner
        runner.resume()  # before its start
        await asyncio.sleep(0.1)
        for step, left in [(runner.suspend, 2), (runner.resume, 1), (runner.interrupt, 1)]:
            step()
            await asyncio.sleep(7)
            assert await job.queue.size() == left
        assert not cluster.state.leases


@pytest.mark.parametrize("stops", [False, True])
def test_limit_of_a_thread_is_announced_and_withdrawn_only_if_it_stops(stops, monkeypatch):
    has_deadline = []
    observer = Mock(on_change=lambda job: has_deadline.append(job.deadline is not None))
    monkeypatch.setattr(RunningJob, "observer", observer)

    def run():
        with RunningJob("job", None, 30, Mock(), Mock()).running():
            return time_limit.TimeLimit(600, "", stops=stops, is_async=False).call(lambda: 7)

    assert contextvars.Context().run(run) == 7
    assert has_deadline == ([False, True, False, False] if stops else [False, False])


@in_virtual_time
async def test_parent_learns_the_backoff_of_a_task_for_the_case_of_a_crash(cluster, process):
    jobs = jobs_of(cluster, process)
    await jobs.task(backoff=100)(sleep).enqueue(2)
    async with jobs:
        await asyncio.sleep(1)
        assert 50 <= orphaned_claims.report_of(process.running_job).failure.delay <= 100


@in_virtual_time
async def test_process_returns_its_claim_slot_before_the_job_runs(cluster, process):
    jobs, calls = jobs_of(cluster, process), Mock()
    process.permit.take_claim_slot, process.permit.return_claim_slot = calls.take, calls.give_back
    await jobs.queue("q")(sleep).put(2)
    async with jobs:
        await asyncio.sleep(1)
        assert calls.mock_calls[-1] == call.give_back(b"q")


def test_thread_that_was_reported_as_hanging_is_still_stopped(monkeypatch):
    def work():
        until(lambda: running.hangs)
        running.is_shielded = False
        until(lambda: False)

    def run():
        with running.running():
            time_limit.TimeLimit(0.01, "late", stops=True, is_async=False).call(work)

    monkeypatch.setattr(time_limit, "HANG_SECONDS", 0)
    running = RunningJob("job", None, 30, Mock(), Mock(), is_shielded=True)
    with ThreadPoolExecutor(1) as thread:
        error = thread.submit(contextvars.Context().run, run).exception()
    assert (str(error), type(error.__context__)) == ("late", JobStopped)


@in_virtual_time
async def test_parent_learns_that_a_stopped_job_must_end_before_its_lease(cluster, process):
    jobs = jobs_of(cluster, process)
    await jobs.queue("q", ttl=2, time_limit=1, stop_at_limit=True)(sleep).put(60)
    async with jobs:
        await asyncio.sleep(2)
    assert process.reports[-1] == pytest.approx(1 + 2 * process_job.EXIT_SHARE, abs=0.1)


@pytest.fixture
def slow_handler(monkeypatch):
    monkeypatch.setattr(loops, "until_logged", lambda: asyncio.sleep(30))


@in_virtual_time
async def test_slow_log_handler_delays_only_the_schedule_that_failed(
    cluster, process, slow_handler
):
    async def fail():
        failures.append(now())
        raise ConnectionError

    async def succeed():
        successes.append(now())

    failures, successes = [], []
    jobs = jobs_of(cluster, process)
    process.runs_schedules = True
    jobs.schedule("failing", every=1)(fail)
    jobs.schedule("healthy", every=1)(succeed)
    async with jobs:
        await asyncio.sleep(10.5)
    assert (len(failures), len(successes)) == (1, 10)


@pytest.mark.essential
@in_virtual_time
async def test_time_limit_of_a_job_excludes_the_error_mail_of_another_queue(
    cluster, process, monkeypatch
):
    async def send_mail():
        async with handler_lock:
            await asyncio.sleep(2)

    async def fail(value: int):
        raise ConnectionError

    async def export(value: int):
        began = now()
        await send_mail()
        durations.append(round(now() - began))

    handler_lock, durations = asyncio.Lock(), []
    monkeypatch.setattr(loops, "until_logged", send_mail)
    jobs = jobs_of(cluster, process)
    await jobs.queue("rates", max_tries=1)(fail).put_many(range(6))
    exports = jobs.queue("exports", time_limit=3.5, stop_at_limit=True, max_tries=1)(export)
    await exports.put_many(range(3))
    async with jobs:
        await asyncio.sleep(30)
    assert durations == [2, 2, 2]
