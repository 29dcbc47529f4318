"""Seeded deploys on simulated disks. Each run raises if the cluster breaks a guarantee."""

import asyncio

import pytest
from msgspec.structs import replace

from clusterconsensus import ApplyError, DivergedError, Participant, ReplayError
from clusterconsensus.runtime.versions.repair.digester import Digester
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.world.network import kind_of
from clusterconsensus.verification.deploys import process, versions
from clusterconsensus.verification.deploys.deployment import UNCONFIRMED, Deployment
from clusterconsensus.verification.deploys.scenarios import (
    changed_method,
    compatible_deploys,
    crash_the_only_old_member,
    incompatible_deploys,
    lost_master,
    removed_method,
    traffic,
)
from clusterconsensus.verification.deploys.versions import CHARGING, FIRST, deployed
from clusterconsensus.verification.mutants import apply
from tests.machine.declared import Rollouts, treat_as_large
from tests.machine.documented import run_documented_deploys
from tests.machine.random_deploys import Renamed, Unloadable, random_deploys
from tests.support.patience import until
from tests.support.searches import how_many

FIRST_SEED = how_many(0, 0, "DEPLOY_SEED")
SEEDS = range(FIRST_SEED, FIRST_SEED + how_many(1, 100, "DEPLOY_SEEDS"))

pytestmark = pytest.mark.usefixtures("ranks")


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize(
    "scenario",
    [compatible_deploys, incompatible_deploys, changed_method, lost_master, removed_method],
)
@pytest.mark.parametrize("seed", range(how_many(1, 20)))
def test_deploys_with_crashes_keep_every_acknowledged_call(seed, scenario):
    Deployment(seed).run(scenario)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
def test_random_deploys_end_in_the_acknowledged_state(monkeypatch, seed):
    if seed % 2:
        treat_as_large(monkeypatch, 150)
    Deployment(seed, "abcde" if seed % 5 == 4 else "abc").run(random_deploys)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
def test_declared_deploys_differ_in_no_copy_and_corruption_never_wins(monkeypatch, ranks, seed):
    if seed % 2:
        treat_as_large(monkeypatch, 60)
    Deployment(seed, "abcde" if seed % 5 == 4 else "abc").run(
        lambda cluster: Rollouts(cluster).run()
    )
    assert ranks.checks


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
def test_documented_deploys_end_in_a_cluster_that_serves(monkeypatch, seed):
    run_documented_deploys(monkeypatch, seed)


@pytest.mark.slow
def test_simulator_finds_a_failed_replay_that_deposes_the_healthy_members():
    def search():
        for seed in range(31, 200, 2):  # odd seeds take few snapshots, and 31 finds it at once
            with pytest.MonkeyPatch.context() as monkeypatch:
                run_documented_deploys(monkeypatch, seed)

    with apply("failed-replay-keeps-its-rank"), pytest.raises(BrokenError, match="no master supp"):
        search()


@pytest.mark.slow
def test_killed_master_that_cannot_replay_a_removed_method_is_repaired():
    Deployment(1).run(removed_method)


@pytest.mark.slow
def test_operator_can_elect_a_diverged_member_if_the_master_is_lost():
    async def scenario(cluster):
        await crash_the_only_old_member(cluster)
        await asyncio.sleep(5)
        assert "Start the former master" in cluster.status("a").obstacle
        assert await cluster.processes["a"].run(Participant.start_election) is None
        assert any("may replace acknowledged results" in text for text in cluster.warnings)
        await cluster.book("b")
        await cluster.start("c", FIRST)
        await asyncio.sleep(5)
        assert cluster.status("c").repairs == 1
        cluster.is_excused = True

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_diverged_member_cannot_be_elected_while_there_is_a_master():
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("a", CHARGING)
        async with traffic(cluster, 0.05):
            await until(lambda: cluster.status("a").diverged)
            error = await cluster.processes["a"].run(Participant.start_election)
        assert isinstance(error, DivergedError)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_repairs_are_rate_limited_and_reads_continue():
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("a", CHARGING)
        async with traffic(cluster, 0.1):
            for _ in range(6):
                await asyncio.sleep(10)
                assert len(await cluster.states(timeout=4)) == 3
        assert 10 < cluster.status("a").repairs < 45
        assert sum("has diverged" in text for text in cluster.warnings) <= 3

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(2, 6)))
@pytest.mark.parametrize("version", [CHARGING, versions.REWRITING, *versions.HIDDEN_CHANGES])
def test_stopping_all_members_after_a_call_keeps_the_state_of_the_master(seed, version):
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("ab", version)
        await asyncio.sleep(1)
        await cluster.book("c", is_checked=False)
        for name in "abc":
            await cluster.stop(name)
        for name in "abc":
            await cluster.start(name, version)
        states = await cluster.states()
        assert [(each.balance, each.turnover) for each in states.values()] == [(1, 1)] * 3

    Deployment(seed).run(scenario)


