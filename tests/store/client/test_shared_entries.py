"""Whole members on virtual time: callers share entries on a fast network, and overlap otherwise."""

import asyncio

import pytest

from tests.store.client.rig import simulate


async def measure(rig, round_trip_seconds, callers):
    """Return the changes per entry, and the longest call, of callers at the followers."""
    rig.network.delay_seconds, rig.network.jitter_seconds = round_trip_seconds / 2, 0.0
    stores = await rig.cluster("abc")
    master = rig.stores[await rig.master()]
    followers, times = [store for store in stores if store is not master], []
    for store in followers:
        await store.put("session", "")

    async def call(store):
        for _ in range(20):
            await asyncio.sleep(rig.rng.uniform(0, 0.001))
            began = rig.world.now
            await store.counter("x").add()
            times.append(rig.world.now - began)

    before = master.participant.status().last_sequence
    await asyncio.gather(*(call(followers[number % 2]) for number in range(callers)))
    assert await master.counter("x").add() == len(times) + 1
    return len(times) / (master.participant.status().last_sequence - 1 - before), max(times)


@pytest.mark.slow
def test_concurrent_callers_share_entries_on_a_fast_network():
    async def main(rig):
        changes, longest = await measure(rig, 0.0003, 8)
        assert changes > 6
        assert longest < 0.008

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip_seconds", "callers"), [(0.0003, 1), (0.004, 8), (0.05, 8)])
def test_lone_callers_and_slow_networks_have_no_wait(round_trip_seconds, callers):
    async def main(rig):
        _, longest = await measure(rig, round_trip_seconds, callers)
        syncs = 1 if callers == 1 else 3  # of 1 ms; a change may find both disks busy
        assert longest < 2 * round_trip_seconds + syncs * 0.001 + 0.0002

    simulate(main)
