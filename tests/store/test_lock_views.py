"""``async with lock as held`` describes one acquisition, to every task and thread."""

import asyncio
import contextvars

import pytest

from clusterconsensus.store import LeaseLostError, Lock
from tests.store.virtual import hold, in_virtual_time, started, stop


async def token_in_thread(lock, context=None):
    """Return the token as a thread sees it, or None: outside any task, by default in no context."""

    def read():
        try:
            result.set_result(lock.token if lock.held else None)
        except LeaseLostError as error:
            result.set_exception(error)

    result = asyncio.Future()
    result.get_loop().call_soon(read, context=context or contextvars.Context())
    return await result


async def end_block(store, held, ending):
    if ending == "lost":
        await store.delete(held.key)
        await asyncio.sleep(100)
    elif ending == "timed out":
        await asyncio.wait_for(asyncio.sleep(100), 1)
    elif ending == "cancelled":
        asyncio.current_task().cancel()
        await asyncio.sleep(100)


@pytest.mark.parametrize("ending", ["released", "lost", "timed out", "cancelled"])
@pytest.mark.parametrize("acquire_in_helper", [False, True])
@in_virtual_time
async def test_former_holder_never_sees_its_successor(cluster, ending, acquire_in_helper):
    store = cluster.process()
    lock, former = store.lock("x"), []

    async def first():
        async with lock as held:
            former.extend([held, contextvars.copy_context()])
            assert await token_in_thread(held) == await token_in_thread(lock) == held.token
            await end_block(store, held, ending)

    async def helper():
        await lock.acquire()

    await asyncio.gather(first(), return_exceptions=True)
    view, context = former
    await (asyncio.create_task(helper()) if acquire_in_helper else lock.acquire())
    assert lock.held
    assert (view.held, view.key) == (False, b"")
    with pytest.raises(LeaseLostError):
        _ = view.token
    with pytest.raises(RuntimeError, match="not held"):
        await view.release()
    assert await token_in_thread(view) is await token_in_thread(view, context) is None
    if ending == "released":
        assert await token_in_thread(lock) == lock.token
    else:
        assert await token_in_thread(lock) is await token_in_thread(lock, context) is None
    await lock.release()


@in_virtual_time
async def test_release_during_a_cancellation_ends_the_inference_for_threads(cluster):
    lock = cluster.process().lock("x")

    async def first():
        await lock.acquire()
        try:
            await asyncio.sleep(100)
        finally:
            await lock.release()

    await stop(await started(first()))
    async with lock as held:
        assert await token_in_thread(lock) is None
        assert await token_in_thread(held) == held.token


@in_virtual_time
async def test_views_of_a_semaphore_keep_their_own_tokens(cluster):
    semaphore, views = cluster.process().semaphore("x", 3), []

    async def work():
        async with semaphore as held:
            views.append((held, held.token))
            await asyncio.sleep(100)

    tasks = [await started(work()) for _ in range(2)]
    async with semaphore as own:
        assert len({own.token, *(token for _, token in views)}) == 3
        for view, token in views:
            assert view.token == await token_in_thread(view) == token
            with pytest.raises(RuntimeError, match="not held by this task"):
                await view.release()
    await stop(*tasks)


@pytest.mark.parametrize("through_view", [False, True])
@in_virtual_time
async def test_view_follows_a_block_that_releases_and_acquires_again(cluster, through_view):
    lock = cluster.process().lock("x")
    async with lock as held:
        first, used = held.token, held if through_view else lock
        await used.release()
        assert not held.held
        assert await used.acquire()
        assert held.token == lock.token > first
    assert await lock.contenders() == []


@in_virtual_time
async def test_view_is_a_lock_that_can_be_used_again(cluster):
    async def fail(view):
        assert not await view.acquire(timeout=0)
        assert not view.held

    async with cluster.process().lock("x") as view:
        assert isinstance(view, Lock)
        first = view.token
        await asyncio.create_task(fail(view))
        assert [each.token for each in await view.describe()] == [first]
    async with view as again:
        assert view.token == again.token > first
    assert await view.acquire()
    async with view.holding() as held:
        assert held.lease.id == view.lease.id
    assert await view.contenders() == []


@in_virtual_time
async def test_release_returns_after_its_timeout_and_continues(cluster):
    store = cluster.process()
    lock, began = store.lock("x", ttl=60), store.now()
    await lock.acquire()
    store.is_partitioned = True
    await lock.release(timeout=2)
    assert store.now() - began < 3
    store.is_partitioned = False
    await hold(cluster.process().lock("x", timeout=40), 0)


@in_virtual_time
async def test_wait_lost_times_out(cluster):
    async with cluster.process().lease(10) as lease:
        for timeout in (0, 30):
            with pytest.raises(TimeoutError, match="was not lost within"):
                await lease.wait_lost(timeout=timeout)
        lease.internals.lose("the test ended it")
        await lease.wait_lost(timeout=0)


@in_virtual_time
async def test_view_shows_a_later_acquisition_only_to_the_caller_that_made_it(cluster):
    store = cluster.process()
    lock = store.lock("x")
    await lock.acquire()
    async with lock.holding() as view:
        context = contextvars.copy_context()
        assert view.lease is lock.lease is store.leases[view.lease.id]
        await lock.release()
        await lock.acquire()
        assert view.token == await token_in_thread(view, contextvars.copy_context()) == lock.token
        assert await token_in_thread(view) is await token_in_thread(view, context) is None
        await view.release()
    successor = await started(hold(view))
    assert not view.held
    assert await token_in_thread(view) is await token_in_thread(view, context) is None
    await stop(successor)