@pytest.mark.slow
def test_takeover_before_the_difference_is_known_is_not_silent():
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("ab", CHARGING)
        await asyncio.sleep(1)
        await cluster.book("c", is_checked=False)
        cluster.processes["c"].crash(power_share=0)
        await asyncio.sleep(5)
        assert any(UNCONFIRMED in text for text in cluster.warnings)
        await cluster.start("c", FIRST)  # nothing else was acknowledged, so its state wins
        await asyncio.sleep(10)
        assert [each.balance for each in (await cluster.states()).values()] == [1] * 3

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_member_that_missed_two_deploys_starts_with_the_newest_version():
    renamed = deployed(Renamed)

    async def scenario(cluster):
        await cluster.book("a")
        await asyncio.sleep(1)
        cluster.processes["a"].crash()
        for version in (deployed(versions.Switched), renamed):
            await cluster.deploy("bc", version)
            await cluster.book("b")
        assert await cluster.start("a", renamed) is None
        assert cluster.status("a").repairs == 1

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_version_that_cannot_load_the_state_of_the_master_is_refused():
    async def scenario(cluster):
        await cluster.book("a")
        await cluster.stop("a")
        error = await cluster.start("a", deployed(Unloadable))
        assert isinstance(error, ReplayError)
        assert "A repair failed too" in str(error)
        assert await cluster.start("a", FIRST) is None

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_long_quarantine_keeps_the_log_cache_small(monkeypatch):
    monkeypatch.setattr(process, "SETTINGS", replace(process.SETTINGS, log_cache_bytes=4096))

    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("a", CHARGING)
        sizes = []
        async with traffic(cluster, 0.01):
            for _ in range(200):
                await asyncio.sleep(0.05)
                sizes.append(cluster.status("a").log_cache_bytes)
        assert sorted(sizes)[180] <= 8192
        await asyncio.sleep(5)
        await crash_the_only_old_member(cluster)
        await asyncio.sleep(5)
        assert "Start the former master" in cluster.status("a").obstacle
        assert await cluster.processes["a"].run(Participant.start_election) is None
        await cluster.book("a")
        await cluster.start("c", FIRST)
        cluster.is_excused = True  # the entries were read back from the journal

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_stale_member_does_not_overrule_copies_that_replayed_with_a_new_version():
    harmless = deployed(versions.Charging, "Charging with another constant")

    async def scenario(cluster):
        await cluster.lead("a")
        await cluster.book("a")
        await asyncio.sleep(6)
        await cluster.stop("c")
        await cluster.deploy("ba", CHARGING)
        await asyncio.sleep(5)
        for _ in range(3):
            await cluster.book("a")
        await asyncio.sleep(6)
        for name in "ab":
            cluster.processes[name].crash(power_share=0)
        for name in "ab":
            assert await cluster.start(name, harmless) is None
        await asyncio.sleep(10)
        await cluster.start("c", FIRST)
        await asyncio.sleep(15)
        assert [cluster.status(name).repairs > 0 for name in "abc"] == [False, False, True]

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(2, 40)))
def test_closing_all_members_under_traffic_keeps_the_last_results(seed):
    async def scenario(cluster):
        async def load():
            while not cluster.processes["c"].ended.done():
                await cluster.book("c", is_checked=False)
                await asyncio.sleep(0.001)

        await cluster.lead("c")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(load())
            await asyncio.sleep(0.3 + cluster.rng.random() / 10)
            for name in "abc":
                await cluster.stop(name)
        for name in "ab":
            await cluster.start(name, CHARGING)
        await asyncio.sleep(4)
        await cluster.book("a", is_checked=False)
        await cluster.start("c", CHARGING)

    Deployment(seed).run(scenario)


def slow_digests(monkeypatch, seconds):
    finish = Digester._finish

    def finish_late(self, *arguments):
        self._began_at -= seconds
        finish(self, *arguments)

    monkeypatch.setattr(Digester, "_finish", finish_late)


