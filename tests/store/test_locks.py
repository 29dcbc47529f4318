"""Lock ownership among processes, and among the tasks that share a lock object."""

import asyncio
import contextlib
import os
import random
import socket

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_MEMBER_LEVEL
from clusterconsensus.store import LeaseLostError
from tests.store.memory import MemoryStore
from tests.store.virtual import EPOCH, hold, in_virtual_time, only_at_levels, started, stop


@pytest.mark.essential
@pytest.mark.parametrize("limit", [1, 3, 18, "readers"])
@in_virtual_time
async def test_exactly_the_front_of_the_queue_holds_as_others_come_and_go(cluster, limit):
    rng, stores = random.Random(1), [cluster.process() for _ in range(3)]
    queue, inside = {}, set()

    async def work(lock):
        async with lock:
            inside.add(asyncio.current_task())
            await asyncio.sleep(1000)

    def make(name, reads):
        store = rng.choice(stores)
        if limit != "readers":
            return store.semaphore(name, limit, ttl=600)
        return (store.read_lock if reads else store.write_lock)(name, ttl=600)

    nested = [await started(hold(make("x/nested", False))) for _ in range(3)]
    for step in range(100):
        if step == 60:
            await stop(*nested)
        if step < 25 or rng.random() < 0.45:
            reads = rng.random() < 0.7
            queue[await started(work(make("x", reads)))] = reads
        else:
            task = rng.choice(list(queue)[: rng.choice((1, 3, 100))])
            del queue[task]
            await stop(task)
            await asyncio.sleep(0.1)
        count = max(1, [*queue.values(), False].index(False)) if limit == "readers" else limit
        assert inside & set(queue) == set(list(queue)[:count])
    await stop(*queue)


@in_virtual_time
async def test_waiter_whose_key_is_deleted_joins_again(cluster):
    store = cluster.process()
    await store.put("lock/x/holder", "")

    async def work():
        async with store.lock("x") as lock:
            return lock.token

    waiter = asyncio.create_task(work())
    await asyncio.sleep(0.02)
    assert await store.delete_range("lock/") == 2
    assert await waiter > 4


@in_virtual_time
async def test_short_block_reports_that_its_key_was_deleted(cluster):
    store = cluster.process()
    with pytest.raises(LeaseLostError, match="key was deleted"):
        async with store.lock("x") as lock:
            await store.delete(lock.key)


@in_virtual_time
async def test_holder_notices_a_deletion_that_was_compacted(cluster):
    store = cluster.process()
    kept, deleted = store.lock("kept"), store.lock("deleted")
    await kept.acquire()
    await deleted.acquire()
    await store.delete(deleted.key)
    await store.compact(await store.put("noise", ""))
    await asyncio.sleep(0.1)
    assert (kept.held, deleted.held) == (True, False)
    with pytest.raises(LeaseLostError):
        await hold(deleted.holding())
    assert asyncio.current_task().cancelling() == 0


def test_subtasks_and_threads_see_the_hold_but_cannot_release_it():
    async def main():
        store = MemoryStore()
        store.now = asyncio.get_running_loop().time
        async with store, store.lock("x", ttl=600) as lock:

            def look():
                return lock.held, lock.token, lock.key

            async def subtask():
                with pytest.raises(RuntimeError, match="not held by this task"):
                    await lock.release()
                return look()

            without_context = asyncio.get_running_loop().run_in_executor(None, look)
            seen = await asyncio.gather(subtask(), asyncio.to_thread(look), without_context)
            assert seen == [(True, lock.token, lock.key)] * 3

    asyncio.run(main())


@in_virtual_time
async def test_subtask_sees_the_hold_of_its_own_parent(cluster):
    semaphore = cluster.process().semaphore("x", 2)

    async def look(seconds):
        await asyncio.sleep(seconds)
        return semaphore.held and semaphore.token

    async def work():
        async with semaphore:
            assert await asyncio.create_task(look(1)) == semaphore.token
            outliving = asyncio.create_task(look(0.5))
        assert await outliving is False

    await asyncio.gather(*(work() for _ in range(4)))


@pytest.mark.parametrize("in_helper", [False, True])
@in_virtual_time
async def test_task_whose_acquire_failed_cannot_release(cluster, in_helper):
    lock = cluster.process().lock("x")

    async def helper():
        return await lock.acquire()

    async def contend():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(
                asyncio.create_task(helper() if in_helper else lock.acquire()), 1
            )
        return lock.held

    async def winner():
        assert await contend()
        await asyncio.sleep(5)
        await asyncio.shield(lock.release())

    task = await started(winner())
    assert not await contend()
    with pytest.raises(RuntimeError, match="not held by this task"):
        await lock.release()
    await task
    assert await lock.contenders() == []


@in_virtual_time
async def test_describe_names_the_process_and_when_it_began_to_hold(cluster):
    store = cluster.process()
    first = await started(hold(store.lock("x"), 20))
    second = await started(hold(store.lock("x", value="second")))
    holder, waiter = await store.lock("x").describe()
    assert (holder.holds, holder.value, waiter.holds, waiter.value) == (True, b"", False, b"second")
    assert holder.owner == f"{socket.gethostname()}:{os.getpid()}"
    await first
    await asyncio.sleep(3)
    [holder] = await store.lock("x").describe()
    assert holder.since == pytest.approx(EPOCH + 20, abs=0.1)
    await store.put(f".owners/{holder.lease:016x}", b'{"owner": "\xff"}')
    assert (await store.lock("x").describe())[0].since is None
    await stop(second)


@only_at_levels(OLDEST_MEMBER_LEVEL, reason="the test upgrades the cluster")
async def test_holders_and_waiters_continue_when_the_level_rises(cluster):
    store = cluster.process()
    tasks = [await started(hold(store.lock("x"), 15)) for _ in range(2)]
    tasks.append(await started(hold(store.queue("x").take(), 0)))
    cluster.level = FEATURE_LEVEL
    await store.queue("x").put("entry", delay=5)
    await asyncio.gather(*tasks)
    assert 30 < store.now() < 31
    assert not (await store.range()).kvs


@in_virtual_time
async def test_burst_of_waiters_joins_in_bounded_waves(cluster, monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.recipes.lock.MAX_JOINING", 4)
    store = cluster.process()
    store.response_seconds = 1
    tasks = [asyncio.create_task(hold(store.lock("x"), 0)) for _ in range(10)]
    await asyncio.sleep(0.5)
    assert len(cluster.changes) == 4
    await asyncio.gather(*tasks)
