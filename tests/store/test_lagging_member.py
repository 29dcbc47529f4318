"""A member that cannot apply the log can still renew leases through the master.

Its waiters therefore keep their places, and must not block everyone after them.
"""

import asyncio
from random import Random

import pytest

from clusterconsensus import Settings
from clusterconsensus.simulation import Cluster, World
from clusterconsensus.simulation.recipes.processes import MemberProcess
from clusterconsensus.store import LeaseLostError
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.codec import StoreCodec


def simulate(scenario, hangs_after=0.0):
    """Run a scenario with the stores of the master and of a follower whose disk hangs."""
    cluster = Cluster(World(1), StoreState, Settings(segment_bytes=65536), StoreCodec())

    async def main():
        await cluster.found("abc")
        a, b, _ = cluster.machines.values()
        master, lagging = (MemberProcess(each, Random(each.id)).store for each in (a, b))
        await a.ask(lambda _: master.start())
        await b.ask(lambda _: lagging.start())
        await b.ask(lambda _: lagging.counter("opens the session").add())
        cluster.world.outside.call_later(hangs_after, setattr, b, "disk_hangs", True)
        await scenario(
            lambda work: a.ask(lambda _: work(master)), lambda work: b.ask(lambda _: work(lagging))
        )
        assert lagging.state.space.revision < master.state.space.revision

    cluster.run(main(), until=30)


@pytest.mark.slow
def test_waiter_on_lagging_member_acquires_in_order_and_unblocks_its_successor():
    tokens = []

    async def hold(store):
        async with store.lock("L", ttl=4) as lock:
            tokens.append(lock.token)
            await asyncio.sleep(3)
            tokens.append(lock.token)

    async def scenario(on_master, on_lagging):
        holders = []
        for run in (on_master, on_lagging, on_master):
            holders.append(run(hold))
            await asyncio.sleep(0.1)
        await asyncio.gather(*holders)

    simulate(scenario)
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 3


@pytest.mark.slow
def test_holder_on_lagging_member_is_interrupted_when_its_key_is_deleted():
    keys = []

    async def hold(store):
        async with store.lock("L", ttl=4) as lock:
            keys.append(lock.key)
            await asyncio.Event().wait()

    async def scenario(on_master, on_lagging):
        holder = on_lagging(hold)
        await asyncio.sleep(5)
        assert not holder.done()
        await on_master(lambda store: store.delete(keys[0]))
        with pytest.raises(LeaseLostError, match="deleted"):
            await holder

    simulate(scenario)


@pytest.mark.slow
def test_party_on_lagging_member_passes_a_double_barrier():
    entered = []

    async def meet(store):
        async with store.double_barrier("B", 2, store.participant.member.id, ttl=4):
            entered.append(store)

    async def scenario(on_master, on_lagging):
        first = on_lagging(meet)
        await asyncio.sleep(0.1)
        await asyncio.gather(first, on_master(meet))

    simulate(scenario, hangs_after=0.05)
    assert len(entered) == 2


def test_watch_on_lagging_member_starts_after_the_callers_own_write():
    async def write_and_watch(store):
        await asyncio.sleep(0.1)
        revision = await store.put("k", "v")
        assert store.watch("k").next_revision == revision + 1

    simulate(lambda on_master, on_lagging: on_lagging(write_and_watch))


@pytest.mark.parametrize("delay", [0, 2])
def test_idle_consumer_on_lagging_member_gets_an_entry(delay):
    async def consume(store):
        async with store.queue("Q", ttl=4).take() as entry:
            return entry.value, entry.tries

    async def scenario(on_master, on_lagging):
        consumer = on_lagging(consume)
        await asyncio.sleep(1)
        await on_master(lambda store: store.queue("Q").put("x", delay=delay))
        assert await consumer == (b"x", 1)

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("hangs_after", [0, 1.5])
def test_runner_on_lagging_member_does_not_block_a_schedule(hangs_after):
    times = []

    async def run(store):
        schedule = store.schedule("S", every=1, ttl=4)
        while len(times) < 5:
            async with schedule.claim() as tick:
                times.append(tick.time)

    async def scenario(on_master, on_lagging):
        first = on_lagging(run)
        await asyncio.sleep(0.1)
        await on_master(run)
        first.cancel()

    simulate(scenario, hangs_after)
    assert times == sorted(set(times))