@pytest.mark.slow
@pytest.mark.parametrize("digest_seconds", [0, 0.5])
@pytest.mark.parametrize("pause", [0, 20])
def test_followers_with_another_dependency_never_overrule_the_master(
    monkeypatch, digest_seconds, pause
):
    slow_digests(monkeypatch, digest_seconds)
    hidden = versions.HIDDEN_CHANGES[1]

    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("ab", hidden)
        await asyncio.sleep(1)
        await cluster.book("c", is_checked=False)
        await asyncio.sleep(pause)
        await cluster.deploy("c", hidden)
        await asyncio.sleep(10)
        assert [each.turnover for each in (await cluster.states()).values()] == [1] * 3

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_transfer_without_digests_does_not_confirm_a_third_member(monkeypatch, seed):
    slow_digests(monkeypatch, 3)

    async def scenario(cluster):
        await cluster.lead("a")
        await cluster.deploy("c", versions.REWRITING)
        await asyncio.sleep(3)
        await cluster.book("a", is_checked=False)
        await asyncio.sleep(0.5)
        await cluster.processes["a"].run(lambda member: member.transfer_master("b"))
        cluster.processes["b"].crash(power_share=0)
        await asyncio.sleep(20)
        await cluster.start("b", FIRST)
        await asyncio.sleep(20)
        assert [each.turnover for each in (await cluster.states()).values()] == [1] * 3

    Deployment(seed).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_known", [True, False])
def test_right_copy_on_a_voter_with_priority_0_repairs_the_next_master(is_known):
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.processes["c"].run(lambda member: member.set_priority("a", 0))
        await cluster.deploy("b", CHARGING)
        await asyncio.sleep(2)
        await cluster.book("c", is_checked=False)
        if is_known:
            async with traffic(cluster, 0.05):
                await asyncio.sleep(10)
                await until(lambda: cluster.status("b").diverged)
                cluster.processes["c"].crash(power_share=0)
        cluster.processes["c"].crash(power_share=0)
        await asyncio.sleep(15)
        assert cluster.processes["b"].member.is_master
        await cluster.book("b")
        await cluster.start("c", FIRST)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_quarantine_does_not_admit_a_version_that_can_load_nothing():
    async def scenario(cluster):
        await crash_the_only_old_member(cluster)
        await cluster.stop("a")
        assert isinstance(await cluster.start("a", deployed(Unloadable)), ReplayError)
        assert await cluster.start("a", CHARGING) is None
        await cluster.start("c", FIRST)

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("version", [FIRST, versions.COMPATIBLE])
def test_new_master_does_not_wait_for_the_verdict_of_its_stopped_predecessor(version):
    """At first only b responds to the new master, and b stops before it has checked a call."""

    async def scenario(cluster):
        await cluster.deploy("b", versions.COMPATIBLE)
        await cluster.deploy("c", version)
        await cluster.lead("b")
        await cluster.book("a")  # opens its session
        cluster.network.slow["c", "a"] = 0.05
        cluster.network.filter = lambda source, _, content: (
            source == "b" and kind_of(content) == "CallsChecked"
        )
        await cluster.lead("a")
        began = cluster.world.now
        await asyncio.gather(cluster.stop("b"), cluster.book("a", is_checked=False))
        assert len(cluster.acknowledged) == 2
        assert cluster.world.now - began < 0.5
        await cluster.start("b", version)

    Deployment(1).run(scenario)


async def book_none(cluster, name):
    """Make a call that only the compatible version accepts."""
    return await cluster.processes[name].run(lambda member: member.submit(["book", [None], {}]))


@pytest.mark.slow
def test_rejection_does_not_wait_for_a_stopped_voter():
    async def scenario(cluster):
        await cluster.deploy("a", versions.COMPATIBLE)
        await cluster.lead("a")
        await cluster.book("a")
        await asyncio.sleep(0.5)
        await cluster.stop("b")
        began = cluster.world.now
        assert isinstance(await book_none(cluster, "a"), ApplyError)
        assert cluster.world.now - began < 0.5
        await cluster.start("b", FIRST)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_silence_of_all_voters_does_not_count_as_accepting_a_call():
    async def scenario(cluster):
        await cluster.deploy("a", versions.COMPATIBLE)
        await cluster.lead("a")
        await cluster.book("a")
        await asyncio.sleep(0.5)
        cluster.network.blocked_kinds = {"Accepted", "CallsChecked"}
        calls = []
        while cluster.status("a").role == "master":
            calls.append(asyncio.create_task(book_none(cluster, "a")))
            await asyncio.sleep(0.02)
        cluster.network.blocked_kinds = set()
        assert all(isinstance(each, ApplyError) for each in await asyncio.gather(*calls))
        assert not cluster.divergences

    Deployment(1).run(scenario)
