"""Delays, retries and idle consumers of work queues."""

import asyncio
import contextlib

import pytest

from clusterconsensus.store import LeaseLostError, WaitTimeoutError
from clusterconsensus.store.model.operations import SetQuota
from tests.store.virtual import hold, in_virtual_time, started, stop


@pytest.mark.essential
@in_virtual_time
async def test_delayed_entries_are_delivered_when_they_are_due(cluster):
    times, queue = {}, cluster.process().queue("x")

    async def consume(store):
        async with store.queue("x").take() as entry:
            times[int(entry.value)] = store.now()

    tasks = [await started(consume(cluster.process())) for _ in range(4)]
    began = asyncio.get_running_loop().time()
    for delay in (70, 3, 0, 5):
        await queue.put(str(delay), delay=delay)
    await asyncio.gather(*tasks)
    assert list(times) == [0, 3, 5, 70]
    assert all(0 <= time - began - delay < 0.2 for delay, time in times.items())
    assert len(cluster.state.space.keys) == 0


@in_virtual_time
async def test_backoff_doubles_up_to_its_limit(cluster):
    store, times = cluster.process(), []
    queue = store.queue("x", backoff=2, max_backoff=10)
    await queue.put("bad")
    for _ in range(5):
        with contextlib.suppress(ValueError):
            async with queue.take() as entry:
                times.append(round(store.now()))
                int(entry.value)
    assert times == [0, 2, 6, 14, 24]
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=0))
    assert await queue.dead() == [b"bad"]


@in_virtual_time
async def test_abandoned_delivery_is_not_counted(cluster):
    queue, tries = cluster.process().queue("x", max_tries=3), []
    await queue.put("bad")
    claim = queue.take()
    for abandons in (True, False, True, True, False, False):
        with contextlib.suppress(ValueError):
            async with claim as entry:
                tries.append(entry.tries)
                claim.abandon() if abandons else int(entry.value)
    assert tries == [1, 1, 2, 2, 2, 3]


@in_virtual_time
async def test_dead_idle_consumers_do_not_block_the_queue(cluster):
    *dead, live = (cluster.process() for _ in range(4))
    tasks = [await started(hold(store.queue("x").take(), 0)) for store in (*dead, live)]
    for store in dead:
        store.is_partitioned = True
    await live.queue("x").put("entry")
    await asyncio.wait_for(tasks[-1], 1.5)
    assert await live.queue("x").size() == 0
    await stop(*tasks)


@pytest.mark.parametrize("quiet_seconds", [1.5, 4.3, 12.7, 61.0, 200.2])
@pytest.mark.parametrize("cause", ["put", "delay", "return", "second put"])
@in_virtual_time
async def test_dead_consumer_is_replaced_in_time_after_a_quiet_period(
    cluster, cause, quiet_seconds
):
    producer, dead, live = (cluster.process() for _ in range(3))
    queue, tasks = producer.queue("x", ttl=6000), []
    if cause == "return":
        await queue.put("entry")
        tasks.append(await started(hold(queue.take())))
    if cause == "second put":
        tasks.append(await started(hold(queue.take())))
    for store in (dead, live):
        tasks.append(await started(hold(store.queue("x", ttl=6000).take(), 0)))
    dead.is_partitioned = True
    if cause == "delay":
        quiet_seconds = round(quiet_seconds)  # level 3 rounds delays up
        await queue.put("entry", delay=quiet_seconds)
    await asyncio.sleep(quiet_seconds)
    if cause == "return":
        await stop(tasks[0])
    elif cause != "delay":
        await queue.put("entry")
    if cause == "second put":  # the first one has ended the watch
        await asyncio.sleep(2)
        await queue.put("entry")
    await asyncio.wait_for(tasks[-1], 1.35)
    dead.is_partitioned = False
    await stop(*tasks)


@in_virtual_time
async def test_former_consumer_cannot_acknowledge_the_claim_of_another(cluster):
    store = cluster.process()
    queue = store.queue("x")
    await queue.put("entry")
    former = queue.take()
    first = await former.__aenter__()
    with pytest.raises(RuntimeError, match="already in use"):
        await former.__aenter__()
    await store.delete_range("queue/x/claims/")
    async with queue.take() as second:
        assert second.token > first.token
        with pytest.raises(LeaseLostError, match="lost before it was done"):
            await former.__aexit__(None, None, None)
        assert await queue.size() == 1


@pytest.mark.slow
@in_virtual_time
async def test_thousand_idle_consumers_each_get_one_entry(cluster):
    queue, seen = cluster.process().queue("x"), []

    async def consume():
        async with queue.take() as entry:
            seen.append(int(entry.value))

    tasks = [asyncio.create_task(consume()) for _ in range(1000)]
    await asyncio.sleep(1)
    await asyncio.gather(*(queue.put(str(number)) for number in range(1000)), *tasks)
    assert sorted(seen) == list(range(1000))


@in_virtual_time
async def test_full_store_can_be_drained(cluster):
    store = cluster.process()
    await store.queue("x").put("entry")
    async with store.lock("x"):
        await store.change(SetQuota(1))
        await hold(store.queue("x").take(timeout=0), 40)
    assert cluster.state.size_bytes == 0


@pytest.mark.slow
@in_virtual_time
async def test_run_outlasts_an_outage_and_reports_it_once(cluster, caplog):
    store, entries = cluster.process(), asyncio.Queue()
    consumer = asyncio.create_task(store.queue("x").run(entries.put))
    store.is_partitioned = True
    await cluster.process().queue("x").put("entry")
    await asyncio.sleep(200)
    store.is_partitioned = False
    assert (await entries.get()).value == b"entry"
    assert caplog.text.count("waiting for the store") == 1
    caplog.clear()
    await stop(consumer)


@pytest.mark.parametrize("priority", [0, 100])
@in_virtual_time
async def test_claim_of_a_deleted_entry_does_not_hide_new_entries(cluster, priority):
    async def consume(store):
        async with store.queue("x").take() as entry:
            taken.append(entry.value)
            await asyncio.sleep(1000)

    store, taken = cluster.process(), []
    queue = store.queue("x")
    await queue.put("withdrawn", delay=3600)
    await store.delete_range(queue.entries)
    tasks = [await started(consume(cluster.process())) for _ in range(2)]
    await asyncio.gather(*(queue.put(value, priority=priority) for value in "ab"))
    await asyncio.sleep(0.5)
    assert sorted(taken) == [b"a", b"b"]
    await stop(*tasks)
