"""The requests that a lone task saves, and the cases in which it must not save them."""

import asyncio

import pytest
from msgspec.structs import replace

from clusterconsensus.jobs import Jobs, current_task
from clusterconsensus.store import WaitTimeoutError
from tests.jobs.virtual_tasks import app, end_of, now, work
from tests.store.virtual import in_virtual_time, lagging


@in_virtual_time
async def test_lone_task_of_several_consumers_takes_four_changes_and_its_wait_no_read(cluster):
    (worker, _), (jobs, task) = app(cluster, concurrency=4), app(cluster)
    jobs.store.ask_all = None
    async with worker:
        for number in range(3):
            await asyncio.sleep(1)
            cluster.reset_counts()
            assert await (await task.enqueue(number)).wait() == number
            assert len(cluster.changes) == 4
        await asyncio.sleep(11)
        assert (await worker.store.range(".consumers/")).count == 1


@in_virtual_time
@pytest.mark.parametrize("delays", [(2, 0), (0, 2)])
async def test_delayed_task_is_on_time_beside_a_lone_task(cluster, delays):
    jobs, task = app(cluster, concurrency=4)
    async with jobs:
        for delay in delays:
            await asyncio.sleep(0.2)
            result = await task.using(delay=delay).enqueue()
            if delay:
                delayed, due = result, now() + delay
        await delayed.wait()
    assert now() - due < 0.1


@in_virtual_time
async def test_workers_with_several_consumers_take_lone_tasks_in_turn(cluster):
    def worker(name):
        async def identify():
            return name

        return app(cluster, identify, concurrency=2)

    (first, task), (second, _), names = worker("a"), worker("b"), ""
    async with first, second:
        for _ in range(10):
            await asyncio.sleep(0.2)
            names += await (await task.enqueue()).wait()
    assert names in ("ab" * 5, "ba" * 5)


@in_virtual_time
async def test_stale_copy_of_a_new_record_does_not_start_a_cancelled_task(cluster):
    async def note():
        runs.append(1)

    async def stale(ranges, *, consistency="linearizable", timeout=None):
        past = revision if consistency == "local" else 0
        return await ask_all([replace(each, revision=past) for each in ranges])

    (jobs, task), runs = app(cluster, note), []
    result, execution = await task.enqueue(), task.internals.execution()
    record, revision = await execution.records.load(result.id)
    await execution.records.finish(execution.cancelled(record), revision)  # its caller then dies
    ask_all, jobs.store.ask_all = jobs.store.ask_all, stale
    await work(jobs)
    assert (runs, await end_of(result), await task.queue.size()) == ([], "cancelled", 0)


@in_virtual_time
async def test_short_wait_sees_an_end_that_its_watch_has_not_delivered(cluster):
    (worker, _), (jobs, task) = app(cluster), app(cluster)
    jobs.store = lagging(cluster, 5)
    result = await task.enqueue(1)
    await work(worker, 0.1)
    assert await result.wait(0) == 1


@in_virtual_time
async def test_waits_that_time_out_update_status_and_progress(cluster):
    async def slow():
        current_task().report(1)
        await asyncio.sleep(10)

    jobs, task = app(cluster, slow)
    async with jobs:
        result = await task.enqueue()
        for _ in range(2):
            with pytest.raises(WaitTimeoutError, match="last seen running"):
                await result.wait(1)
    assert result.progress == 1


@in_virtual_time
async def test_small_result_takes_less_than_a_kilobyte_of_the_quota(cluster):
    jobs, task = app(cluster)
    await work(jobs)
    before = cluster.state.size_bytes
    await task.enqueue_many([(3,)] * 10)
    await work(jobs)
    assert cluster.state.size_bytes - before < 10 * 960


@in_virtual_time
async def test_advancing_a_test_clock_wakes_the_consumer_after_a_lone_entry(cluster):
    async def note(value: int):
        seen.append(value)

    jobs, seen = Jobs(cluster.process()), []
    job, waits = jobs.queue("q", concurrency=2)(note), jobs.store.internals.clock_waits
    async with jobs:
        for number in range(4):
            await job.put(number, delay=100)
            await asyncio.sleep(0.2)
            cluster.epoch += 100
            waits.skipped += 100
            waits.interrupt(())
            await asyncio.sleep(0.2)
            assert number in seen
