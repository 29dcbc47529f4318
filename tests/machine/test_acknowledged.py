"""A clean stop never replaces an acknowledged result, and one program never lacks a master (V9)."""

import asyncio
from itertools import count

import pytest
from msgspec.structs import replace

from clusterconsensus.simulation.world.network import kind_of
from clusterconsensus.verification.deploys import process
from clusterconsensus.verification.deploys.deployment import Deployment
from clusterconsensus.verification.deploys.versions import (
    CHARGING,
    FIRST,
    HIDDEN_CHANGES,
    Ledger,
    deployed,
)
from tests.machine.declared import charges

CHANGED = [CHARGING, HIDDEN_CHANGES[0]]


async def call_unnoticed(cluster, version, followers="ab"):
    """Let c acknowledge a call that its followers compute differently, without their noticing."""
    await cluster.lead("c")
    await cluster.deploy(followers, version)
    await asyncio.sleep(1)
    cluster.network.blocked_kinds = {"Quarantine", "CompareState"}
    await cluster.book("c", is_checked=False)


async def expect_wait_for_c(cluster, version):
    cluster.network.blocked_kinds, cluster.network.filter = set(), None
    await asyncio.sleep(10)
    await cluster.book("a", is_checked=False)
    assert len(cluster.acknowledged) == 1
    assert "differ from those that a master acknowledged" in cluster.status("a").divergence
    assert await cluster.start("c", version) is None
    await asyncio.sleep(10)
    assert charges(cluster, "a")[0] == 1


@pytest.mark.slow
@pytest.mark.parametrize("version", CHANGED)
def test_cluster_waits_for_a_master_that_stopped_without_a_successor(version):
    async def scenario(cluster):
        await call_unnoticed(cluster, version)
        await cluster.stop("c")
        await expect_wait_for_c(cluster, version)

    Deployment(1).run(scenario)


@pytest.mark.essential
@pytest.mark.slow_with(version=CHANGED[1:])
@pytest.mark.slow_with(order=["acb"])
@pytest.mark.parametrize("version", CHANGED)
@pytest.mark.parametrize("order", ["abc", "acb"])
def test_followers_that_stop_too_remember_that_they_differ(version, order):
    async def scenario(cluster):
        await call_unnoticed(cluster, version)
        # An entry without results, so that the final snapshots end after the record.
        await cluster.processes["c"].run(lambda member: member.set_priority("c", 2))
        for name in order:
            await cluster.stop(name)
        for name in "ab":
            await cluster.start(name, version)
        await expect_wait_for_c(cluster, version)

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_member_that_was_down_learns_the_acknowledged_results_from_a_saved_record(seed):
    """Only b has the record. It has applied nothing, and restarts too."""

    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("ab", CHARGING)
        await asyncio.sleep(1)
        await cluster.stop("a")
        cluster.processes["b"].member._driver.apply_loop.stop()
        await cluster.book("c", is_checked=False)
        await cluster.stop("c")
        await cluster.stop("b")
        for name in "ab":
            await cluster.start(name, CHARGING)
        await expect_wait_for_c(cluster, CHARGING)

    Deployment(seed).run(scenario)


@pytest.mark.slow
def test_follower_with_the_acknowledged_results_takes_over_and_repairs_the_other():
    async def scenario(cluster):
        await call_unnoticed(cluster, CHARGING, "a")
        await cluster.stop("c")
        cluster.network.blocked_kinds = set()
        await asyncio.sleep(10)
        await cluster.book("a")
        assert charges(cluster, "b") == [1, 1]
        await cluster.start("c", FIRST)

    Deployment(1).run(scenario)


async def kill_after_an_unnoticed_call(cluster, version):
    await call_unnoticed(cluster, version)
    await asyncio.sleep(0.5)
    cluster.processes["c"].crash(power_share=0)
    cluster.network.blocked_kinds = set()


