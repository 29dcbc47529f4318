"""A cancellation that a job causes fails only that job. The tests run in virtual time."""

import asyncio
import contextlib
import contextvars
import itertools
import logging

import pytest

from clusterconsensus.jobs import Jobs, TaskFailedError
from clusterconsensus.jobs.runner import RESTART_SECONDS
from clusterconsensus.store.running.executor import await_job
from tests.store.virtual import in_virtual_time, started

KINDS = ["queue.run", "schedule.run", "jobs.queue", "jobs.schedule", "jobs.task"]


async def stream():
    async with asyncio.timeout(1):
        yield


async def read_slowly():
    async with contextlib.aclosing(stream()) as items:
        async for _ in items:
            await asyncio.sleep(2)


async def leave_a_timer():
    asyncio.get_running_loop().call_later(1.5, asyncio.current_task().cancel)


async def cancel_and_return():
    asyncio.current_task().cancel()


@contextlib.asynccontextmanager
async def running(kind, store, job):
    """Run a job at least three times in one loop."""
    jobs, queue = Jobs(store, concurrency=1), store.queue("x", int, max_tries=1)
    await queue.put_many([1, 2, 3])
    if kind.endswith(".run"):
        source = queue if kind == "queue.run" else store.schedule("x", every=1)
        loop = await started(source.run(job))
        yield
        await source.stop()
        await loop
        return
    if kind == "jobs.queue":
        jobs.queue("x", int, max_tries=1, time_limit=60, stop_at_limit=True)(job)
    elif kind == "jobs.schedule":
        jobs.schedule("x", every=1)(job)
    else:
        await jobs.task(name="x", max_tries=1)(job).enqueue_many([(1,), (2,), (3,)])
    async with jobs:
        yield


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("first", [read_slowly, leave_a_timer, cancel_and_return])
@in_virtual_time
async def test_cancellation_by_a_job_reaches_no_other_job(cluster, caplog, kind, first):
    async def job(tick):
        number = next(numbers)
        await (asyncio.sleep(2) if number else first())
        done.append(number)

    numbers, done = itertools.count(), []
    async with running(kind, cluster.process(), job):
        await asyncio.sleep(8)
    fails = first is read_slowly
    assert [each for each in done if each < 3] == ([1, 2] if fails else [0, 1, 2])
    assert ("the job was cancelled" in caplog.text) == fails


@in_virtual_time
async def test_cancelled_task_uses_its_tries_and_keeps_the_error(cluster):
    jobs, runs = Jobs(cluster.process()), []

    @jobs.task(name="relay", max_tries=2, backoff=0)
    async def relay():
        runs.append(None)
        await read_slowly()

    async with jobs:
        with pytest.raises(TaskFailedError, match="the job was cancelled"):
            await (await relay.enqueue()).wait(timeout=20)
    assert len(runs) == 2


@pytest.mark.parametrize("steps", range(4))
@in_virtual_time
async def test_cancellation_of_run_ends_it_also_at_the_end_of_a_job(cluster, steps):
    async def job(entry):
        asyncio.get_running_loop().call_soon(loop.cancel)
        for _ in range(steps):
            await asyncio.sleep(0)

    queue = cluster.process().queue("x")
    loop = await started(queue.run(job))
    await queue.put("")
    await asyncio.wait([loop], timeout=5)
    assert loop.cancelled()


@in_virtual_time
async def test_loop_that_is_cancelled_without_a_stop_is_logged_and_restarted(cluster, caplog):
    jobs, done = Jobs(cluster.process(), concurrency=1), []

    @jobs.queue("x")
    async def job(value: int):
        done.append(value)

    async with jobs:
        await asyncio.sleep(1)
        [loop] = jobs.internals.runner.group.loops
        loop.task.cancel()
        await job.put(1)
        await asyncio.sleep(RESTART_SECONDS + 1)
    assert done == [1]
    assert caplog.text.count("the loop of queue 'x' was cancelled") == 1


@in_virtual_time
async def test_error_outside_the_loops_is_logged_and_ends_the_worker(cluster, caplog):
    jobs, ends = Jobs(cluster.process()), []
    jobs.schedule("x", every=1)(leave_a_timer)
    jobs.internals.on_start, jobs.internals.on_end = lambda runner: 1 / 0, ends.append
    async with jobs:
        await asyncio.sleep(1)
    assert list(map(type, ends)) == [ZeroDivisionError]
    assert "ZeroDivisionError" in caplog.text


@in_virtual_time
async def test_job_owns_the_locks_of_its_loop_and_of_earlier_jobs(cluster):
    async def job(entry):
        with pytest.raises(RuntimeError, match="not reentrant"):
            await lock.acquire(timeout=1)
        await lock.release()
        held.append(await lock.acquire())
        if entry.value == 2:
            await queue.stop()

    store, held = cluster.process(), []
    queue, lock = store.queue("x", int), store.lock("leader")
    await queue.put_many([1, 2])
    async with asyncio.timeout(20), lock:
        await queue.run(job)
    assert held == [True, True]
    assert await cluster.process().lock("leader").acquire(timeout=0)


@in_virtual_time
async def test_job_that_ends_just_before_a_cancellation_is_acknowledged(cluster):
    async def job(entry):
        done.set()

    queue, done = cluster.process().queue("x"), asyncio.Event()
    id = await queue.put("")
    loop = asyncio.create_task(queue.run(job))
    await done.wait()
    loop.cancel()
    await asyncio.sleep(5)
    assert (loop.cancelled(), await queue.status(id)) == (True, None)


@in_virtual_time
async def test_timeout_at_the_end_of_a_job_leaves_no_cancellation(cluster):
    async with asyncio.timeout(None) as limit:
        await await_job(limit.reschedule, 0)
    await asyncio.sleep(1)
    assert (limit.expired(), asyncio.current_task().cancelling()) == (True, 0)


@in_virtual_time
async def test_failure_of_a_task_is_logged_with_its_context_variables(cluster, caplog, monkeypatch):
    jobs, tenant, seen = Jobs(cluster.process()), contextvars.ContextVar("tenant"), []

    @jobs.task(name="bill", max_tries=1)
    async def bill():
        tenant.set("a")
        raise ValueError

    filters = [lambda record: seen.append((record.levelno, tenant.get(None)))]
    monkeypatch.setattr(caplog.handler, "filters", filters)
    async with jobs:
        await bill.enqueue()
        await asyncio.sleep(5)
    assert (logging.ERROR, "a") in seen
