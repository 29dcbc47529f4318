"""Comparisons and votes in simulated clusters (V3, V10)."""

import asyncio
from types import SimpleNamespace

import pytest

from clusterconsensus.consensus.events import Outvoted
from clusterconsensus.consensus.messages import Build
from clusterconsensus.consensus.trust import certain, likely
from clusterconsensus.runtime.versions.repair import comparison, digester
from clusterconsensus.runtime.versions.repair.summary import Summary, WholeDigests
from clusterconsensus.runtime.versions.repair.vote import takes_part
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.runtime.versions.replay.recorder import Recorder
from clusterconsensus.simulation.world.network import kind_of
from clusterconsensus.verification.deploys import process
from clusterconsensus.verification.deploys.deployment import Deployment
from clusterconsensus.verification.deploys.scenarios import traffic
from clusterconsensus.verification.deploys.versions import (
    COMPATIBLE,
    FIRST,
    HIDDEN_CHANGES,
    REWRITING,
    Ledger,
    deployed,
)
from tests.machine.declared import DECLARED, corrupt, state_of, treat_as_large, wait_for

pytestmark = pytest.mark.usefixtures("ranks")

HIDDEN = HIDDEN_CHANGES[1]
UPGRADED = deployed(Ledger)
"""The first version, which the fixture ``upgraded_packages`` gives other packages."""


@pytest.fixture
def upgraded_packages(monkeypatch):
    monkeypatch.setattr(process, "HIDDEN_CHANGES", (UPGRADED,))


@pytest.fixture(params=["small", "large"])
def size(request, monkeypatch):
    if request.param == "large":
        treat_as_large(monkeypatch, 12)


async def settle(cluster, master="a"):
    await cluster.lead(master)
    for _ in range(3):
        await cluster.book(master)
    await asyncio.sleep(6)


async def upgrade_packages(cluster, names):
    """Restart members with the same code and other packages. The first becomes the master."""
    await cluster.deploy(names[0], UPGRADED)
    await cluster.lead(names[0])
    for name in names[1:]:
        await cluster.deploy(name, UPGRADED)
        await cluster.book(name)
    await asyncio.sleep(3)


async def turnovers(cluster):
    return {state.turnover for state in (await cluster.states()).values()}


async def notes(cluster):
    return {state.bookings[0].note for state in (await cluster.states()).values()}


@pytest.mark.slow
@pytest.mark.parametrize("version", [FIRST, DECLARED[2]])
def test_restarts_elections_and_transfers_digest_no_large_state(monkeypatch, digests, version):
    treat_as_large(monkeypatch, 20)
    if version is not FIRST:  # a transfer to other code would wait for briefer digests
        monkeypatch.setattr(digester.Digester, "expected_seconds", 1.1)

    async def scenario(cluster):
        await settle(cluster)
        digests.clear()
        async with traffic(cluster, 0.5):
            await cluster.deploy("a", version)
            for name in "bca":
                await cluster.lead(name)
                await cluster.start(name, version)
                await asyncio.sleep(3)
            await asyncio.sleep(20)
        assert (digests, cluster.divergences) == ([], 0)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_undeclared_change_that_is_rolled_back_unnoticed_is_digested(monkeypatch):
    """Both followers have the master's program again, and agree on a state that is wrong."""
    treat_as_large(monkeypatch)

    async def scenario(cluster):
        await settle(cluster)
        await cluster.deploy("bc", REWRITING)
        await asyncio.sleep(1)
        cluster.network.blocked_kinds = {"CompareState"}
        await cluster.book("a", is_checked=False)
        await asyncio.sleep(0.3)
        await cluster.deploy("bcbc", FIRST)  # the mark outlasts a second restart
        cluster.network.blocked_kinds = set()
        await asyncio.sleep(3)
        assert await turnovers(cluster) == {4}

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_per_second", "is_digested"), [(10**7, True), (1, False)])
def test_transfer_to_other_packages_digests_a_state_if_that_is_quick_enough(
    monkeypatch, digests, bytes_per_second, is_digested
):
    treat_as_large(monkeypatch)
    monkeypatch.setattr(digester, "BYTES_PER_SECOND", bytes_per_second)

    async def scenario(cluster):
        await settle(cluster)
        await cluster.deploy("b", HIDDEN)
        await cluster.processes["a"].run(lambda member: member.snapshot())
        digests.clear()
        await cluster.lead("b")
        assert bool(digests) == is_digested

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_equal_results_make_a_copy_only_likely_right(monkeypatch):
    treat_as_large(monkeypatch)

    async def scenario(cluster):
        await settle(cluster)
        await cluster.start("b", FIRST)
        await asyncio.sleep(3)
        trust = cluster.processes["b"].member._driver.replica.local.trust
        assert trust.rank == likely(trust.changed)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_dict_order_causes_no_repair_and_few_digests(monkeypatch, digests):
    treat_as_large(monkeypatch)
    finish = digester.Digester._finish

    def with_other_samples(self, summary, found):
        self._began_at -= 0.25
        finish(self, summary, {"sample": id(self)} if "sample" in found else found)

    async def scenario(cluster):
        await settle(cluster)
        monkeypatch.setattr(digester.Digester, "_finish", with_other_samples)
        digests.clear()
        await asyncio.sleep(120)
        assert not cluster.divergences
        assert 0 < len(digests) <= 3 * 3

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("size")
@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("victim", "ab")
def test_one_corrupt_copy_loses_under_steady_writes(names, victim):
    async def scenario(cluster):
        await settle(cluster)
        corrupt(cluster, victim)
        async with traffic(cluster, 20):
            assert await wait_for(lambda: cluster.status(victim).repairs, 100)
        assert (await notes(cluster), cluster.divergences) == ({""}, 1)
        assert "bookings" in cluster.status(victim).divergence

    Deployment(1, names).run(scenario)


