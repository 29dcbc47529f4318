"""The outcomes of calls when members of a cluster of three fail, in virtual time."""

import asyncio

import pytest

from clusterconsensus import NoMasterError, Outcome, OutcomeUnknownError, Settings
from clusterconsensus.simulation.checkers.models import CounterState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.world.loop import World

pytestmark = pytest.mark.parametrize("seed", range(2))

SETTINGS = Settings(segment_bytes=64 * 1024)
ROUND_TRIPS_SECONDS = 0.03
"""A few round trips of the simulated network, with their syncs."""


def run(main, seed):
    """Run ``main(cluster, master, follower, other_follower)`` with a counter at 1."""
    cluster = Cluster(World(seed), CounterState, SETTINGS)

    async def whole():
        await cluster.found("abc")
        [master] = cluster.masters
        assert await add(master) == 1
        await asyncio.sleep(3)
        await main(cluster, master, *(each for each in cluster.up if each is not master))

    cluster.run(whole(), until=100)


def add(machine):
    return machine.ask(lambda member: member.submit(["add", 1], timeout=10))


def total(machine, consistency="linearizable"):
    def query(witness):
        return witness.state.query(("get",))

    return machine.ask(lambda member: member.read(query, consistency=consistency))


async def seconds_until_replaced(cluster, master):
    began = cluster.world.now
    async with asyncio.timeout(10):
        while cluster.masters in ([], [master]):  # noqa: ASYNC110 (virtual time)
            await asyncio.sleep(0.001)
    return cluster.world.now - began


@pytest.mark.essential
@pytest.mark.parametrize("fault", ["kill", "crash"])
def test_failed_follower_delays_no_call_on_the_other_hosts(seed, fault):
    async def main(cluster, master, failed, follower):
        getattr(failed, fault)()
        for expected, machine in enumerate([master, follower] * 4, start=2):
            async with asyncio.timeout(ROUND_TRIPS_SECONDS):
                assert await add(machine) == expected
                assert await total(machine) == expected
            await asyncio.sleep(SETTINGS.election_timeout_seconds / 2)
            assert cluster.masters == [master]

    run(main, seed)


@pytest.mark.essential
def test_closing_master_hands_over_before_it_stops_and_no_change_fails(seed):
    async def main(cluster, master, *followers):
        async def write(machine):
            return [await add(machine) for _ in range(10)]

        writing = asyncio.gather(*map(write, followers))
        await asyncio.sleep(0.005)
        master.close()
        await seconds_until_replaced(cluster, master)
        assert master.runs
        first, second = await writing
        assert sorted(first + second) == list(range(2, 22))

    run(main, seed)


@pytest.mark.essential
def test_killed_master_is_replaced_at_once_and_pending_changes_are_resent(seed):
    async def main(cluster, master, *followers):
        pending = asyncio.gather(*map(add, followers))
        await asyncio.sleep(cluster.network.delay_seconds / 2)
        master.kill()
        seconds = await seconds_until_replaced(cluster, master)
        assert seconds < 0.02 + ROUND_TRIPS_SECONDS
        assert sorted(await asyncio.wait_for(pending, ROUND_TRIPS_SECONDS)) == [2, 3]

    run(main, seed)


@pytest.mark.essential
def test_silent_master_is_replaced_after_one_to_two_election_timeouts(seed):
    async def main(cluster, master, *followers):
        assert await add(master) == 2  # restarts the followers' timers
        for each in followers:
            cluster.network.cuts |= {(master.id, each.id), (each.id, master.id)}
        seconds = await seconds_until_replaced(cluster, master)
        timeout = SETTINGS.election_timeout_seconds
        assert timeout - ROUND_TRIPS_SECONDS < seconds < 2 * timeout + ROUND_TRIPS_SECONDS
        assert await add(followers[0]) == 3

    run(main, seed)


@pytest.mark.essential
def test_nothing_is_committed_without_a_majority_and_errors_state_the_outcome(seed):
    async def main(cluster, survivor, *failed):
        for each in failed:
            each.crash()
        with pytest.raises(OutcomeUnknownError) as sent:
            await add(survivor)
        with pytest.raises(NoMasterError) as unsent:
            await add(survivor)
        assert sent.value.outcome is Outcome.UNKNOWN
        assert unsent.value.outcome is Outcome.NOT_APPLIED
        assert await total(survivor, "local") == 1
        failed[0].start()
        assert await survivor.ask(lambda member: member.retry(sent.value)) == 2
        assert await add(survivor) == 3

    run(main, seed)
