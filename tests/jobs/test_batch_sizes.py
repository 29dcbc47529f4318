"""Code that handles tasks in batches or pages handles one more than fits."""

import asyncio

import pytest

from clusterconsensus.jobs import RetryLater
from clusterconsensus.jobs.tasks import listing, records, registered, result
from clusterconsensus.store.recipes import bulk_put, cancellation, dead_letters
from tests.jobs.virtual_tasks import app, fail, keys
from tests.store.virtual import in_virtual_time


def calls(count):
    return [(number,) for number in range(count)]


def ids(results):
    return [each.id for each in results]


@in_virtual_time
async def test_tasks_beyond_one_step_are_added_and_listed_in_order(cluster):
    (jobs, task), count = app(cluster), bulk_put.STEP_WRITES // 5 + 1
    added = await task.using(priority=7, delay=60).enqueue_many(calls(count))
    assert [(each.priority, each.delay) for each in cluster.changes] == [(7, 60)] * 2
    first = await jobs.results("waiting", limit=listing.BATCH + 1)
    assert len(first) == listing.BATCH + 1
    assert ids(first + await jobs.results("waiting", after=first[-1])) == ids(added)


@in_virtual_time
async def test_running_tasks_beyond_a_batch_are_listed_after_postponed_ones(cluster, monkeypatch):
    async def work(number):
        if number < 4:
            raise RetryLater(60)
        await asyncio.sleep(2)

    monkeypatch.setattr(listing, "BATCH", 2)
    monkeypatch.setattr(listing, "CLAIMS_BATCH", 3)
    jobs, task = app(cluster, work, concurrency=4)
    added = await task.enqueue_many(calls(8))
    async with jobs:
        await asyncio.sleep(1)
        assert ids(await jobs.results("running")) == ids(added[4:])
        assert ids(await jobs.results("waiting")) == ids(added[:4])


@pytest.mark.slow
@in_virtual_time
async def test_failed_tasks_beyond_a_page_are_listed_and_requeued(cluster):
    jobs, task = app(cluster, fail)
    added = await task.enqueue_many(calls(max(dead_letters.PAGE, listing.BATCH) + 2))
    async with jobs:
        await asyncio.sleep(2)
    assert ids(await jobs.results("failed")) == ids(added)
    assert await task.queue.discard(added.pop().id) == 1
    assert await task.queue.revive() == len(added)
    assert ids(await jobs.results("waiting")) == ids(added)


@in_virtual_time
async def test_waits_beyond_the_limit_of_readers_do_not_delay_another(cluster):
    jobs, task = app(cluster)
    late = await task.using(delay=5).enqueue(1)
    async with jobs, asyncio.TaskGroup() as group:
        for _ in range(result.MAX_READING_WAITS + 1):
            group.create_task(late.wait())
        assert await (await task.enqueue(2)).wait(timeout=1) == 2


@in_virtual_time
async def test_sweep_closes_orphans_beyond_a_page_in_each_queue(cluster, monkeypatch):
    monkeypatch.setattr(records, "PAGE", 2)
    jobs, first = app(cluster)
    for task in (first, jobs.task(queue="other/queue")(fail)):
        for key in "abcd":
            await task.using(unique=key).enqueue(1)
        await jobs.store.delete_range(task.queue.entries)
    await jobs.store.delete_range(f"{registered.NAME}/results/")
    async with jobs:
        await asyncio.sleep(registered.SWEEP_SECONDS + 2)
    assert await keys(jobs) == []


@in_virtual_time
async def test_clear_frees_the_arguments_of_tasks_one_page_at_a_time(cluster):
    (jobs, task), count = app(cluster), cancellation.TASKS_PAGE + 1
    await task.enqueue_many([("argument",)] * count)
    cluster.reset_counts()
    assert (await task.queue.clear(), len(cluster.changes)) == (count, 2)
    assert not any(b"argument" in kv.value for kv in (await jobs.store.range()).kvs)