@pytest.mark.slow
@pytest.mark.parametrize("returning", "ac")
def test_wait_ends_with_the_old_packages_or_with_the_crashed_master(returning):
    hidden = HIDDEN_CHANGES[0]

    async def scenario(cluster):
        await call_unnoticed(cluster, hidden)
        await cluster.stop("a")
        await cluster.stop("b")
        cluster.processes["c"].crash(power_share=0)
        cluster.network.blocked_kinds = set()
        for name in "ab":
            await cluster.start(name, hidden)
        await asyncio.sleep(15)
        assert all(cluster.status(name).diverged for name in "ab")
        cluster.is_excused = returning == "c"
        await cluster.start(returning, hidden if returning == "c" else FIRST)
        await asyncio.sleep(15)
        assert charges(cluster, "b") == [101 if returning == "c" else 1]
        await cluster.start("c", hidden)
        await asyncio.sleep(5)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_clean_stop_does_not_revive_the_results_of_a_master_that_crashed_earlier():
    hidden = HIDDEN_CHANGES[0]

    async def scenario(cluster):
        await kill_after_an_unnoticed_call(cluster, hidden)
        cluster.is_excused = True
        await asyncio.sleep(5)
        await cluster.deploy("ab", hidden)
        await cluster.start("c", hidden)
        await asyncio.sleep(10)
        assert [cluster.status(name).divergences for name in "ab"] == [0, 0]

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_start_without_verifying_the_replay_overrules_the_acknowledged_results(monkeypatch):
    async def scenario(cluster):
        await kill_after_an_unnoticed_call(cluster, CHARGING)
        cluster.is_excused = True
        await asyncio.sleep(10)
        monkeypatch.setattr(process, "SETTINGS", replace(process.SETTINGS, verify_replay=False))
        assert await cluster.start("c", CHARGING) is None
        await asyncio.sleep(15)
        assert charges(cluster, "a") == [101]

    Deployment(1).run(scenario)


def test_only_voter_is_not_quarantined_for_results_that_it_was_allowed_to_recompute(monkeypatch):
    async def scenario(cluster):
        await cluster.book("a")
        for is_verified in (False, True, True):
            settings = replace(process.SETTINGS, verify_replay=is_verified)
            monkeypatch.setattr(process, "SETTINGS", settings)
            await cluster.deploy("a", CHARGING)
        cluster.is_excused = True

    monkeypatch.setattr(process, "SETTINGS", replace(process.SETTINGS, snapshot_on_close=False))
    Deployment(1, "a").run(scenario)


@pytest.mark.slow
def test_operator_can_overrule_the_acknowledged_results():
    async def scenario(cluster):
        await call_unnoticed(cluster, CHARGING)
        await cluster.stop("c")
        cluster.network.blocked_kinds = set()
        await asyncio.sleep(15)
        assert await cluster.processes["a"].run(lambda member: member.start_election()) is None
        await asyncio.sleep(3)
        await cluster.book("a", is_checked=False)
        assert charges(cluster, "a") == [101, 101]
        cluster.is_excused = True
        await cluster.start("c", CHARGING)

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_clean", [False, True])
def test_members_with_one_nondeterministic_program_elect_a_master(is_clean):
    numbers = count(1)

    class Random(Ledger):
        def _charge(self, cents):
            return next(numbers)

    version = deployed(Random)

    async def scenario(cluster):
        await cluster.deploy("c", version)
        await call_unnoticed(cluster, version)
        cluster.network.filter = lambda _, __, data: kind_of(data) == "TransferMaster"
        await asyncio.sleep(0.5)
        if is_clean:
            await cluster.stop("c")
        cluster.processes["c"].crash(power_share=0)
        cluster.network.blocked_kinds, cluster.is_excused = set(), True
        await asyncio.sleep(5)
        await cluster.book("a", is_checked=False)
        assert len(cluster.acknowledged) == 2
        await cluster.start("c", version)
        await asyncio.sleep(10)

    Deployment(1).run(scenario)
