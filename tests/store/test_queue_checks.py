"""The consumers of a process that wait behind others share their checks for unclaimed entries."""

import asyncio

import pytest

from clusterconsensus import DeniedError, ParticipantClosedError
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.store.recipes.queue_checks import QueueChecks
from tests.store.client.rig import simulate
from tests.store.virtual import hold, in_virtual_time, stop

TAKEOVER_SECONDS = 1.35
"""The documented 1.25 seconds, and the time of the requests."""


def queues(store, count):
    return [store.queue(f"q{number}", ttl=6000) for number in range(count)]


async def waiting(store, count):
    """Start one consumer for each queue."""
    tasks = [asyncio.create_task(hold(queue.take(), 0)) for queue in queues(store, count)]
    await asyncio.sleep(0.1)
    return tasks


async def frozen_consumers(cluster, count):
    store = cluster.process()
    tasks = await waiting(store, count)
    store.is_partitioned = True
    return tasks


@pytest.mark.slow
def test_message_costs_few_requests_with_ten_workers_and_forty_queues():
    async def consume(queue):
        while True:
            async with queue.take():
                done.append(queue)

    async def send_to_each_queue(store):
        for queue in queues(store, 40):
            await asyncio.gather(queue.put(""), asyncio.sleep(0.1))

    async def main(rig):
        [store] = await rig.cluster("a")
        workers = [await rig.client() for _ in range(10)]
        tasks = []
        for number in range(40):
            for worker in rig.rng.sample(workers, len(workers)):
                tasks.append(asyncio.create_task(consume(worker.queue(f"q{number}"))))
            await asyncio.sleep(0.03)
        await send_to_each_queue(store)
        for worker in workers:
            worker.sent.clear()
        await send_to_each_queue(store)
        assert len(done) == 80
        assert sum(worker.sent.total() for worker in workers) <= 12 * 40
        await stop(*tasks)

    done = []
    simulate(main)


@pytest.mark.parametrize("quiet_seconds", [0.2, 1.0, 14.6, 60.95])
@pytest.mark.parametrize("count", [3, 9])
@in_virtual_time
async def test_only_the_neglected_queue_is_taken_over_in_time(cluster, count, quiet_seconds):
    frozen = await frozen_consumers(cluster, count)
    live = await waiting(cluster.process(), count)
    await asyncio.sleep(quiet_seconds)
    await cluster.process().queue("q1").put("entry")
    await asyncio.wait_for(live[1], TAKEOVER_SECONDS)
    assert [task for task in live if task.done()] == [live[1]]
    await stop(*frozen, *live)


@in_virtual_time
async def test_delayed_entry_of_one_of_many_queues_is_taken_over_when_it_is_due(cluster):
    frozen = await frozen_consumers(cluster, 9)
    live = await waiting(cluster.process(), 9)
    await cluster.process().queue("q7").put("entry", delay=5)
    await asyncio.wait_for(live[7], 5 + TAKEOVER_SECONDS)
    await stop(*frozen, *live)


@pytest.mark.slow
@pytest.mark.parametrize("is_bare", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_more_queues_than_fit_into_one_read_are_taken_over_in_time(is_bare):
    async def main(rig):
        [store] = await rig.cluster("a", is_bare=is_bare)
        count = MAX_OPERATIONS + 2
        frozen_client = await rig.client()
        frozen = await waiting(frozen_client, count)
        await asyncio.sleep(0.5)
        frozen_client.disturb(lambda _: "silent")
        client = await rig.client()
        live = await waiting(client, count)
        await asyncio.sleep(0.5)
        await asyncio.gather(*(queue.put("") for queue in queues(store, count)[-30:]))
        client.sent.clear()
        await asyncio.wait_for(asyncio.gather(*live[-30:]), TAKEOVER_SECONDS)
        if not is_bare:  # there, watches and claims are reads too
            assert client.sent["read"] < 50, "only the neglected queues are read one by one"
        await stop(*frozen, *live)

    simulate(main)


@in_virtual_time
async def test_quiet_queues_cost_no_request_while_another_queue_is_busy(cluster):
    tasks = await waiting(cluster.process(), 9) + await waiting(cluster.process(), 9)
    cluster.reset_counts()
    await asyncio.sleep(2)
    assert cluster.reads == 1
    cluster.reset_counts()
    other = cluster.process().queue("other")
    for _ in range(50):
        await other.put("")
        await asyncio.sleep(1)
    assert (cluster.reads, cluster.watches) == (0, 0)
    await stop(*tasks)


@in_virtual_time
async def test_short_waits_cost_no_check_and_leave_no_task(cluster):
    first = await waiting(cluster.process(), 2)
    store = cluster.process()
    cluster.reset_counts()
    for _ in range(5):
        tasks = await waiting(store, 2)
        await asyncio.sleep(0.6)
        await stop(*tasks)
        await asyncio.sleep(0.05)
        assert not store.internals.tasks
    assert cluster.reads == 0
    await stop(*first)


@in_virtual_time
async def test_consumers_that_come_and_go_do_not_postpone_the_check_of_another(cluster):
    frozen = await frozen_consumers(cluster, 2)
    store = cluster.process()
    leaving, staying = await waiting(store, 2)
    await store.queue("q1").put("entry")
    for _ in range(13):
        await stop(leaving)
        [leaving] = await waiting(store, 1)
    assert staying.result() is None
    await stop(*frozen, leaving)


@in_virtual_time
async def test_queue_that_cannot_be_read_fails_only_its_own_consumer(cluster):
    async def refuse_first_queue(ranges, **options):
        if any(each.key.startswith(b"queue/q0/") for each in ranges):
            raise DeniedError("not this queue")
        return await read(ranges, **options)

    frozen = await frozen_consumers(cluster, 9)
    store = cluster.process()
    read = store.ask_all
    store.ask_all = refuse_first_queue
    live = await waiting(store, 9)
    await store.queue("q1").put("entry")
    await asyncio.wait_for(live[1], TAKEOVER_SECONDS)
    assert isinstance(live[0].exception(), DeniedError)
    assert not any(task.done() for task in live[2:])
    await stop(*frozen, *live)


@in_virtual_time
async def test_check_that_began_in_an_outage_ends_after_it(cluster):
    frozen = await frozen_consumers(cluster, 9)
    store = cluster.process()
    live = await waiting(store, 9)
    store.is_partitioned = True
    await cluster.process().queue("q1").put("entry")
    await asyncio.sleep(5)
    await stop(live[0])
    store.is_partitioned = False
    await asyncio.wait_for(live[1], TAKEOVER_SECONDS)
    await stop(*frozen, *live)


@in_virtual_time
async def test_closing_the_store_does_not_wait_for_the_next_check(cluster):
    first = await waiting(cluster.process(), 9)
    store = cluster.process()
    tasks = await waiting(store, 9)
    await asyncio.wait_for(store.aclose(), 0.1)
    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert set(map(type, errors)) == {ParticipantClosedError}
    await stop(*first)


@in_virtual_time
async def test_check_reads_the_ends_of_a_queue_without_their_values(cluster):
    store = cluster.process()
    for _ in range(3):
        await store.queue("q").put("a large value")
    summary = await QueueChecks().next_summary(store, QueueKeys(b"q"))
    [first] = summary.entries.kvs
    [last] = summary.last_entry.kvs
    assert summary.entries.count == 3
    assert first.key < last.key
    assert first.value == last.value == b""