@pytest.mark.slow
def test_corrupt_former_master_loses_despite_its_rank(monkeypatch):
    treat_as_large(monkeypatch, 12)

    async def scenario(cluster):
        await settle(cluster)
        await cluster.lead("a")
        corrupt(cluster, "a")
        await cluster.processes["a"].run(lambda member: member.transfer_master("b"))
        await asyncio.sleep(30)
        assert (await notes(cluster), cluster.divergences) == ({""}, 1)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_corrupt_former_master_loses_without_a_majority(monkeypatch):
    treat_as_large(monkeypatch, 12)

    async def scenario(cluster):
        await settle(cluster)
        await cluster.lead("b")
        await cluster.stop("c")
        corrupt(cluster, "a")
        await asyncio.sleep(30)
        assert (await notes(cluster), cluster.status("b").divergences) == ({""}, 0)
        await cluster.start("c", FIRST)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_followers_whose_packages_were_rolled_back_do_not_outvote_the_master(monkeypatch):
    treat_as_large(monkeypatch, 12)

    async def scenario(cluster):
        await settle(cluster)
        await cluster.deploy("bc", HIDDEN)
        await asyncio.sleep(0.5)
        await cluster.book("a", is_checked=False)
        await cluster.deploy("bc", FIRST)
        await asyncio.sleep(30)
        assert await turnovers(cluster) == {4}

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "order"), [("abc", "bca"), ("abc", "bac"), ("abcde", "bacde"), ("abcde", "bacd")]
)
def test_corrupt_master_loses_after_an_upgrade_of_packages(
    monkeypatch, upgraded_packages, names, order
):
    treat_as_large(monkeypatch, 12)

    async def scenario(cluster):
        await settle(cluster)
        await upgrade_packages(cluster, order)
        corrupt(cluster, order[0])
        await asyncio.sleep(30)
        assert await notes(cluster) == {""}
        assert [name for name in order if cluster.status(name).divergences] == [order[0]]

    Deployment(1, names).run(scenario)


