"""The fields of a task's record, and how they follow the changes of its queue."""

import asyncio
import contextlib
import logging
import uuid
from datetime import date

import pytest

from clusterconsensus.feature_levels import TASK_RESERVE_LEVEL
from clusterconsensus.jobs import Jobs, RetryLater, current_task
from clusterconsensus.store import QuotaExceededError, WaitTimeoutError, task_record
from clusterconsensus.store.model.operations import SetQuota
from tests.jobs.virtual_tasks import app, bury, end_of, fail, keys, work
from tests.store.virtual import in_virtual_time, run, stop

RECORDS = "clusterconsensus.jobs.tasks.records"


@pytest.fixture
def short_week(monkeypatch):
    monkeypatch.setattr(f"{RECORDS}.KEPT_SECONDS", 20)


@in_virtual_time
async def test_result_shows_times_tries_queue_and_arguments(cluster):
    async def export(day: date, format="csv", pages=1):
        await asyncio.sleep(1)
        if current_task().tries == 1:
            raise OSError

    jobs, task = app(cluster, export, queue="a/b", backoff=0)
    result = await task.enqueue(date(2026, 1, 2), pages=3)
    assert (result.queue, result.tries, result.started_at) == ("a/b", 0, None)
    assert (result.args, result.kwargs) == ((date(2026, 1, 2),), {"pages": 3})
    for other in (Jobs(jobs.store), app(cluster)[0]):  # without the task, or its parameters
        plain = await other.get_result(result.id)
        assert (plain.args, plain.kwargs) == (("2026-01-02",), {"pages": 3})
    async with jobs:
        await asyncio.sleep(0.5)
        running = await jobs.get_result(result.id)
        await result.wait()
    assert (running.tries, running.finished_at, running.kwargs) == (1, None, {"pages": 3})
    assert running.enqueued_at == result.enqueued_at < result.started_at < result.finished_at
    assert result.started_at == running.started_at
    assert (result.tries, result.args, result.kwargs) == (2, None, None)


@in_virtual_time
@pytest.mark.parametrize(("end", "tries"), [("failure", 2), ("cancel", 1), ("clear", 1)])
async def test_ended_task_counts_only_the_tries_that_ran(cluster, end, tries):
    async def flaky():
        raise OSError

    jobs, task = app(cluster, flaky, max_tries=2, backoff=4)
    result = await task.enqueue()
    await work(jobs)
    assert (await jobs.get_result(result.id)).tries == 1
    await {"failure": lambda: work(jobs, 5), "cancel": result.cancel, "clear": task.queue.clear}[
        end
    ]()
    await result.refresh()
    assert (result.tries, result.args) == (tries, () if end == "failure" else None)


@in_virtual_time
async def test_each_finished_task_is_logged_once_without_values(cluster, caplog):
    async def flaky(value):
        if current_task().tries == 1:
            raise OSError
        return value

    caplog.set_level(logging.INFO, name := "clusterconsensus.jobs.finished")
    jobs, task = app(cluster, flaky, backoff=0)
    good, bad = await task.enqueue("secret"), await jobs.task(name="f")(fail).enqueue("secret")
    await work(jobs)
    lines = [each.getMessage().split(" in ") for each in caplog.records if each.name == name]
    expected = [f"task {good.id} ('t') succeeded", f"task {bad.id} ('f') failed"]
    assert sorted(text for text, _ in lines) == sorted(expected)
    assert all(float(seconds.removesuffix(" s")) >= 0 for _, seconds in lines)


@in_virtual_time
async def test_id_works_in_each_form_of_a_uuid(cluster):
    jobs, task = app(cluster, fail)
    column = uuid.UUID((await task.enqueue()).id)
    for id in (column, str(column), str(column).upper(), column.hex.upper()):
        assert (await jobs.get_result(id)).id == column.hex
    assert await jobs.get_result(f"-{column}") is None
    for remove in (task.queue.revive, task.queue.discard):
        await work(jobs)
        assert await remove(str(column).upper()) == 1


# -- clearing, discarding and requeuing


@in_virtual_time
async def test_clearing_frees_the_arguments_in_a_full_store(cluster):
    jobs, task = app(cluster)
    results = await task.using(delay=1000).enqueue_many([("x" * 20_000,)] * 5)
    await cluster.apply(SetQuota(50_000))
    await task.queue.clear()
    assert cluster.state.size_bytes < 15_000
    await work(jobs, 125)
    assert cluster.state.size_bytes < 10_000
    assert (await end_of(results[0]), results[0].args) == ("failed", None)


