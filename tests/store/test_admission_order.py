"""Locks admit exactly the contenders that a model admits, whichever holder or waiter leaves."""

import asyncio
import itertools

import pytest

from clusterconsensus.store.model.layout import MAX_BLOCKERS
from tests.store.virtual import hold, in_virtual_time, started, stop


async def check(locks, departures, admitted):
    """Let the locks contend in order. ``admitted`` selects the holders among the remaining ones."""
    holders, tasks = set(), {}

    async def contend(index):
        async with locks[index]:
            holders.add(index)
            await asyncio.Future()

    for index in range(len(locks)):
        tasks[index] = asyncio.create_task(contend(index))
        await asyncio.sleep(0.01)
    for index in departures:
        await stop(tasks.pop(index))
        holders.discard(index)
        await asyncio.sleep(0.1)
        assert holders == set(admitted(list(tasks))), (locks, departures, index)
        described = await locks[0].describe(limit=len(locks))
        assert [each.holds for each in described] == [each in holders for each in tasks]
    await stop(*tasks.values())


@in_virtual_time
@pytest.mark.parametrize("kinds", [*map("".join, itertools.product("rw", repeat=4))])
async def test_readers_wait_only_for_earlier_writers(cluster, kinds):
    def admitted(queue):
        return list(itertools.takewhile(lambda index: kinds[index] == "r", queue)) or queue[:1]

    store = cluster.process()
    create = {"r": store.read_lock, "w": store.write_lock}
    for departures in itertools.permutations(range(3)):
        await check([create[kind]("name") for kind in kinds], departures, admitted)


@pytest.mark.slow_with(limit=[MAX_BLOCKERS + 1])
@in_virtual_time
@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.parametrize("limit", [1, 2, MAX_BLOCKERS + 1])
async def test_semaphore_admits_the_oldest_contenders(cluster, limit, processes):
    stores = [cluster.process() for _ in range(processes)]
    for departures in itertools.permutations(sorted({0, limit - 1, limit}), 2):
        locks = [stores[index % processes].semaphore("name", limit) for index in range(limit + 3)]
        await check(locks, departures, lambda queue: queue[:limit])


@in_virtual_time
@pytest.mark.parametrize("kind", ["read_lock", "write_lock"])
async def test_waiter_finds_the_holder_beyond_a_page_of_other_keys(cluster, kind):
    store = cluster.process()
    holder = await started(hold(store.write_lock("name")))
    others = [await started(hold(store.read_lock("name/inner"))) for _ in range(9)]
    leaving = await started(hold(store.write_lock("name")))
    waiter = await started(hold(getattr(store, kind)("name"), 0))
    await stop(leaving)
    await asyncio.sleep(1)
    assert not waiter.done()
    assert len(await store.write_lock("name").describe(limit=2)) == 2
    await stop(holder)
    await asyncio.wait_for(waiter, 1)
    await stop(*others)
