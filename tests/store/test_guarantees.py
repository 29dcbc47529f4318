"""Locks, queues and counters keep their guarantees when a process or a member fails."""

import asyncio

import pytest

from clusterconsensus.store import LeaseLostError
from clusterconsensus.store.recipes.breaking import break_lock
from tests.store.client.rig import simulate
from tests.store.virtual import hold, in_virtual_time, lagging, started, stop

TTL = 10


class Holder:
    """A task that stays in a block until it is cancelled."""

    async def enter(self, block):
        self.is_inside = False
        self.task = await started(self._stay(block))
        assert self.is_inside
        return self

    async def _stay(self, block):
        async with block as self.view:
            self.is_inside = True
            try:
                await asyncio.sleep(1000)
            finally:
                self.is_inside = False


@pytest.mark.essential
@pytest.mark.parametrize("fault", ["partition", "slow responses", "close"])
@in_virtual_time
async def test_holder_is_cancelled_before_the_next_holder_starts(cluster, fault):
    store = lagging(cluster, 1000)  # no watch tells it of the loss
    holder = await Holder().enter(store.lock("x", ttl=TTL))

    async def succeed():
        async with cluster.process().lock("x"):
            return holder.view.held, holder.is_inside

    successor = await started(succeed())
    if fault == "slow responses":  # the lease is older than its last response suggests
        store.response_seconds = 3
        await asyncio.sleep(3 * TTL)
    assert holder.view.held
    if fault == "close":
        await store.aclose()
    store.is_partitioned = True
    assert await successor == (False, False)
    with pytest.raises(LeaseLostError):
        await holder.task


@pytest.mark.essential
@in_virtual_time
async def test_holder_after_a_forced_release_has_a_higher_token(cluster):
    tokens = []
    holders = []
    for _ in range(3):
        holder = await Holder().enter(cluster.process().lock("x"))
        holders.append(holder.task)
        tokens.append(holder.view.token)
        _, released = await break_lock(cluster.process(), "lock", b"x")
        assert released == tokens[-1]
        cluster.epoch -= 3600  # the token must not depend on the clock
    assert tokens[0] < tokens[1] < tokens[2]
    await stop(*holders)


WAITS = {
    "lock": lambda store: store.lock("x", ttl=TTL),
    "queue": lambda store: store.queue("x", ttl=TTL).take(),
}


@pytest.mark.essential
@pytest.mark.parametrize("is_partitioned", [False, True])
@pytest.mark.parametrize("wait", WAITS)
@in_virtual_time
async def test_abandoned_wait_leaves_no_key_claim_or_watch(cluster, wait, is_partitioned):
    def remains():
        return len(cluster.state.space.keys), len(cluster.state.watches)

    holder = await started(hold(cluster.process().lock("x")))
    await asyncio.sleep(TTL)
    before = remains()
    store = cluster.process()
    waiter = await started(hold(WAITS[wait](store)))
    await asyncio.sleep(TTL)
    assert remains() != before
    store.is_partitioned = is_partitioned
    waiter.cancel()
    await asyncio.sleep(TTL + 1 if is_partitioned else 1)
    assert remains() == before
    await stop(holder, waiter)


@pytest.mark.essential
@in_virtual_time
async def test_entry_has_one_consumer_at_a_time_and_stays_until_one_finishes_it(cluster):
    queue = cluster.process().queue("x")
    first = lagging(cluster, 1000)
    await queue.put("entry")
    consumer = await Holder().enter(first.queue("x", ttl=TTL).take())

    async def take_over():
        async with queue.take() as entry:
            return entry.value, entry.tries, consumer.is_inside, await queue.size()

    successor = await started(take_over())
    await asyncio.sleep(3 * TTL)
    assert not successor.done()
    first.is_partitioned = True
    assert await successor == (b"entry", 2, False, 1)
    assert await queue.size() == 0
    with pytest.raises(LeaseLostError):
        await consumer.task


@pytest.mark.essential
def test_additions_count_once_across_lost_responses_and_a_failover():
    async def main(rig):
        await rig.cluster("abc")
        client = await rig.client("abc", timeout=60)
        counter = client.counter("n")
        assert await counter.add() == 1
        client.disturb(lambda exchange: "unanswered" if exchange.verb == "submit" else None)
        sums = asyncio.gather(*(counter.add() for _ in range(20)))
        await asyncio.sleep(0.5)
        master = await rig.master()
        assert await rig.stores[master].counter("n").value() > 1
        assert not sums.done()
        await rig.stop(master)
        client.disturb(lambda exchange: "broken" if exchange in client.open else None)
        assert sorted(await sums) == list(range(2, 22))
        assert await counter.value() == 21

    simulate(main)