@pytest.mark.essential
def test_upgrade_of_packages_restores_the_votes_with_one_whole_round(
    monkeypatch, upgraded_packages, digests
):
    treat_as_large(monkeypatch, 12)

    async def scenario(cluster):
        await settle(cluster)
        await upgrade_packages(cluster, "a")
        digests.clear()
        await cluster.deploy("b", UPGRADED)
        await asyncio.sleep(3)
        assert not digests
        await cluster.deploy("c", UPGRADED)
        await asyncio.sleep(3)
        assert len(digests) == 3
        await asyncio.sleep(15)
        assert len(digests) == 3
        corrupt(cluster, "a")
        await asyncio.sleep(30)
        assert await notes(cluster) == {""}

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("lost_kind", ["Accept", "CompareState"])
def test_whole_round_after_an_upgrade_of_packages_waits_for_a_follower_that_is_behind(
    monkeypatch, upgraded_packages, digests, lost_kind
):
    treat_as_large(monkeypatch, 12)
    monkeypatch.setattr(comparison, "MAX_LAG_ENTRIES", 2)

    def is_lost(source, target, data):
        is_heartbeat = kind_of(data) == "Accept" and b"book" not in data
        return target == "c" and kind_of(data) == lost_kind and not is_heartbeat

    async def scenario(cluster):
        await settle(cluster)
        await upgrade_packages(cluster, "ab")
        await cluster.stop("c")
        for _ in range(5):
            await cluster.book("a", is_checked=False)
        digests.clear()
        cluster.network.filter = is_lost
        await cluster.start("c", UPGRADED)
        await asyncio.sleep(15)
        assert not digests
        cluster.network.filter = None
        await asyncio.sleep(15)
        assert len(digests) == 3

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_follower_that_has_just_restarted_votes():
    async def scenario(cluster):
        await settle(cluster)
        cluster.processes["c"].crash(power_share=0)
        await cluster.book("a", is_checked=False)
        corrupt(cluster, "a")
        await cluster.start("c", FIRST)
        await asyncio.sleep(10)
        assert (await notes(cluster), cluster.divergences) == ({""}, 1)

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "note"), [(7, ""), (40, "corrupt")])
def test_vote_waits_for_a_late_voter_but_not_forever(seconds, note):
    async def scenario(cluster):
        await settle(cluster)
        cluster.network.filter = lambda _, to, data: to == "c" and kind_of(data) == "CompareState"
        corrupt(cluster, "a")
        await asyncio.sleep(seconds)
        cluster.network.filter = None
        await asyncio.sleep(15)
        assert await notes(cluster) == {note}

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_master_wins_if_no_majority_can_vote():
    async def scenario(cluster):
        await settle(cluster)
        await cluster.stop("c")
        corrupt(cluster, "b")
        await asyncio.sleep(7)
        assert (cluster.status("b").repairs, await notes(cluster)) == (1, {""})
        await cluster.start("c", FIRST)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_followers_that_differ_from_each_other_do_not_outvote_the_master():
    async def scenario(cluster):
        await settle(cluster)
        corrupt(cluster, "b", 0)
        corrupt(cluster, "c", 1)
        await asyncio.sleep(10)
        assert [cluster.status(name).repairs for name in "abc"] == [0, 1, 1]

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_followers_with_other_results_do_not_outvote_the_master():
    async def scenario(cluster):
        await settle(cluster)
        for name in "bc":
            vars(state_of(cluster, name))["balance"] += 5
        await cluster.book("a", is_checked=False)
        await asyncio.sleep(10)
        assert [cluster.status(name).repairs for name in "abc"] == [0, 1, 1]

    Deployment(1).run(scenario)


def test_follower_with_other_results_takes_no_part_in_a_vote():
    local = SimpleNamespace(program=7, build=Build(1, 1, 9), had_other_packages=False)
    follower = SimpleNamespace(copy=local)
    own = Summary(1, 0, WholeDigests({"x": 1}))
    assert takes_part(local, own, follower, Summary(1, 0, WholeDigests({"x": 2})))
    assert not takes_part(local, own, follower, Summary(2, 0, WholeDigests({"x": 2})))


@pytest.mark.essential
def test_master_stays_if_a_voter_has_differed_since_the_vote():
    """Otherwise every copy would be in quarantine."""

    async def scenario(cluster):
        await settle(cluster)
        driver = cluster.processes["a"].member._driver
        vote = Outvoted(tuple(driver.replica.master.progress), driver.replica.local.commit, "x")
        cluster.network.blocked_kinds = {"Quarantine"}
        vars(state_of(cluster, "b"))["balance"] += 5
        await cluster.book("a", is_checked=False)
        await asyncio.sleep(0.5)

        async def post(_):
            driver.post(vote)

        await cluster.processes["a"].run(post)
        cluster.network.blocked_kinds = set()
        await asyncio.sleep(3)
        assert [cluster.status(name).repairs for name in "abc"] == [0, 1, 0]

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_copy_that_a_changed_program_has_replayed_is_not_certain():
    async def scenario(cluster):
        await settle(cluster)
        cluster.processes["b"].crash(power_share=0)
        await cluster.start("b", COMPATIBLE)
        trust = cluster.processes["b"].member._driver.replica.local.trust
        assert trust.rank == likely(trust.changed - 1)

    Deployment(1).run(scenario)


