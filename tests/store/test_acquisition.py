"""An acquisition that fails leaves nothing behind."""

import asyncio

import pytest

from clusterconsensus import OutcomeUnknownError
from tests.store.virtual import Process, hold, in_virtual_time

BLOCKS = {
    "lock": lambda store: store.lock("x", ttl=60),
    "group": lambda store: store.group("x", ttl=60).join("a"),
    "double barrier": lambda store: store.double_barrier("x", 2, "a", ttl=60),
    "queue": lambda store: store.queue("x", ttl=60).take(),
}


class BehindFrozenMember(Process):
    """Its first change times out, and is applied when it is retried or ``forward`` is called."""

    delayed = None
    is_first = True

    async def change(self, change, *, timeout=None):
        if self.is_first:
            self.is_first, self.delayed = False, change
            raise OutcomeUnknownError("timed out")
        return await super().change(change, timeout=timeout)

    async def forward(self):
        change, self.delayed = self.delayed, None
        return change and await self.cluster.apply(change)

    async def retry(self, error, *, timeout=None):
        return await self.forward()


@pytest.mark.parametrize("recipe", BLOCKS)
@in_virtual_time
async def test_request_that_arrives_after_its_cleanup_leaves_no_key(cluster, recipe):
    store = BehindFrozenMember(cluster, 0)
    with pytest.raises(OutcomeUnknownError):
        await hold(BLOCKS[recipe](store))
    await asyncio.sleep(5)
    await store.forward()
    assert (len(cluster.state.space.keys), len(cluster.state.leases)) == (0, 0)


@in_virtual_time
async def test_failed_attempt_writes_nothing(cluster):
    store, other, space = cluster.process(), cluster.process(), cluster.state.space
    async with other.lock("x"), other.semaphore("x", 1), other.read_lock("x"):
        before = space.revision, len(cluster.state.leases)
        cluster.reset_counts()
        for lock in (store.lock("x"), store.semaphore("x", 1), store.write_lock("x")):
            assert not await lock.acquire(timeout=0)
        assert len(cluster.state.leases) == before[1]
        assert (space.revision, len(cluster.changes)) == (before[0], 3)
        await hold(store.read_lock("x", timeout=0), 0)
    await hold(store.lock("x", timeout=0), 0)


@pytest.mark.slow
@in_virtual_time
async def test_overlapping_attempts_fail_only_while_the_lock_is_held(cluster):
    store = cluster.process()
    store.response_seconds = 0.02

    async def attempt(delay):
        await asyncio.sleep(delay)
        lock = store.lock("x")
        if acquired := await lock.acquire(timeout=0):
            await lock.release()
        return acquired

    acquired = await asyncio.gather(*(attempt(number * 0.005) for number in range(1000)))
    assert sum(acquired) > 5 / 0.03  # one for each round trip
