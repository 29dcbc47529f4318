"""A declared version rises at one log position, once all members have it (V8)."""

import asyncio

import pytest

from clusterconsensus import (
    Context,
    DivergedError,
    Machine,
    MembershipError,
    Participant,
    ReplayError,
    SettingsError,
)
from clusterconsensus.cli.main import main as command_line
from clusterconsensus.simulation import OwnWorkload, check_state, draw
from clusterconsensus.simulation import run as simulate
from clusterconsensus.simulation.state_checks import LoadError
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.tcp import TcpTransport
from clusterconsensus.verification.deploys.deployment import UNCONFIRMED, Deployment
from clusterconsensus.verification.deploys.versions import (
    CHARGING,
    FIRST,
    Charging,
    deployed,
)
from tests.harness.ports import free_ports
from tests.machine.declared import DECLARED, OUTDATED, WithoutFirst, charges, in_force
from tests.machine.random_deploys import Unloadable, start_or_roll_back
from tests.participant.helpers import Book, cluster, run
from tests.support.patience import eventually

WITHOUT_FIRST = deployed(WithoutFirst)


class Till(Machine, version=3, oldest_version=2):
    seen: int = 0

    def fee(self) -> int:
        self.seen = self.context.version
        return {2: 490, 3: 400}[self.context.version]


def any_call(rng):
    return ["fee", [], {}]


@pytest.mark.parametrize(
    "declared",
    [
        {"version": 0},
        {"version": "2"},
        {"version": 2.0},
        {"version": True},
        {"version": 2**31 - 1},
        {"oldest_version": 2},
        {"version": 2, "oldest_version": 0},
    ],
)
def test_invalid_declaration_is_refused_with_the_limits(declared, tmp_path):
    with pytest.raises(SettingsError, match="from 1 to 2147483646"):
        type("Bad", (Machine,), {}, **declared)
    state = Book()
    for name, value in declared.items():
        setattr(state, f"__{name.replace('version', 'state_version')}__", value)
    with pytest.raises(SettingsError, match="from 1 to 2147483646"):
        Participant(
            cluster="c", member="a", members={"a": "127.0.0.1:1"}, state=state, directory=tmp_path
        )


def test_unit_test_gets_the_newest_version_unless_it_chooses_one():
    assert Till().apply(any_call(None), Context(1, 0, 0.0, 1)) == 400
    assert Till().apply(any_call(None), Context(1, 0, 0.0, 1, version=2)) == 490


def test_query_cannot_use_the_context_of_an_earlier_call():
    till = Till()
    till.apply(any_call(None), Context(1, 0, 0.0, 1))
    with pytest.raises(AttributeError, match="only while a call is applied"):
        till.fee()


def test_version_stays_free_as_the_name_of_an_attribute():
    class Document(Machine, version=2):
        version: int = 7

        def versions(self) -> list[int]:
            return [self.version, self.context.version]

    assert Document().apply(["versions", [], {}], Context(1, 0, 0.0, 1)) == [7, 2]


@pytest.mark.slow
@pytest.mark.parametrize(("chosen", "expected"), [(None, 3), (2, 2)])
def test_simulation_runs_the_chosen_version(chosen, expected):
    tills = []

    def make():
        tills.append(Till())
        return tills[-1]

    assert not check_state(make, any_call, changes=10, version=chosen).found
    plan = draw(1, members=3, seconds=1, faults=("kill",))
    assert simulate(plan, workload=OwnWorkload(make, any_call, version=chosen)).violation is None
    assert {till.seen for till in tills} - {0} == {expected}


def test_simulation_refuses_a_version_that_the_class_lacks(capsys):
    with pytest.raises(LoadError, match="from 2 to 3"):
        check_state(Till, any_call, version=1)
    own = ["--state", f"{__name__}:Till", "--workload", f"{__name__}:any_call"]
    for arguments, text in ((own, "from 2 to 3"), ([], "requires --state")):
        with pytest.raises(SystemExit):
            command_line(["simulate", *arguments, "--state-version", "4"])
        assert text in capsys.readouterr().err


async def rolled_out(cluster, version=2):
    await cluster.book("a")
    await cluster.deploy("abc", DECLARED[version])
    await asyncio.sleep(3)
    assert in_force(cluster) == version