@in_virtual_time
async def test_clear_and_discard_work_while_the_history_refuses_puts(cluster, monkeypatch):
    jobs, task = app(cluster, fail)
    await task.enqueue()
    await work(jobs)
    cleared = await task.enqueue(7)
    monkeypatch.setattr("clusterconsensus.store.replicated.draft.MIN_HISTORY_QUOTA_BYTES", 0)
    await cluster.apply(SetQuota(100))
    assert (await task.queue.clear(), await task.queue.discard()) == (1, 1)
    assert (await task.queue.size(), await task.queue.dead_letters()) == (0, [])
    await cluster.apply(SetQuota(1_000_000))
    assert (await end_of(cleared), cleared.args) == ("failed", None)


@in_virtual_time
@pytest.mark.parametrize("end", ["cancelled", "failed"])
async def test_task_that_is_requeued_in_a_full_store_can_be_cancelled_or_cleared(cluster, end):
    jobs, task = app(cluster, fail)
    results = await task.enqueue_many([()] * 3)
    await work(jobs)
    await cluster.apply(SetQuota(100))
    assert await task.queue.revive() == 3
    for result in results:
        await (result.cancel() if end == "cancelled" else task.queue.clear())
        assert await end_of(result) == end


@in_virtual_time
async def test_clearing_keeps_the_arguments_of_a_task_that_a_worker_holds(cluster):
    jobs, task = app(cluster)
    held, _ = await task.enqueue_many([(1,), (2,)])
    async with (claim := task.queue.take()):
        assert await task.queue.clear() == 1
        claim.abandon()
    async with jobs:
        assert await held.wait() == 1


@in_virtual_time
async def test_discarding_frees_the_arguments(cluster, short_week):
    jobs, task = app(cluster, fail, result_ttl=0)
    for _ in range(2):
        result = await task.enqueue("x" * 20_000)
        await work(jobs, 5)
        assert await task.queue.discard() == 1
        await result.refresh()
        assert (result.status, result.args) == ("failed", None)
        assert cluster.state.size_bytes < 10_000
    await asyncio.sleep(25)
    assert await keys(jobs) == []


@in_virtual_time
@pytest.mark.parametrize("end", ["succeeded", "cancelled", "failed"])
async def test_requeued_task_and_its_key_expire_only_after_its_next_end(cluster, short_week, end):
    broken, task = app(cluster, fail, result_ttl=5)
    result, records = await task.using(unique="k").enqueue(7), task.internals.execution().records
    await work(broken)
    failed, _ = await records.load(result.id)
    assert await task.queue.revive() == 1
    await asyncio.sleep(30)
    assert (await records.load(result.id))[0] == failed.reopened()
    assert (await task.using(unique="k").enqueue()).id == result.id
    if end != "succeeded":
        assert await (result.cancel() if end == "cancelled" else task.queue.clear())
    async with app(cluster)[0]:
        assert (await end_of(result), result.value) == (end, 7 if end == "succeeded" else None)
        await asyncio.sleep(10)
    assert await keys(broken) == []


@pytest.mark.slow
@in_virtual_time
async def test_requeue_that_races_a_reader_leaves_no_expiry(cluster):
    jobs, task = app(cluster)

    async def requeue(delay):
        await asyncio.sleep(delay)
        assert await task.queue.revive() == 1

    for step in range(30):
        result = await task.enqueue(step)
        await bury(task)
        await asyncio.gather(result.refresh(), requeue(step / 2000))
        assert not (await jobs.store.entry(f"jobs-tasks/results/{result.id}")).lease
        async with jobs:
            assert await result.wait() == step


@in_virtual_time
async def test_cancelled_and_concurrent_requeues_move_each_task_once(cluster):
    jobs, task = app(cluster, fail)
    for number in range(4):
        await task.using(unique="shared").enqueue(number)
        await work(jobs)
    await cluster.apply(SetQuota(100))
    for step in range(8):
        calls = [asyncio.create_task(task.queue.revive()) for _ in range(2)]
        await asyncio.sleep(step / 1000)
        await stop(*calls)
    assert [each.args for each in await jobs.results("waiting")] == [(0,), (1,), (2,), (3,)]
    assert await keys(jobs) == ["results"] * 4 + ["unfinished"] * 4 + ["unique"]


