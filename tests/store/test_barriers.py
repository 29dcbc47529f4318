"""Barriers in unusual orders of events."""

import asyncio

import pytest

from clusterconsensus.store import Delete, Put, WaitTimeoutError
from tests.store.virtual import hold, in_virtual_time, started, stop


@in_virtual_time
async def test_waiter_notices_a_lowering_between_two_raisings(cluster):
    barrier = cluster.process().barrier("x")
    await barrier.raise_()
    waiter = await started(barrier.wait(timeout=5))
    for change in (Put, Delete, Put):
        assert not waiter.done()
        await cluster.apply(change(b"barrier/x"))
    await waiter


@in_virtual_time
async def test_party_with_a_slash_stores_the_value_that_0_18_0_requires(cluster):
    store = cluster.process()
    async with store.double_barrier("x", 1, "1/b"):
        assert await store.get("group/barrier/x/1/b") == b"group/barrier/x/"


@in_virtual_time
async def test_leaving_a_double_barrier_times_out(cluster):
    store = cluster.process()
    slow = await started(hold(store.double_barrier("x", 2, "slow"), 10))
    with pytest.raises(WaitTimeoutError, match="did not leave"):
        await hold(store.double_barrier("x", 2, "fast", timeout=1), 0)
    await slow
    assert not (await store.range()).kvs


@pytest.mark.essential
@pytest.mark.parametrize("late_count", [1, 30])
@in_virtual_time
async def test_parties_wait_for_those_that_joined_their_round_late(cluster, late_count):
    store = cluster.process()
    early = [await started(hold(store.double_barrier("x", 2, name), 5)) for name in "ab"]
    await asyncio.sleep(2)
    barriers = [store.double_barrier("x", 2, f"late-{number}") for number in range(late_count)]
    late = [asyncio.create_task(hold(barrier, 20)) for barrier in barriers]
    await asyncio.sleep(19)
    assert not any(task.done() for task in early + late)
    await asyncio.wait_for(asyncio.gather(*early, *late), 5)
    assert not (await store.range()).kvs


@in_virtual_time
async def test_restarted_party_rejoins_its_round(cluster):
    store = cluster.process()
    parties = [await started(hold(store.double_barrier("x", 3, name), 10)) for name in "abc"]
    await asyncio.sleep(1)
    await stop(parties.pop())
    await asyncio.sleep(1)
    await asyncio.wait_for(asyncio.gather(*parties, hold(store.double_barrier("x", 3, "c"), 0)), 15)


@in_virtual_time
async def test_party_that_joins_while_a_round_is_ended_keeps_the_others_waiting(cluster):
    store = cluster.process()
    transaction = store.transaction
    late = []

    async def after_a_join(compare, success, **options):
        if isinstance(success[0], Delete) and not late:
            await cluster.apply(Put(b"group/barrier/x/late"))
            late.append(await cluster.apply(Put(b"barrier/x/ready")))
        return await transaction(compare, success, **options)

    store.transaction = after_a_join
    party = await started(hold(store.double_barrier("x", 1, "a"), 1))
    await asyncio.sleep(10)
    assert late
    assert not party.done()
    await cluster.apply(Delete(b"group/barrier/x/late"))
    await party
