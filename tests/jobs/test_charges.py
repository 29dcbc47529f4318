"""Entries are not charged for the deaths that others cause, nor for outages, in virtual time."""

import asyncio
import time
from contextvars import Context

import msgspec
import pytest

from clusterconsensus import ConsensusError
from clusterconsensus.store import LeaseLostError, StoreClient, WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Take
from clusterconsensus.store.model.layout import CONSUMER_LOST, Deliveries, Failure
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes.queue import charged_tries, count_outage
from clusterconsensus.store.running import charges
from clusterconsensus.store.running.isolation import APART_SECONDS, WAIT_SECONDS
from tests.jobs.suspects import Workers, is_blamed, lose, now, suspect
from tests.store.virtual import hold, in_virtual_time, only_at_levels, started, stop
from tests.sync.helpers import served


@pytest.mark.slow
@pytest.mark.parametrize("form", ["take", pytest.param("jobs", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("processes", "max_tries", "culprits"),
    [(1, 5, 3), *(pytest.param(*each, marks=pytest.mark.slow) for each in [(1, 2, 8), (3, 5, 6)])],
)
@in_virtual_time
async def test_long_jobs_outlive_several_culprits(cluster, form, processes, max_tries, culprits):
    workers, killers = Workers(cluster, form, max_tries), [f"2.{n}!" for n in range(culprits)]
    letters = await workers.empty(processes, a=["120", "121"], b=killers)
    assert sorted(each.value.decode() for each in letters) == killers
    assert all(workers.runs[each.value] <= max(4, max_tries) for each in letters)


@pytest.mark.slow
@in_virtual_time
async def test_long_job_outlives_culprits_that_arrive_one_by_one(cluster):
    workers = Workers(cluster)
    for number in range(6):
        await workers.store.queue("b").put("2!", delay=100 * number)
    assert [each.value for each in await workers.empty(a=["200"])] == [b"2!"] * 6
    assert workers.runs[b"200"] > workers.max_tries + 4


@pytest.mark.slow
@in_virtual_time
async def test_slow_culprit_does_not_bury_long_jobs(cluster):
    workers = Workers(cluster, max_tries=5)
    letters = await workers.empty(a=["120", "50!"], b=["121", "122"])
    assert [each.value for each in letters] == [b"50!"]
    assert workers.runs[b"50!"] <= workers.max_tries + 4


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(4, 2), (2, 4)])
@pytest.mark.parametrize("seconds", [100, 1500])
@in_virtual_time
async def test_suspects_are_kept_apart_for_a_bounded_time_and_delay_no_other_work(
    cluster, first, second, seconds
):
    queue, store = await suspect(cluster, first), cluster.processes[0]
    await store.queue("y").put("suspect")
    await lose(cluster, second, b"y")
    running, began = await started(hold(queue.take(), seconds)), now()
    waiting = await started(hold(store.queue("y").take(), 0))
    await store.queue("z").put("other")
    await hold(store.queue("z").take(timeout=30), 0)
    await waiting
    assert 0 <= now() - began - min(seconds, APART_SECONDS) + 1 < 2 * WAIT_SECONDS
    await stop(running)


@pytest.mark.parametrize(
    ("losses", "buried", "stays_blamed"),
    [(8, 0, True), (8, 1, False), (13, 1, True), (27, 9, False), (28, 9, True)],
)
@in_virtual_time
async def test_buried_culprits_excuse_a_bounded_number_of_losses(
    cluster, losses, buried, stays_blamed
):
    store, letter = cluster.process(), msgspec.json.encode(Failure(5, CONSUMER_LOST))
    await store.put("queue/x/tries/100/earlier", letter)
    queue = store.queue("x")
    await queue.put("suspect")
    await lose(cluster, losses)
    for number in range(buried):
        await store.put(f"queue/x/tries/100/{number}", letter)
    async with queue.take() as entry:
        assert charged_tries(entry) == losses + 1 - min(5 * buried, charges.MAX_EXCUSED)
        await store.queue("y").put("other")
        other = asyncio.create_task(hold(store.queue("y").take(), 0), context=Context())
        await asyncio.sleep(40)
        assert other.done()
        assert await is_blamed(cluster, entry) == stays_blamed