@in_virtual_time
@pytest.mark.parametrize("record", [None, b"\xff", b"1"])
async def test_dead_letter_without_a_valid_record_is_discarded_once(cluster, record):
    jobs, task = app(cluster)
    key = f"jobs-tasks/results/{(await task.enqueue()).id}"
    await bury(task)
    await (jobs.store.put(key, record) if record else jobs.store.delete(key))
    assert sum(await asyncio.gather(task.queue.discard(), task.queue.discard())) == 1


@in_virtual_time
async def test_discarding_the_letter_of_a_rerun_task_does_not_write_its_record(cluster):
    jobs, task = app(cluster, fail)
    result, records = await task.enqueue(), task.internals.execution().records
    await work(jobs)
    await records.add((await records.load(result.id))[0].reopened(), 0)  # as Django's --retry does
    before = await records.load(result.id)
    assert await task.queue.discard() == 1
    assert await records.load(result.id) == before


@in_virtual_time
async def test_sweep_in_a_full_store_continues_after_a_failure_that_does_not_fit(
    cluster, monkeypatch
):
    (jobs, first), (_, second) = app(cluster, fail, queue="a"), app(cluster, queue="b")
    monkeypatch.setattr("clusterconsensus.store.recipes.task_records.ROOM_BYTES", 0)
    requeued, other = await first.enqueue(), await second.enqueue()
    await work(jobs)
    await cluster.apply(SetQuota(100))
    assert (
        await first.queue.revive() == await first.queue.clear() == await second.queue.clear() == 1
    )
    await (execution := first.internals.execution()).close_orphans()
    assert (await execution.records.load(other.id))[0].status == "FAILED"
    await cluster.apply(SetQuota(100_000))
    assert await end_of(requeued) == "failed"


# -- unique keys


@in_virtual_time
async def test_unique_key_counts_within_each_queue(cluster):
    async def enqueue_in_each():
        results = await asyncio.gather(*(each.enqueue() for each in tasks * 3))
        assert [each.id for each in results] == [each.id for each in results[:3]] * 3
        assert [each.queue for each in results[:3]] == ["a", "b", "c"]
        return results[:3]

    apps = [app(cluster, queue=name) for name in "abc"]
    tasks = [task.using(unique="key") for _, task in apps]
    stranded = await tasks[0].enqueue()
    first = await enqueue_in_each()
    assert (first[0].id, await stranded.cancel()) == (stranded.id, True)
    assert (await tasks[1].enqueue()).id == first[1].id
    assert (await enqueue_in_each())[2].id == first[2].id
    for jobs, _ in apps:
        await work(jobs)
    assert set(await keys(jobs)) == {"results"}


@pytest.mark.essential
@in_virtual_time
async def test_unique_call_is_refused_until_a_cancelled_task_has_ended(cluster):
    async def slow():
        await asyncio.sleep(2)

    jobs, task = app(cluster, slow)
    result = await (task := task.using(unique="key")).enqueue()
    async with jobs:
        await asyncio.sleep(1)
        assert not await result.cancel()
        with pytest.raises(RuntimeError, match=f"{result.id}.*try again"):
            await task.enqueue()
        await end_of(result)
        second = await task.enqueue()
        assert (second.id != result.id, await end_of(second)) == (True, "succeeded")


@pytest.mark.essential
@in_virtual_time
async def test_empty_unique_key_is_accepted_only_without_arguments(cluster):
    _, task = app(cluster)
    task = task.using(unique="")
    assert (await task.enqueue()).id == (await task.enqueue()).id
    for call in (lambda: task.enqueue(7), lambda: task.enqueue(value=None)):
        with pytest.raises(ValueError, match=r"unique is empty.*or None"):
            await call()
    await task.using(unique="key").enqueue(7)
    assert await task.queue.size() == 2


# -- many failures


@pytest.mark.slow
@in_virtual_time
async def test_each_of_many_failures_outlasts_its_result_ttl(cluster):
    jobs, task = app(cluster, fail, result_ttl=1)
    added = await task.enqueue_many([()] * 1010)
    await work(jobs, 60)
    page = await task.queue.dead_letters(limit=1000)
    assert len(page) + len(await task.queue.dead_letters(after=page[-1].id)) == 1010
    assert (await jobs.get_result(added[-1].id)).status == "failed"


