"""Which hold a task or thread sees when it has not acquired the shared lock object itself."""

import asyncio
import contextvars

import pytest

from tests.store.virtual import hold, in_virtual_time, started, stop


async def held_without_task(lock, context):
    """Read ``held`` as a thread does: with a context, but outside any task."""
    result = asyncio.Future()
    result.get_loop().call_soon(lambda: result.set_result(lock.held), context=context)
    return await result


async def acquire(lock):
    return await lock.acquire(timeout=0)


async def held(lock):
    return lock.held


async def detached(work):
    """Return the result of a task that no other task awaits."""
    return (await started(work)).result()


@in_virtual_time
async def test_thread_sees_no_hold_that_may_belong_to_another_task(cluster):
    lock = cluster.process().semaphore("x", 2)
    async with lock:
        former = contextvars.copy_context()
    first = await started(hold(lock))
    assert await held_without_task(lock, contextvars.Context())
    assert not await held_without_task(lock, former)
    second = await started(hold(lock))
    assert not await held_without_task(lock, contextvars.Context())
    await stop(first, second)


@in_virtual_time
async def test_task_that_may_have_started_a_failed_acquire_cannot_adopt(cluster):
    lock = cluster.process().lock("x")
    await hold(lock, 0)
    assert await detached(acquire(lock))
    assert lock.held
    assert not await detached(acquire(lock))
    with pytest.raises(RuntimeError, match="not held by this task"):
        await lock.release()
    assert not await held_without_task(lock, contextvars.copy_context())


@in_virtual_time
async def test_after_a_failed_acquire_only_the_heir_can_adopt(cluster):
    lock = cluster.process().lock("x")
    assert await asyncio.create_task(acquire(lock))
    assert await detached(held(lock))
    assert not await detached(acquire(lock))
    assert not await detached(held(lock))
    assert lock.held


@pytest.mark.parametrize(("waited", "changes"), [(1, 4), (3, 5)])
@in_virtual_time
async def test_owner_record_is_corrected_after_a_long_wait_and_removed(cluster, waited, changes):
    store = cluster.process()
    first = await started(hold(store.lock("x", ttl=100), waited))
    await hold(store.lock("x", ttl=100), 3)
    await first
    assert len(cluster.changes) == changes
    assert not (await store.range()).kvs


@in_virtual_time
async def test_lock_object_forgets_the_tasks_that_have_released_it(cluster):
    lock = cluster.process().lock("x")
    await asyncio.gather(hold(lock, 0), hold(lock, 0))
    assert not lock._holders._owned