@pytest.mark.slow
def test_absent_member_holds_the_version_back_until_it_is_removed():
    async def scenario(cluster):
        await cluster.book("a")
        await cluster.deploy("c", DECLARED[2])
        await asyncio.sleep(1)
        cluster.network.cuts |= {pair for name in "ab" for pair in ((name, "c"), ("c", name))}
        await asyncio.sleep(3)
        await cluster.deploy("ab", DECLARED[2])
        await asyncio.sleep(10)
        await cluster.book("a")
        assert (
            await cluster.processes["a"].run(lambda member: member.remove_participant("c")) is None
        )
        await asyncio.sleep(1)
        await cluster.book("a")
        assert charges(cluster, "a") == [1, 1, 2]
        cluster.processes.pop("c").crash()

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_member_that_has_become_silent_is_not_counted():
    async def scenario(cluster):
        await cluster.book("a")
        await cluster.deploy("ac", DECLARED[2])
        await cluster.lead("a")
        await asyncio.sleep(1)
        cluster.network.filter = lambda source, *_: source == "c"
        await asyncio.sleep(2)
        await cluster.start("b", DECLARED[2])
        await asyncio.sleep(3)
        assert (in_force(cluster), cluster.status("a").version_held_back_by) == (1, {"c": 0})
        cluster.network.filter = None
        await asyncio.sleep(3)
        assert in_force(cluster) == 2

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_last_member_whose_start_fails_can_be_rolled_back():
    class Broken(Unloadable, version=2):
        pass

    async def scenario(cluster):
        await cluster.book("a")
        await cluster.deploy("ab", DECLARED[2])
        await cluster.stop("c")
        cluster.network.blocked_kinds = {"StartParticipation"}  # prolongs its repair
        start = asyncio.create_task(start_or_roll_back(cluster, "c", deployed(Broken)))
        await asyncio.sleep(2)
        cluster.network.blocked_kinds = set()
        assert not await start
        assert in_force(cluster) == 1

    Deployment(1).run(scenario)


@pytest.mark.essential
def test_version_rises_only_to_the_lowest_that_a_member_has():
    async def scenario(cluster):
        await cluster.book("a")
        await cluster.deploy("ab", DECLARED[4])
        await cluster.deploy("c", DECLARED[2])
        await asyncio.sleep(3)
        await cluster.book("a")
        await cluster.deploy("c", DECLARED[4])
        await asyncio.sleep(3)
        await cluster.book("a")
        assert charges(cluster, "a") == [1, 2, 4]
        assert not cluster.divergences

    Deployment(1).run(scenario)


@pytest.mark.essential
def test_cluster_without_changes_can_roll_back_until_the_last_member_is_updated():
    async def scenario(cluster):
        await cluster.deploy("a", DECLARED[2])
        await cluster.lead("a")
        await cluster.book("a")
        await cluster.deploy("a", FIRST)
        assert charges(cluster, "a") == [1]

    Deployment(1).run(scenario)


@pytest.mark.slow_with(names=["ab", "abc"])
@pytest.mark.parametrize("names", ["a", "ab", "abc"])
def test_first_change_of_a_cluster_has_the_declared_version(tmp_path, names):
    async def main():
        async with cluster(tmp_path) as members:
            listed = {
                name: members.member(name).address for name in ("a" if names == "a" else "abc")
            }
            tills = [
                Participant(
                    cluster="c",
                    member=name,
                    members=listed,
                    state=Till(),
                    directory=tmp_path / name,
                )
                for name in listed
            ]
            try:
                await asyncio.gather(*(till.start() for till in tills))
                await tills[0].wait_for_master()
                for till in tills[len(names) :]:
                    await till.aclose()
                assert await tills[0].call(Till.fee) == 400
            finally:
                await asyncio.gather(*(till.aclose() for till in tills))

    run(main())


@pytest.mark.slow
def test_killing_the_master_during_a_declared_deploy_logs_no_doubt():
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("ab", DECLARED[2])
        await asyncio.sleep(1)
        await cluster.book("c")
        await asyncio.sleep(0.15)
        await cluster.book("c", is_checked=False)
        await cluster.start("c", DECLARED[2])
        await asyncio.sleep(3)
        assert not [text for text in cluster.warnings if UNCONFIRMED in text]
        assert not cluster.divergences

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_older_class_refuses_newer_data_at_once():
    async def scenario(cluster):
        await rolled_out(cluster)
        for is_clean in (False, True):  # from the log, and from a snapshot
            if is_clean:
                await cluster.stop("a")
            began = cluster.world.now
            error = await cluster.start("a", FIRST)
            assert isinstance(error, ReplayError)
            assert f"{OUTDATED} 2" in str(error)
            assert "verify_replay" not in str(error)
            assert cluster.world.now - began < 1
            assert await cluster.start("a", DECLARED[2]) is None

    Deployment(1).run(scenario)


