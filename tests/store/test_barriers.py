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
async def test_double_barriers_with_nested_names_are_separate(cluster):
    store = cluster.process()
    parties = [("x/1", "a"), ("x", "1/b")]
    tasks = [await started(hold(store.double_barrier(x, 2, name), 0)) for x, name in parties]
    await asyncio.sleep(5)
    assert not any(task.done() for task in tasks)
    await stop(*tasks)


@in_virtual_time
async def test_leaving_a_double_barrier_times_out(cluster):
    store = cluster.process()
    slow = await started(hold(store.double_barrier("x", 2, "slow"), 10))
    with pytest.raises(WaitTimeoutError, match="did not leave"):
        await hold(store.double_barrier("x", 2, "fast", timeout=1), 0)
    await slow
    assert not (await store.range()).kvs