async def outage(store, seconds):
    store.is_partitioned = True
    await asyncio.sleep(seconds)
    store.is_partitioned = False
    await asyncio.sleep(20)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [12, 100])
@pytest.mark.parametrize("job_seconds", [1000, 1])
@in_virtual_time
async def test_outages_that_the_process_survives_use_no_tries(cluster, seconds, job_seconds):
    async def job():
        async with queue.take() as entry:
            tries.append(entry.tries)
            await asyncio.sleep(job_seconds)

    queue, tries = cluster.process().queue("x", ttl=10, max_tries=2), []
    await queue.put("long")
    for _ in range(8):
        running = await started(job())
        await outage(cluster.processes[0], seconds)
        with pytest.raises(ConsensusError):
            await running
    assert (tries, await queue.dead()) == ([1] * 8, [])


@in_virtual_time
async def test_outage_is_refunded_after_another_process_has_taken_the_entry(cluster):
    store, other = cluster.process(), cluster.process().queue("x")
    await other.put("long")
    first = await started(hold(store.queue("x", ttl=5).take()))
    fault = asyncio.create_task(outage(store, 30))
    async with other.take() as entry:
        await fault
        record = await store.get(f"queue/x/tries/{entry.id}")
        assert record == Deliveries(1, 0, 0, cluster.processes[1].internals.owner_name).encode()
    await stop(first)


@in_virtual_time
async def test_outage_makes_a_dead_letter_with_one_try(cluster):
    queue = cluster.process().queue("x", ttl=5, max_tries=1)
    await queue.put("once")
    running = await started(hold(queue.take()))
    await outage(cluster.processes[0], 15)
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=0))
    assert await queue.dead() == [b"once"]
    await stop(running)


@in_virtual_time
async def test_outage_uses_a_try_if_the_consumer_counts_it(cluster):
    async def job():
        async with queue.take() as entry:
            count_outage(entry)
            await asyncio.sleep(1000)

    queue = cluster.process().queue("x", ttl=5)
    await queue.put("once")
    running = await started(job())
    await outage(cluster.processes[0], 15)
    async with queue.take(timeout=0) as entry:
        assert entry.tries == 2
    await stop(running)


async def block(cluster, queue, *, others_claim):
    """Take an entry, and let a minute pass on the store's clock without running the event loop."""

    async def job():
        async with queue.take():
            [lease], clock = store.internals.keeper.granted, store.now
            await cluster.apply(RevokeLease(lease))
            if others_claim:
                await cluster.apply(Take(b"x", 1, 7, 5))
            store.now = lambda: clock() + 60

    store = cluster.processes[0]
    with pytest.raises(LeaseLostError, match="because the event loop was blocked"):
        await job()


@pytest.mark.parametrize(("max_tries", "others_claim"), [(1, False), (1, True), (3, False)])
@in_virtual_time
async def test_job_that_blocks_its_event_loop_is_buried_with_that_reason(
    cluster, max_tries, others_claim, caplog
):
    queue = cluster.process().queue("x", max_tries=max_tries)
    await queue.put("blocks")
    for _ in range(max_tries):
        await block(cluster, queue, others_claim=others_claim)
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=0))
    [letter] = await queue.dead_letters()
    assert (letter.tries, "the event loop was blocked" in letter.error) == (max_tries, True)
    assert "died" not in caplog.text


@pytest.mark.slow
def test_many_short_blocks_are_not_taken_for_an_outage(tmp_path):
    async def job(address):
        async with StoreClient([address]) as client, client.queue("x", ttl=2).take():
            while True:
                time.sleep(0.25)  # noqa: ASYNC251
                await asyncio.sleep(0)

    with served(tmp_path) as (store, address):
        store.queue("x").put("blocks")
        with pytest.raises(LeaseLostError, match="because the event loop was blocked"):
            asyncio.run(job(address))


@only_at_levels(7, reason="later levels keep the recorded error")
async def test_recorded_error_is_ignored_by_older_log_entries(cluster):
    queue = cluster.process().queue("x", max_tries=1)
    await queue.put("blocks")
    await block(cluster, queue, others_claim=False)
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=0))
    assert [each.error for each in await queue.dead_letters()] == [CONSUMER_LOST]