@pytest.mark.essential
def test_older_class_that_meets_the_version_votes_and_forwards_but_is_never_repaired():
    async def scenario(cluster):
        await cluster.book("a")
        await cluster.lead("a")
        await cluster.deploy("ab", DECLARED[2])
        await cluster.lead("a")
        cluster.network.filter = lambda _, to, content: to == "c" and in_log(cluster)
        await cluster.deploy("c", DECLARED[2])
        await asyncio.sleep(0.7)
        assert in_force(cluster) == 2
        assert await cluster.start("c", FIRST) is None
        cluster.network.filter = None
        await asyncio.sleep(3)
        a, c = cluster.processes["a"], cluster.processes["c"]
        error = await a.run(lambda member: member.transfer_master("c"))
        assert isinstance(error, MembershipError)
        assert "does not support version 2" in str(error)
        await cluster.stop("b")
        await cluster.book("c", is_checked=False)
        await asyncio.sleep(100)
        assert charges(cluster, "a") == [1, 2]
        assert isinstance(await c.run(lambda member: member.read(id)), DivergedError)
        assert (cluster.status("c").divergences, cluster.status("c").repairs) == (1, 0)
        assert cluster.status("a").snapshot_sequence < cluster.status("a").last_sequence - 2
        for name in "bc":
            await cluster.start(name, DECLARED[2])

    def in_log(cluster):
        return cluster.processes["a"].member._driver.replica.master._version > 1

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_old_branch_can_be_deleted_once_its_version_is_no_longer_needed():
    async def scenario(cluster):
        await cluster.book("a")
        await cluster.stop("a")
        error = await cluster.start("a", WITHOUT_FIRST)
        assert f"{OUTDATED} 1" in str(error)
        await cluster.start("a", FIRST)
        await rolled_out(cluster)
        before = cluster.divergences
        await cluster.deploy("abc", WITHOUT_FIRST)
        await cluster.book("a")
        assert (charges(cluster, "a"), cluster.divergences) == ([1, 1, 2], before)

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_declared_version_whose_old_branch_differs_keeps_the_acknowledged_results():
    class Careless(Charging, version=2):
        pass

    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("ab", deployed(Careless))
        await cluster.book("c", is_checked=False)
        await cluster.deploy("c", deployed(Careless))
        await asyncio.sleep(3)
        await cluster.book("a")
        assert charges(cluster, "a") == [1, 101]

    Deployment(1).run(scenario)


@pytest.mark.slow
def test_first_difference_logs_how_to_declare_a_version():
    async def scenario(cluster):
        await cluster.lead("c")
        await cluster.deploy("a", CHARGING)
        await cluster.book("c")
        await asyncio.sleep(2)
        first = next(text for text in cluster.warnings if "has diverged" in text)
        assert "(Machine, version=2)" in first

    Deployment(1).run(scenario)


class Doubling(Book):
    __state_version__ = 2

    def apply(self, change, context):
        return super().apply([change[0], change[1] * context.version], context)


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_custom_state_declares_a_version(tmp_path, transport):
    async def main():
        async with cluster(tmp_path) as members:

            async def start(name, state):
                address = members.member(name).address
                await members.start(name, state=state, transport=transport(address))

            async def has_risen():
                return await members["a"].submit([next(keys), 1]) == 2

            keys = map(str, range(10**6))
            for name in "abc":
                await start(name, Book())
            await members["a"].init_master()
            for name in "bc":
                await members["a"].add_participant(members.member(name))
            for count, name in enumerate("abc", 1):
                assert await members[name].submit(["x", 1]) == count
                await members.stop(name)
                await start(name, Doubling())
            await eventually(has_risen)
            assert await members["b"].submit(["x", 1]) == 5
            assert [members[name].status().divergences for name in "abc"] == [0, 0, 0]

    run(main())


@pytest.mark.slow
def test_restored_backup_keeps_the_version(tmp_path):
    async def start(directory, state):
        async with Participant(
            cluster="c", member="a", members={"a": address}, state=state, directory=directory
        ) as member:
            return await member.submit(["x", 1])

    address, backup = f"127.0.0.1:{free_ports(1)[0]}", str(tmp_path / "backup")
    assert run(start(tmp_path / "old", Doubling())) == 2
    assert command_line(["snapshot", "save", str(tmp_path / "old"), backup]) == 0
    new = ["--cluster", "c", "--name", "a", "--address", address]
    assert command_line(["snapshot", "restore", backup, str(tmp_path / "new"), *new]) == 0
    with pytest.raises(ReplayError, match=f"{OUTDATED} 2"):
        run(start(tmp_path / "new", Book()))
    assert run(start(tmp_path / "new", Doubling())) == 4


class Untouched(Machine):
    def fee(self) -> int:
        return 0


@pytest.mark.parametrize(("state", "version"), [(Till, 3), (Untouched, 1)])
def test_inspection_prints_the_version_of_a_snapshot_above_1(state, version, tmp_path, capsys):
    async def main():
        async with cluster(tmp_path, "a", state=state()) as held:
            await held["a"].submit(any_call(None))
            await held["a"].snapshot()

    run(main())
    directory, file = str(tmp_path / "a"), str(tmp_path / "backup")
    assert command_line(["snapshot", "save", directory, file]) == 0
    for words in (["inspect", directory], ["snapshot", "inspect", file]):
        capsys.readouterr()
        assert command_line(words) == 0
        shown = " ".join(capsys.readouterr().out.split())
        assert (f"state version {version}" in shown) == (version > 1)
        assert command_line([*words, "--json"]) == 0
        assert f'"state_version":{version}' in capsys.readouterr().out
