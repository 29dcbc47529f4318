"""How a task ends after a crash, a postponement or a suppressed timeout, and what it leaves."""

import asyncio
import contextlib
import json
import threading
from collections.abc import Iterable
from datetime import date

import msgspec
import pytest
from msgspec.structs import replace

from clusterconsensus.jobs import Jobs, current_task
from clusterconsensus.jobs.delegated_ticks import latest_tick, report_outcome
from clusterconsensus.jobs.orphaned_claims import JobReport
from clusterconsensus.jobs.tasks.store_calls import drive
from clusterconsensus.store import LeaseLostError
from clusterconsensus.store.model.layout import parse_deliveries
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.store.model.schedule_record import SCHEDULES, ScheduleRecord, parse_record
from clusterconsensus.store.model.tickets import Ticket
from clusterconsensus.store.recipes.queue import failure_of
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.harness.waiting import until
from tests.jobs.virtual_tasks import app, end_of, fail, work
from tests.store.virtual import in_virtual_time
from tests.support.patience import PATIENCE


@pytest.mark.parametrize(
    ("max_tries", "deliveries", "has_ended"), [(1, 5, True), (2, 5, False), (2, 1, True)]
)
def test_crash_ends_a_task_only_in_its_last_try_or_delivery(max_tries, deliveries, has_ended):
    with BlockingTemporaryStore() as store:
        task = Jobs(store).task(name="t", max_tries=max_tries)(lambda: None)
        result, execution = task.enqueue(), task.internals.execution()
        queue = store.queue("jobs-tasks:default", Ticket, max_tries=deliveries)
        with contextlib.suppress(LeaseLostError), queue.take() as entry:
            drive(execution._start(entry, []))
            report = JobReport("task", "", failure_of(entry), result.id, entry.token, entry.tries)
            error = ChildProcessError("its process was killed")
            assert not execution.fail_blocked(replace(report, token=entry.token - 1), error)
            found = execution.fail_blocked(report, error), queue.size()
            result.refresh()
        assert found == (has_ended, 0 if has_ended else 1)
        assert result.status == ("failed" if has_ended else "waiting")
        assert "killed" in result.error


@in_virtual_time
@pytest.mark.parametrize("suppresses", [False, True])
async def test_own_timeout_and_a_suppressed_time_limit_keep_their_reasons(cluster, suppresses):
    async def slow():
        if not suppresses:
            raise TimeoutError("its own")
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(60)

    jobs, task = app(cluster, slow, time_limit=1, max_tries=1)
    async with jobs:
        assert await end_of(result := await task.enqueue()) == "failed"
    assert ("time limit of 1 s" if suppresses else "its own") in result.error


@in_virtual_time
async def test_task_that_was_cancelled_before_its_worker_stopped_does_not_run_again(cluster):
    async def slow():
        starts.append(None)
        await asyncio.sleep(60)

    (jobs, task), starts = app(cluster, slow), []
    result = await task.enqueue()
    async with jobs:
        await asyncio.sleep(1)
        assert not await result.cancel()
    await work(jobs)
    assert (await end_of(result), len(starts), await task.queue.size()) == ("cancelled", 1, 0)


@in_virtual_time
async def test_interrupted_task_keeps_its_only_try_and_is_postponed_briefly(cluster):
    async def slow():
        await asyncio.sleep(2)

    (jobs, task), older = app(cluster, slow, max_tries=1), Jobs(cluster.process())
    older.task(fail)
    result = await task.enqueue()
    await work(jobs)
    await work(older, 0.5)
    await work(jobs, 3)
    await result.refresh()
    assert result.status == "succeeded"


@in_virtual_time
async def test_task_without_a_record_is_skipped_with_a_warning(cluster, caplog):
    jobs, task = app(cluster)
    await task.enqueue()
    await jobs.store.delete_range("jobs-tasks/results/")
    await work(jobs)
    assert ("is skipped" in caplog.text, await task.queue.size()) == (True, 0)


