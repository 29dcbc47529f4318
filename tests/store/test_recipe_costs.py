"""The cost of a recipe does not depend on how many tasks or processes compete."""

import asyncio
from collections import defaultdict
from itertools import pairwise
from unittest.mock import Mock

import pytest

from clusterconsensus.store.model.atomic_operations import RenewLeases
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.store.model.operations import Put
from tests.store.virtual import hold, in_virtual_time, started, stop

competitors = pytest.mark.parametrize("kind", ["tasks", "processes"])


def stores(cluster, kind, count):
    if kind == "tasks":
        return [cluster.process()] * count
    return [cluster.process() for _ in range(count)]


@competitors
@in_virtual_time
async def test_addition_costs_one_change(cluster, kind):
    await asyncio.gather(*(store.counter("x").add() for store in stores(cluster, kind, 200)))
    assert (len(cluster.changes), cluster.reads) == (200, 0)


@in_virtual_time
async def test_uncontended_cycle_costs_two_changes_and_nothing_else(cluster):
    store = cluster.process()
    await store.queue("x").put("entry")
    for block in (store.lock("x"), store.queue("x").take()):
        cluster.reset_counts()
        await hold(block, 0)
        await asyncio.sleep(20)
        assert (len(cluster.changes), cluster.reads, cluster.watches) == (2, 0, 0)


@pytest.mark.slow
@competitors
@pytest.mark.parametrize("limit", [1, 3])
@in_virtual_time
async def test_release_wakes_a_bounded_number_of_waiters(cluster, kind, limit):
    first = await started(hold(cluster.process().semaphore("x", limit, ttl=600)))
    waiting = stores(cluster, kind, 100)
    tasks = [asyncio.create_task(hold(store.semaphore("x", limit, ttl=600))) for store in waiting]
    await asyncio.sleep(1)
    cluster.reset_counts()
    await stop(first)
    await asyncio.sleep(1)
    assert len(cluster.changes) == 1
    assert 1 <= cluster.reads <= limit
    await stop(*tasks)


@pytest.mark.slow
@competitors
@in_virtual_time
async def test_entry_costs_four_changes_with_many_idle_consumers(cluster, kind):
    async def consume(store):
        while True:
            async with store.queue("x", ttl=600).take() as entry:
                delays.append(store.now() - float(entry.value))

    delays, producer = [], cluster.process()
    tasks = [asyncio.create_task(consume(store)) for store in stores(cluster, kind, 100)]
    await asyncio.sleep(0.5)
    cluster.reset_counts()
    for _ in range(20):
        await producer.queue("x").put(str(producer.now()))
        await asyncio.sleep(0.1)
    assert len(delays) == 20
    assert max(delays) < 0.01
    assert len(cluster.changes) <= 4 * 20
    await stop(*tasks)


@in_virtual_time
async def test_idle_consumers_of_a_quiet_queue_do_not_poll(cluster):
    tasks = [await started(hold(cluster.process().queue("x").take())) for _ in range(12)]
    await asyncio.sleep(2)
    cluster.reset_counts()
    await asyncio.sleep(50)
    assert (cluster.reads, cluster.watches) == (0, 0)
    await stop(*tasks)


@in_virtual_time
async def test_consumer_that_waits_behind_others_rarely_watches_a_busy_queue(cluster):
    waiter = await started(hold(cluster.process().queue("x", ttl=600).take()))
    behind = cluster.process()
    behind.watch_range = watch_range = Mock(wraps=behind.watch_range)
    tasks = [waiter, await started(hold(behind.queue("x", ttl=600).take()))]
    keys = QueueKeys(b"x")
    for number in range(100):  # entries that are claimed before the first consumer sees them
        await asyncio.sleep(0.29)
        name = b"%020d" % number
        await cluster.apply(Put(keys.claims + name, b""))
        await cluster.apply(Put(keys.entries + name, b""))
    assert not any(task.done() for task in tasks)
    assert watch_range.call_count == 1 + 3  # its blocker, and the queue every ten seconds
    await stop(*tasks)


@pytest.mark.slow
@in_virtual_time
async def test_thousand_leases_are_renewed_in_one_change(cluster):
    store = cluster.process()
    leases = await asyncio.gather(*(store.lease(4).start() for _ in range(1000)))
    cluster.reset_counts()
    await asyncio.sleep(5.5)
    assert all(lease.alive for lease in leases)
    assert len(cluster.changes) == 5


@pytest.mark.parametrize("ttl", [2, 7, 30])
@in_virtual_time
async def test_processes_of_a_host_renew_together_and_never_later(cluster, ttl):
    leases, interval, renewals = [], ttl / 4, defaultdict(list)
    apply, clock = cluster.apply, asyncio.get_running_loop().time

    async def record(change):
        if isinstance(change, RenewLeases):
            renewals[change.ids].append(clock())
        return await apply(change)

    cluster.apply = record
    for _ in range(12):
        leases.append(await cluster.process().lease(ttl).start())
        await asyncio.sleep(interval / 12)
    await asyncio.sleep(20 * interval)
    assert len(renewals) == 12
    for times in renewals.values():
        assert len(times) <= 22
        assert max(later - earlier for earlier, later in pairwise(times)) < interval + 0.005
    last = [times[-1] for times in renewals.values()]
    assert max(last) - min(last) < 0.005
    assert all(lease.alive for lease in leases)


@in_virtual_time
async def test_refreshed_key_keeps_one_lease(cluster):
    store = cluster.process()
    async with store.lease(10) as lease:
        await store.put("x", "", lease=lease)
        for _ in range(10):
            await store.put("x", "", ttl=600)
        assert set(cluster.state.leases) == {lease.id, (await store.entry("x")).lease}


@pytest.mark.slow
@in_virtual_time
async def test_release_of_a_large_semaphore_does_not_make_every_process_read(cluster):
    async def enter(number):
        async with cluster.process().semaphore("x", 20, ttl=600):
            entered.append(number)
            await asyncio.sleep(1000)

    entered = []
    tasks = [await started(enter(number)) for number in range(70)]
    for released, number in enumerate([0, 1, 21, 10], 1):
        cluster.reset_counts()
        await started(stop(tasks[number]))
        assert entered == list(range(20 + released))
        assert released == 1 or cluster.reads <= 20  # the first reveals all blockers
    await stop(*tasks)