@pytest.mark.essential
@pytest.mark.parametrize("power_share", [0, 1])
@pytest.mark.parametrize("version", [REWRITING, UPGRADED], ids=["code", "packages"])
@pytest.mark.usefixtures("upgraded_packages")
def test_second_start_of_a_changed_build_does_not_regain_the_rank(version, power_share):
    async def scenario(cluster):
        await cluster.lead("b")
        await asyncio.sleep(3)
        await cluster.book("b", is_checked=False)
        await asyncio.sleep(0.01)  # the rank is recorded, but no checksum of the attributes
        for name in "abc":
            cluster.processes[name].crash(power_share=0)
        ranks = []
        for _ in range(2):
            await cluster.start("b", version)
            trust = cluster.processes["b"].member._driver.replica.local.trust
            ranks.append(trust.rank)
            cluster.processes["b"].crash(power_share=power_share)
        assert ranks == 2 * [likely(trust.changed - 1)]
        await cluster.start("b", version)
        for name in "ac":
            await cluster.start(name, FIRST)
        await asyncio.sleep(15)
        assert [each.turnover for each in (await cluster.states()).values()] == [1, 1, 1]

    Deployment(1).run(scenario)


def corrupt_snapshot(cluster, name, choose):
    disk = cluster.processes[name]._disk
    chosen = choose(path for path in disk.paths() if "/snapshot-" in path)
    disk.flip(chosen, disk.size(chosen) - 10, 1)


def trust_of(cluster, name):
    return cluster.processes[name].member._driver.replica.local.trust


def recorded_rank(cluster, name):
    disk = cluster.processes[name]._disk
    [path] = (path for path in disk.paths() if path.endswith(records.CHECKPOINTS))
    return max(each.rank for each in records.read(disk, path, list[records.Checkpoint]))


@pytest.mark.essential
def test_replay_from_a_snapshot_before_the_programs_first_start_is_not_certain():
    async def scenario(cluster):
        await cluster.lead("b")
        await cluster.processes["b"].run(lambda member: member.snapshot())
        await settle(cluster, "b")
        for name in "ac":
            cluster.processes[name].crash(power_share=0)
        await cluster.stop("b")
        await cluster.start("b", COMPATIBLE)
        trust = trust_of(cluster, "b")
        assert trust.rank == certain(trust.changed)
        cluster.processes["b"].crash(power_share=0)
        corrupt_snapshot(cluster, "b", max)
        await cluster.start("b", COMPATIBLE)
        trust = trust_of(cluster, "b")
        assert trust.rank == likely(trust.changed - 1)
        # A snapshot of this state may follow at once, and the next start would trust the record.
        assert recorded_rank(cluster, "b") == trust.rank
        for name in "ac":
            await cluster.start(name, FIRST)

    Deployment(1).run(scenario)


@pytest.mark.essential
@pytest.mark.parametrize("is_corrupt", [True, False])
def test_repaired_copy_is_trusted_unless_the_repairs_snapshot_is_corrupt(monkeypatch, is_corrupt):
    async def scenario(cluster):
        await settle(cluster)
        corrupt(cluster, "b")
        await cluster.processes["b"].run(lambda member: member.snapshot())
        assert await wait_for(lambda: cluster.status("b").repairs, 200)
        await asyncio.sleep(12)
        rank = trust_of(cluster, "b").rank
        assert rank >= likely(trust_of(cluster, "b").changed)
        for name in "abc":
            cluster.processes[name].crash(power_share=0)
        if is_corrupt:
            corrupt_snapshot(cluster, "b", max)
        treat_as_large(monkeypatch)
        await cluster.start("b", FIRST)
        assert state_of(cluster, "b").bookings[0].note == ("corrupt" if is_corrupt else "")
        assert trust_of(cluster, "b").rank == (0 if is_corrupt else rank)
        assert recorded_rank(cluster, "b") == trust_of(cluster, "b").rank
        await cluster.start("c", FIRST)
        await asyncio.sleep(4)
        await cluster.lead("b")
        await cluster.book("b", is_checked=False)
        await asyncio.sleep(150)
        await cluster.start("a", FIRST)
        await asyncio.sleep(60)
        assert await notes(cluster) == {""}

    Deployment(1).run(scenario)


async def lose_the_repair_of_a_right_snapshot(cluster):
    await cluster.processes["b"].run(lambda member: member.snapshot())
    await cluster.book("a")
    await asyncio.sleep(1)
    corrupt(cluster, "b")
    assert await wait_for(lambda: cluster.status("b").repairs, 200)
    await asyncio.sleep(12)
    cluster.processes["b"].crash(power_share=0)
    corrupt_snapshot(cluster, "b", max)