@in_virtual_time
async def test_success_keeps_neither_arguments_nor_errors_nor_workers(cluster):
    async def flaky(*args, **kwargs):
        if current_task().tries == 1:
            raise OSError

    jobs, task = app(cluster, flaky)
    async with jobs:
        await (result := await task.enqueue(1, key=2)).wait()
    stored = json.loads(await jobs.store.get(f"jobs-tasks/results/{result.id}"))
    assert {name for name, value in stored.items() if value} == {
        *("id", "path", "queue_name", "enqueued_at", "status", "finished_at"),
        *("token", "retries", "result_ttl", "run_us"),
    }


@in_virtual_time
async def test_task_with_a_wrong_name_or_after_the_start_is_refused(cluster):
    jobs, _ = app(cluster)
    for name in (7, "", "\n", "x" * 201):
        for option in ("name", "queue"):
            with pytest.raises(ValueError, match=f"{option} must be a str of 1 to 200"):
                jobs.task(**{option: name})(fail)
    async with jobs:
        with pytest.raises(RuntimeError, match="before the jobs are started"):
            jobs.task(fail)
        await asyncio.sleep(0.1)
        await jobs.store.aclose()
        await asyncio.sleep(0.1)
        assert jobs.task(name="x" * 200)(fail).name == "x" * 200


def test_delegated_tick_gets_the_outcome_of_its_task_in_either_order():
    with BlockingTemporaryStore() as store:
        assert latest_tick(store, "s") == (0, 0)
        store.put(SCHEDULES + b"s", msgspec.json.encode(ScheduleRecord(tick=60, token=7)))
        assert latest_tick(store, "s") == (60, 7)
        for token, outcome, expected in [
            (7, "enqueued", "enqueued"),
            (6, "done", "enqueued"),
            (7, "done", "done"),
            (7, "enqueued", "done"),
            (6, "failed", "failed"),
        ]:
            report_outcome(store, "s", token, outcome)
            assert parse_record(store.entry(SCHEDULES + b"s")).outcome == expected


@in_virtual_time
async def test_argument_that_is_annotated_as_an_iterable_keeps_the_type_of_its_items(cluster):
    async def years(days: Iterable[date]):
        return [day.year for day in days]

    jobs, task = app(cluster, years, max_tries=1)
    async with jobs:
        assert await (await task.enqueue([date(2030, 1, 2)])).wait() == [2030]


@in_virtual_time
async def test_listing_running_tasks_does_not_read_the_waiting_ones(cluster):
    (jobs, task), reads = app(cluster), []
    for count in (1, 40):
        await task.enqueue_many([()] * count)
        cluster.reset_counts()
        assert await jobs.results("running") == []
        reads.append(cluster.reads)
    assert reads[0] == reads[1]


@in_virtual_time
async def test_task_with_the_longest_names_ends_in_a_full_store(cluster):
    jobs = Jobs(cluster.process())
    result = await jobs.task(name="😀" * 200, queue="😀" * 200)(fail).enqueue()
    await cluster.apply(SetQuota(100))
    await work(jobs)
    await result.refresh()
    assert result.status == "failed"


def test_thread_beyond_its_grace_gets_its_try_back_without_an_error(caplog):
    began, gate = threading.Event(), threading.Event()
    with BlockingTemporaryStore() as store, contextlib.ExitStack() as stack:
        stack.callback(gate.set)
        jobs = Jobs(store, grace=0)
        job = jobs.queue("q", max_tries=1)(lambda value: began.set() or gate.wait(PATIENCE))
        job.put("")
        with jobs:
            assert began.wait(PATIENCE)
        until(lambda: parse_deliveries(*store.range(wrapped(job.queue).tries).kvs).tries == 0)
    assert [each.message for each in caplog.records if each.levelname == "ERROR"] == []


@in_virtual_time
async def test_async_task_whose_context_suppresses_its_error_succeeds_without_a_value(cluster):
    async def broken():
        raise KeyError

    jobs, task = app(cluster, broken)
    jobs.context = lambda: contextlib.suppress(KeyError)
    async with jobs:
        assert await (await task.enqueue()).wait() is None
