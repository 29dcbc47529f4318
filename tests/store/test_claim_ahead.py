"""A consumer acknowledges an entry and claims the next one in a single change."""

import asyncio
import contextlib
from collections import Counter

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.store import LeaseLostError, WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Append, Take
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes.consumer import LOOP_LENGTH
from tests.store.virtual import hold, in_virtual_time, started, stop


async def fill(cluster, count):
    queue = cluster.process().queue("x")
    for number in range(count):
        await queue.put(str(number))
    cluster.reset_counts()


async def take(store, count=1, *, timeout=None, **settings):
    """Return the value and the tries of the last of some entries."""
    for _ in range(count):
        async with store.queue("x", **settings).take(timeout=timeout) as entry:
            pass
    return int(entry.value), entry.tries


def kinds(cluster):
    return Counter(type(change).__name__ for change in cluster.changes)


def claims(cluster):
    return cluster.state.space.keys.count(b"queue/x/claims/", b"queue/x/claims0")


@pytest.mark.slow
@in_virtual_time
async def test_backlog_costs_one_change_for_each_entry(cluster):
    await fill(cluster, 50)
    await take(cluster.process(), 50)
    assert kinds(cluster) == {"Take": 51, "Settle": LOOP_LENGTH}
    await fill(cluster, 50)
    task = asyncio.create_task(cluster.process().queue("x").run(lambda entry: None))
    await asyncio.sleep(1)
    assert (kinds(cluster)["Take"], cluster.reads) == (51, 0)
    assert len(cluster.changes) <= 52  # the first consumer leaves the wait queue
    await stop(task)


@pytest.mark.slow
@pytest.mark.parametrize("loops", [1, 100])
@in_virtual_time
async def test_waiting_consumer_makes_two_changes_for_each_entry(cluster, loops):
    done, queue = [], cluster.process().queue("x", ttl=600)
    tasks = [asyncio.create_task(queue.run(done.append)) for _ in range(loops)]
    await asyncio.sleep(1)
    cluster.reset_counts()
    for _ in range(20):
        await cluster.apply(Append(b"x", b""))
        await asyncio.sleep(0.1)
    assert (len(done), len(cluster.changes), cluster.watches) == (20, 40, 20)
    assert cluster.reads == (0 if loops == 1 else 20)  # the next consumer looks for other waiters
    await stop(*tasks)


@pytest.mark.parametrize("ending", ["pause", "close"])
@in_virtual_time
async def test_entry_that_was_not_started_returns_without_a_try(cluster, ending):
    store = cluster.process()
    await fill(cluster, 21)
    await take(store, 20)
    assert claims(cluster) == 1
    await (store.aclose() if ending == "close" else asyncio.sleep(0.05))
    assert await take(cluster.process(), timeout=0) == (20, 1)
    assert (len(cluster.state.space.keys), len(cluster.state.leases)) == (0, 0)


@pytest.mark.parametrize("options", [{"timeout": 0}, {"max_tries": 1}])
@in_virtual_time
async def test_single_attempts_and_single_tries_are_not_claimed_ahead(cluster, options):
    await fill(cluster, 21)
    await take(cluster.process(), 20, **options)
    assert claims(cluster) == 0


@in_virtual_time
async def test_own_urgent_entry_precedes_the_one_that_was_claimed_ahead(cluster):
    store = cluster.process()
    await fill(cluster, 21)
    await take(store, 20)
    await store.queue("x").put("99", priority=0)
    assert [await take(store), await take(store)] == [(99, 1), (20, 1)]


@in_virtual_time
async def test_single_attempt_finds_an_entry_that_came_during_the_pause(cluster):
    store = cluster.process()
    await fill(cluster, 20)
    await take(store, 20)
    await cluster.apply(Append(b"x", b"20"))
    assert await take(store, timeout=0) == (20, 1)
    with pytest.raises(WaitTimeoutError):
        await take(store, timeout=0)


@in_virtual_time
async def test_entry_is_due_if_a_test_advances_the_clock_during_the_pause(cluster):
    store = cluster.process()
    await store.queue("x").put("99", delay=1000)
    await fill(cluster, 20)
    await take(store, 20)
    cluster.epoch += 1000
    store.internals.clock_waits.skipped += 1000
    async with asyncio.timeout(1):
        assert await take(store) == (99, 1)


@pytest.mark.slow
@in_virtual_time
async def test_stopped_loop_leaves_no_claim_whenever_it_is_stopped(cluster):
    for step in range(25):
        done, queue = [], cluster.process().queue("x")
        await fill(cluster, 8)
        task = asyncio.create_task(queue.run(done.append))
        await asyncio.sleep(0.004 + step * 0.0003)
        await queue.stop()
        await task
        assert done
        assert claims(cluster) == 0
        rest = [await take(cluster.process(), timeout=0) for _ in range(8 - len(done))]
        assert rest == [(number, 1) for number in range(len(done), 8)]


@in_virtual_time
async def test_loop_that_is_stopping_does_not_claim(cluster):
    async def job(entry):
        await asyncio.sleep(1)

    await fill(cluster, 2)
    queue = cluster.process().queue("x")
    task = await started(queue.run(job))
    await queue.stop()
    await task
    assert kinds(cluster) == {"Take": 1, "Settle": 1}


@pytest.mark.slow
@in_virtual_time
async def test_cancelled_loop_of_takes_loses_no_entry_and_leaves_no_lease(cluster):
    async def consume():
        while True:
            async with store.queue("x").take() as entry:
                seen.append((int(entry.value), entry.tries))

    store = cluster.process()
    for step in range(30):
        seen = []
        await fill(cluster, 12)
        task = asyncio.create_task(consume())
        await asyncio.sleep(0.028 + step * 0.0006)
        await stop(task)
        await asyncio.sleep(0.1)
        assert not cluster.state.leases
        await stop(await started(consume()))
        await asyncio.sleep(0.1)
        assert seen == [(number, 1) for number in range(12)]


@in_virtual_time
async def test_lost_entry_is_reported_although_the_next_was_claimed(cluster):
    store = cluster.process()
    await fill(cluster, 21)
    await take(store, 20)
    with pytest.raises(LeaseLostError):
        async with store.queue("x").take():
            await cluster.apply(RevokeLease(*cluster.state.leases))
    assert await take(store) == (20, 2)


@pytest.mark.parametrize("is_applied", [False, True])
@in_virtual_time
async def test_unknown_outcome_of_the_combined_change_leaves_nothing_claimed(cluster, is_applied):
    async def unreliable(change, *, timeout=None):
        if isinstance(change, Take) and change.done_lease:
            if is_applied:
                await reliable(change)
            raise OutcomeUnknownError("no response")
        return await reliable(change)

    store = cluster.process()
    await fill(cluster, 22)
    await take(store, 20)
    reliable, store.change = store.change, unreliable
    with pytest.raises(OutcomeUnknownError) if is_applied else contextlib.nullcontext():
        await hold(store.queue("x").take(), 0)
    assert await take(cluster.process(), timeout=0) == (21, 1)
    assert len(cluster.state.space.keys) == 0
