"""Idle consumers start many entries together, and a few entries as cheaply as one by one."""

import asyncio

import pytest

from clusterconsensus.store import WaitTimeoutError
from tests.store.virtual import in_virtual_time, stop

COMMIT_SECONDS = 0.1


async def idle_consumers(cluster, processes, count, timeout=None):
    """Return tasks that each hold one entry, and the times at which they start by its id."""
    starts = {}

    async def consume(store):
        async with store.queue("q", ttl=600).take(timeout=timeout) as entry:
            assert entry.id not in starts
            starts[entry.id] = store.now()
            await asyncio.sleep(100)

    stores = [cluster.process() for _ in range(processes)]
    tasks = [asyncio.create_task(consume(store)) for store in stores for _ in range(count)]
    await asyncio.sleep(0.5)
    for store in stores:
        store.response_seconds = COMMIT_SECONDS
    cluster.reset_counts()
    return tasks, starts


@pytest.mark.slow
@pytest.mark.parametrize(("processes", "count"), [(1, 128), (4, 32)])
@in_virtual_time
async def test_idle_consumers_start_a_burst_within_a_few_commits(cluster, processes, count):
    tasks, starts = await idle_consumers(cluster, processes, count)
    producer = cluster.process()
    ids, began = await producer.queue("q").put_many([""] * 128), producer.now()
    await asyncio.sleep(15)
    assert sorted(starts) == ids
    assert max(starts.values()) - began < 10 * COMMIT_SECONDS
    await stop(*tasks)


@pytest.mark.slow
@pytest.mark.parametrize(("entries", "most_claims"), [(1, 2), (2, 4), (20, 41)])
@in_virtual_time
async def test_few_entries_do_not_make_all_idle_consumers_claim(cluster, entries, most_claims):
    tasks, starts = await idle_consumers(cluster, 1, 200)
    for bursts in (1, 2, 3):
        await cluster.process().queue("q").put_many([""] * entries)
        await asyncio.sleep(2)
        claims = [change for change in cluster.changes if type(change).__name__ == "Take"]
        assert len(starts) == bursts * entries
        assert len(claims) <= bursts * most_claims
    await stop(*tasks)


@in_virtual_time
async def test_consumers_that_miss_a_burst_time_out_and_leave_nothing(cluster):
    tasks, starts = await idle_consumers(cluster, 1, 30, timeout=5)
    await cluster.process().queue("q").put_many([""] * 9)
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert (len(starts), sum(isinstance(each, WaitTimeoutError) for each in outcomes)) == (9, 21)
    assert not cluster.state.leases.by_id


@pytest.mark.parametrize("commits", [0.5, 1.5, 3.5])
@in_virtual_time
async def test_consumers_that_are_cancelled_in_a_burst_give_their_entries_back(cluster, commits):
    tasks, _ = await idle_consumers(cluster, 1, 30)
    store = cluster.process()
    await store.queue("q").put_many([""] * 30)
    await asyncio.sleep(commits * COMMIT_SECONDS)
    await stop(*tasks)
    await asyncio.sleep(1)
    assert (await store.queue("q").size(), cluster.state.leases.by_id) == (30, {})
