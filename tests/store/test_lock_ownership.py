"""Which task may release a lock that was acquired by a task that has since ended."""

import asyncio
import contextlib

import pytest

from tests.store.virtual import hold, in_virtual_time, started, stop


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


WRAPPERS = {
    "task": asyncio.create_task,
    "wait_for": lambda work: asyncio.wait_for(work, 100),
    "shield": asyncio.shield,
    "gather": asyncio.gather,
    "wait": lambda work: asyncio.wait([asyncio.create_task(work)]),
    "group": in_group,
}


@pytest.mark.parametrize("release_in_helper", [False, True])
@pytest.mark.parametrize("wrapper", WRAPPERS)
@in_virtual_time
async def test_only_the_caller_of_the_successful_helper_releases(
    cluster, wrapper, release_in_helper
):
    lock, wrap, released = cluster.process().lock("x"), WRAPPERS[wrapper], []

    async def acquire():
        await lock.acquire(timeout=0)

    async def release(name):
        with contextlib.suppress(RuntimeError):
            await lock.release()
            released.append(name)

    async def job(name, delay, seconds):
        await asyncio.sleep(delay)
        await wrap(acquire())
        await asyncio.sleep(seconds)
        await (wrap(release(name)) if release_in_helper else release(name))

    await asyncio.gather(job("winner", 0, 5), job("loser", 1, 0))
    assert released == ["winner"]


@pytest.mark.parametrize("concurrent", [False, True])
@in_virtual_time
async def test_later_request_releases_although_another_request_failed(cluster, concurrent):
    lock = cluster.process().lock("x")

    async def begin():
        if acquired := await lock.acquire(timeout=0):
            await asyncio.sleep(1 if concurrent else 0)
        return acquired

    async def end():
        assert lock.held
        await lock.release()

    first, second = await started(begin()), await started(begin())
    await asyncio.sleep(2)
    assert (await first, await second) == (True, False)
    await (await started(end()))
    assert await lock.contenders() == []


@in_virtual_time
async def test_failed_task_cannot_release_a_hold_that_began_after_its_failure(cluster):
    lock = cluster.process().lock("x")
    other = await started(hold(cluster.process().lock("x")))

    async def clean_up():
        assert not lock.held
        with pytest.raises(RuntimeError, match="not held by this task"):
            await lock.release()

    async def loser():
        assert not await lock.acquire(timeout=0)
        await asyncio.sleep(1)
        await clean_up()
        await (await started(clean_up()))

    async def helper():
        await lock.acquire()

    task = await started(loser())
    await stop(other)
    await asyncio.create_task(helper())
    await task
    await lock.release()
