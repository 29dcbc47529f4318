"""A stack that ``pop_all`` has returned runs no callback when it is dropped."""

import asyncio
import gc
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest

from clusterconsensus import sync
from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from clusterconsensus.util import lasting_blocks
from tests.store.virtual import in_virtual_time

BLOCKS = {
    "lock": lambda store: store.lock("x"),
    "semaphore": lambda store: store.semaphore("x", 2),
    "election": lambda store: store.election("x").lead(),
    "lease": lambda store: store.lease(60),
    "take": lambda store: store.queue("x").take(),
    "tick": lambda store: store.schedule("x", every=0.1).claim(),
    "group": lambda store: store.group("x").join("me"),
    "double_barrier": lambda store: store.double_barrier("x", 1, "me"),
}


@pytest.fixture(autouse=True)
def _forget_open_blocks(monkeypatch):
    monkeypatch.setattr(lasting_blocks, "_entered", set())


def enter_and_drop(block):
    with ExitStack() as stack:
        value = stack.enter_context(block)
        stack.pop_all()
    return value


@pytest.mark.parametrize(
    "kind",
    [pytest.param(each, marks=[pytest.mark.essential] * (each == "lock")) for each in BLOCKS],
)
def test_block_of_a_dropped_stack_lasts_until_its_exit(kind):
    with BlockingTemporaryStore() as store:
        store.queue("x").put("entry")
        block = BLOCKS[kind](store)
        enter_and_drop(block)
        [hold] = block._current_holds()
        assert not hold.call.cancelled
        block.__exit__(None, None, None)
        assert hold.call.done.is_set
        assert store.queue("x").size() == (kind != "take")


@pytest.mark.parametrize("enter", [sync.Lock.acquire, sync.Lock.__enter__])
def test_lock_that_was_pushed_on_a_dropped_stack_is_held_until_its_release(enter):
    with BlockingTemporaryStore() as store:
        lock = store.lock("x")
        with ExitStack() as stack:
            stack.push(lock)
            enter(lock)
            stack.pop_all()
        assert lock.held
        lock.release()
        assert lock.contenders() == []


def test_redirection_and_service_of_a_dropped_stack_last():
    events = []

    @asynccontextmanager
    async def service(_):
        try:
            yield
        finally:
            events.append("stopped")

    with BlockingTemporaryStore() as real, BlockingTemporaryStore() as store:
        enter_and_drop(store.redirect(real))
        enter_and_drop(sync.beside(store, service))
        real.put("a", "1")
        assert (store.get("a"), events) == (b"1", [])
        for manager in tuple(lasting_blocks._entered):
            manager.__exit__(None, None, None)


@in_virtual_time
@pytest.mark.parametrize("kind", ["lock", "lease", "take", "tick", "group"])
async def test_async_block_of_a_dropped_stack_keeps_its_lease(cluster, kind):
    store = cluster.process()
    await store.queue("x").put("entry")
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(BLOCKS[kind](store))
        stack.pop_all()
    gc.collect(0)
    await asyncio.sleep(100)
    assert len(cluster.state.leases) == 1
    for manager in tuple(lasting_blocks._entered):
        await manager.__aexit__(None, None, None)


def test_lifespan_of_a_dropped_stack_leaves_the_store_open():
    async def main():
        store = TemporaryStore()
        jobs = Jobs(store)
        jobs.queue("x")(lambda entry: None)
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(jobs.lifespan())
            stack.pop_all()
        [manager] = lasting_blocks._entered
        await store.put("a", "1")
        await manager.__aexit__(None, None, None)
        assert store.event_loop is None

    asyncio.run(main())