@pytest.mark.essential
def test_right_copy_from_before_a_repair_helps_to_outvote_a_corrupt_master():
    async def scenario(cluster):
        await settle(cluster)
        await lose_the_repair_of_a_right_snapshot(cluster)
        corrupt(cluster, "a")
        await cluster.start("b", FIRST)
        await asyncio.sleep(200)
        assert await notes(cluster) == {""}

    Deployment(1).run(scenario)


@pytest.mark.essential
def test_one_match_ends_the_whole_comparisons_of_a_copy_from_before_a_repair():
    async def scenario(cluster):
        await settle(cluster)
        await cluster.deploy("b", DECLARED[2])
        await asyncio.sleep(5)
        await lose_the_repair_of_a_right_snapshot(cluster)
        await cluster.start("b", DECLARED[2])
        driver = cluster.processes["b"].member._driver
        local, replay = driver.replica.local, driver.reconciler._replay
        assert (local.build.is_undeclared, replay.needs_comparison()) == (True, True)
        assert await wait_for(lambda: not local.build.is_undeclared, 100)
        assert not replay.needs_comparison()

    Deployment(1).run(scenario)


@pytest.mark.essential
def test_master_keeps_its_rank_after_a_divergence_that_a_replay_has_corrected():
    async def scenario(cluster):
        await settle(cluster, "b")
        for _ in range(2):
            await cluster.processes["b"].run(lambda member: member.snapshot())
            await cluster.book("b")
        await asyncio.sleep(1)
        divergence = records.Divergence(trust_of(cluster, "b").changed)
        disk = cluster.processes["b"]._disk
        records.write(disk, "/data", records.DIVERGENCE, divergence, sync=True)
        for name in "abc":
            cluster.processes[name].crash(power_share=0)
        corrupt_snapshot(cluster, "b", min)  # the start does not need it
        await cluster.start("b", FIRST)
        assert trust_of(cluster, "b").rank == certain(trust_of(cluster, "b").changed)
        for name in "ac":
            await cluster.start(name, FIRST)

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("upgraded_packages")
def test_lower_rank_is_synced_even_if_a_killed_start_has_written_it(monkeypatch):
    def write(files, directory, name, record, *, sync, write=records.write):
        if sync:
            synced.append(name)
        if name == records.PROGRAM and synced.count(name) == 1:
            raise OSError("as if the member were killed")
        write(files, directory, name, record, sync=sync)

    async def scenario(cluster):
        await settle(cluster, "b")
        for name in "abc":
            cluster.processes[name].crash(power_share=0)
        monkeypatch.setattr(records, "write", write)
        await cluster.start("b", UPGRADED)
        cluster.processes["b"].crash(power_share=0)
        await cluster.start("b", UPGRADED)
        assert synced == 2 * [records.CHECKPOINTS, records.PROGRAM]
        for name in "ac":
            await cluster.start(name, FIRST)

    synced = []
    Deployment(1).run(scenario)


@pytest.mark.slow
def test_recorded_rank_that_lags_is_not_certain_for_a_changed_program(monkeypatch):
    async def scenario(cluster):
        await settle(cluster)
        await cluster.lead("b")
        await cluster.book("b")
        await asyncio.sleep(1)
        recorded = cluster.processes["b"].member._driver.replica.local.trust.changed
        with monkeypatch.context() as patch:
            patch.setattr(Recorder, "on_applied", lambda _: None)
            for _ in range(3):
                await cluster.book("b")
            cluster.processes["b"].crash(power_share=0)
        await cluster.start("b", COMPATIBLE)
        assert cluster.processes["b"].member._driver.replica.local.trust.rank == likely(recorded)

    Deployment(1).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "names", "seed"),
    [(REWRITING, "abc", 1), (REWRITING, "abcde", 1), *((HIDDEN, "abc", n) for n in (1, 2, 3))],
)
def test_copies_recomputed_after_a_full_restart_do_not_outvote_the_right_one(version, names, seed):
    async def scenario(cluster):
        await cluster.deploy("a", version)
        await settle(cluster)
        cluster.network.blocked_kinds = {"CompareState"}
        await cluster.book("a", is_checked=False)
        for name in reversed(names):
            await cluster.stop(name)
        cluster.network.blocked_kinds = set()
        for name in names[1:]:
            await cluster.start(name, version)
        await asyncio.sleep(10)
        await cluster.start("a", version)
        await asyncio.sleep(10)
        assert await turnovers(cluster) == {-4}

    Deployment(seed, names).run(scenario)