@pytest.mark.slow
@pytest.mark.essential
@in_virtual_time
async def test_failures_leave_room_for_locks_and_other_queues(cluster):
    jobs, task = app(cluster, fail, result_ttl=0)
    await jobs.store.change(SetQuota(400_000))
    async with jobs:
        for size in [40_000] * 10 + [4000] * 10 + [0] * 10:
            with contextlib.suppress(QuotaExceededError):
                await task.enqueue("x" * size)
            await asyncio.sleep(1)
    large = "x" * 2000
    for add in (task.enqueue(large), task.enqueue_many([(large,)] * 2)):
        with pytest.raises(QuotaExceededError, match=r"only 375000 .* discard dead letters"):
            await add
    await jobs.store.queue("plain").put_many([large] * 2)
    async with contextlib.AsyncExitStack() as stack:
        for number in range(20):
            await stack.enter_async_context(jobs.store.lock(str(number)))
    records = task.internals.execution().records
    failed, _ = await records.load((await jobs.results("failed"))[-1].id)
    assert await records.add_if(failed.reopened(), 0, {}, {})  # as Django runs a task again
    await task.queue.discard()
    await task.enqueue(large)


def test_task_of_an_older_log_may_take_the_reserve():
    async def fill(cluster):
        jobs, task = app(cluster)
        await jobs.store.change(SetQuota(400_000))
        await task.enqueue("x" * 390_000)
        assert cluster.state.size_bytes > 390_000

    run(fill, TASK_RESERVE_LEVEL - 1)


# -- subtasks


def warnings_in(caplog):
    return [each for each in caplog.messages if "is waiting for task" in each]


@in_virtual_time
@pytest.mark.parametrize(("delay", "timeout"), [(0, None), (3, None), (0, 4)])
async def test_wait_for_ready_subtasks_warns_after_10_s_and_then_each_minute(
    cluster, caplog, delay, timeout
):
    async def wait(result):
        while True:
            with contextlib.suppress(WaitTimeoutError):
                return await result.wait(timeout)

    async def total():
        parts.extend(await part.using(delay=delay).enqueue_many([()] * 3))
        await asyncio.gather(*map(wait, parts))

    (jobs, part), parts = app(cluster), []
    result = await jobs.task(name="total")(total).enqueue()
    async with jobs:
        for seconds, count in [(9, 0), (2, 1), (58, 1), (2, 2)]:
            await asyncio.sleep(seconds)
            assert len(warnings_in(caplog)) == count
        text = warnings_in(caplog)[0]
    assert text.startswith(f"task {result.id} ('total')")
    assert any(f"{each.id} ('t')" in text for each in parts)
    await asyncio.sleep(70)
    assert len(warnings_in(caplog)) == 2


@in_virtual_time
async def test_wait_for_a_delayed_or_running_subtask_or_outside_a_task_is_silent(cluster, caplog):
    async def slow():
        await asyncio.sleep(12)
        if errors:
            raise errors.pop()

    async def total():
        await (await part.using(delay=15).enqueue()).wait()

    (jobs, part), errors = app(cluster, slow, concurrency=2), [RetryLater(15)]
    result = await jobs.task(total).enqueue()
    with pytest.raises(WaitTimeoutError):
        await result.wait(15)
    async with jobs:
        await result.wait()
    assert warnings_in(caplog) == []


def test_edits_of_a_plain_queue_keep_the_stored_form_and_unknown_fields():
    start = b'{"id":"1","path":"t","queue_name":"q","priority":0,"run_after":null,'
    call, no_call = b'"args":[NaN],"kwargs":{"a":"\\udcff"},', b'"args":[],"kwargs":{},'
    time = b'"enqueued_at":"2026-01-01T00:00:00Z",'
    outcome = b'"status":"FAILED","finished_at":"2026-01-02T00:00:00Z","is_abandoned":true,'
    end = b'"result_ttl":5.0,"newer":1}'
    failed, waiting = start + call + time + outcome + end, start + call + time + end + b"  "
    assert task_record.as_requeued(failed, room_bytes=2) == waiting
    assert task_record.without_arguments(waiting) == waiting.replace(call, no_call)
    assert task_record.as_discarded(failed) == failed.replace(call, no_call).replace(
        b"true", b"false"
    )
