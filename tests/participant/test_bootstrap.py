"""Bootstrapping a cluster from a member list, and the diagnostics when that fails."""

import shutil
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus import (
    DirectoryNotEmptyError,
    Member,
    NoMasterError,
    Participant,
    SettingsError,
    Standing,
    TcpTransport,
)
from clusterconsensus.runtime.membership import bootstrap
from clusterconsensus.runtime.membership.bootstrap import difference
from clusterconsensus.runtime.monitors import quorum_monitor
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import open_directory
from tests.participant.helpers import Book, Ports, error_of, make, obstacle, run
from tests.support.patience import until

Members = dict[str, str]


@pytest.fixture
def members() -> Iterator[Members]:
    """A list of three members, at addresses of their own."""
    ports = Ports()
    yield {name: ports.take() for name in "abc"}
    ports.close()


def cluster_ids(*participants: Participant[Book]) -> set[str]:
    return {participant.status().cluster_id for participant in participants}


@pytest.mark.slow
@pytest.mark.parametrize("order", ["abc", "cab", "bca"])
def test_cluster_forms_when_last_listed_member_starts(
    tmp_path: Path, members: Members, order: str
) -> None:
    async def main() -> None:
        async with AsyncExitStack() as stack:
            *early, last = (make(tmp_path, name, members) for name in order)
            for participant in early:
                await stack.enter_async_context(participant)
            await until(lambda: all(f"missing: {order[2]}" in obstacle(held) for held in early))
            assert cluster_ids(*early) == {""}
            await stack.enter_async_context(last)
            assert await last.submit(["x", 1]) == 1
            assert len(cluster_ids(*early, last)) == 1
            seats = last.status().members
            assert {seat.id: seat.address for seat in seats} == members
            assert {seat.standing for seat in seats} == {Standing.VOTER}

    run(main())


def test_single_member_list_forms_cluster(tmp_path: Path, members: Members) -> None:
    async def main() -> None:
        async with make(tmp_path, "a", {"a": members["a"]}) as a:
            assert await a.submit(["x", 1]) == 1
        async with make(tmp_path, "a", {"a": members["a"]}) as a:
            assert await a.submit(["x", 1]) == 2

    run(main())


@pytest.mark.slow
def test_different_member_lists_prevent_bootstrap(tmp_path: Path, members: Members) -> None:
    async def main() -> None:
        short = {name: members[name] for name in "ab"}
        async with make(tmp_path, "a", members) as a, make(tmp_path, "c", members) as c:
            async with make(tmp_path, "b", short) as b:
                await until(lambda: "was given another list of members" in obstacle(a))
                await until(lambda: "was given another list of members" in obstacle(b))
                error = await error_of(a.wait_for_master(0.1))
                assert isinstance(error, NoMasterError)
                assert f"b ({members['b']}) was given another list" in str(error)
                assert cluster_ids(a, b, c) == {""}
            async with make(tmp_path, "b", None, member=Member("b", members["b"])):
                await until(lambda: "was started without a list" in obstacle(a))
            async with make(tmp_path, "b", members) as b:
                assert await b.submit(["x", 1]) == 1

    run(main())


def test_member_list_difference_is_described_briefly() -> None:
    """The message must not print both lists in full."""
    ours = tuple(Member(name, f"{name}:1") for name in "abc")
    theirs = (Member("a", "a:1"), Member("b", "b:2"), Member("d\x1b[31m", "d:1"))
    assert difference(theirs, ours) == (
        "'b' is at b:2 on that one, at b:1 on this one; only this one has 'c', at c:1; "
        "only that one has 'd\\x1b[31m', at d:1"
    )
    many = tuple(Member(f"m{number:03}", f"h:{number + 1}") for number in range(100))
    assert difference(many, ()).endswith("'m004', at h:5; and 95 more")


@pytest.mark.slow
def test_missing_member_is_reported_with_reason(tmp_path: Path, members: Members) -> None:
    """The cases: not running, listening at an unlisted address, and another cluster name."""

    async def main() -> None:
        with closing(Ports()) as ports:
            elsewhere = TcpTransport(ports.take())
            async with make(tmp_path, "a", members) as a:
                await until(lambda: f"c ({members['c']}): failed to connect" in obstacle(a))
                async with make(tmp_path, "b", members, transport=elsewhere) as b:
                    there = (
                        f"b ({members['b']}): it is running but unreachable at that address: failed"
                    )
                    await until(lambda: there in obstacle(a))
                    await until(lambda: f"sent to {members['b']}: check that this" in obstacle(b))
                async with make(tmp_path, "c", members, cluster="bank"):
                    await until(lambda: "none of its clusters is called 'shop'" in obstacle(a))
                    assert "the cluster's name 'shop'" in obstacle(a)

    run(main())


def test_address_of_wrong_member_is_reported(tmp_path: Path, members: Members) -> None:
    async def main() -> None:
        mixed = members | {"b": members["c"], "c": members["b"]}
        async with make(tmp_path, "a", mixed) as a, make(tmp_path, "b", members):
            await until(lambda: "leads to member 'b'" in obstacle(a))

    run(main())


def test_member_started_with_duplicate_name_is_reported(tmp_path: Path, members: Members) -> None:
    """A copied command line starts a process named a at b's address."""

    async def main() -> None:
        copied = TcpTransport(members["b"])
        async with (
            make(tmp_path, "c", members) as c,
            make(tmp_path, "a", members, transport=copied) as b,
        ):
            await until(lambda: "this process, which was started as 'a'" in obstacle(b))
            await until(lambda: f"to member 'a' at {members['b']}, not to 'b'" in obstacle(c))

    run(main())


@pytest.mark.slow
def test_bootstrap_resumes_after_crash(tmp_path: Path, members: Members) -> None:
    """A crash came between the id of the cluster and its first entry."""

    async def main() -> None:
        async with make(tmp_path, "a", members):
            pass  # makes the journal
        held = open_directory(RealFiles(), str(tmp_path / "a"), "shop", "a", "unused")
        held.found("begun")
        held.close()
        async with make(tmp_path, "b", members) as b, make(tmp_path, "c", members) as c:
            await until(lambda: "missing: a" in obstacle(b))
            async with make(tmp_path, "a", members) as a:
                assert await b.submit(["x", 1]) == 1
                assert cluster_ids(a, b, c) == {"begun"}

    run(main())


@pytest.mark.slow
def test_losing_bootstrapping_member_early_requires_empty_directories(
    tmp_path: Path, members: Members
) -> None:
    """It had sent b only the cluster id, so no member can complete the bootstrap."""

    async def main() -> None:
        async with make(tmp_path, "b", members):
            pass  # makes the journal
        held = open_directory(RealFiles(), str(tmp_path / "b"), "shop", "b", "unused")
        held.join("begun")
        held.close()
        async with make(tmp_path, "a", members) as a, make(tmp_path, "c", members) as c:
            async with make(tmp_path, "b", members) as b:
                for member in (a, b, c):
                    await until(lambda member=member: "on empty directories" in obstacle(member))
            shutil.rmtree(tmp_path / "b")
            async with make(tmp_path, "b", members) as b:
                assert await b.submit(["x", 1]) == 1
                assert len(cluster_ids(a, b, c)) == 1

    run(main())


@pytest.mark.slow
def test_surviving_member_prevents_second_bootstrap(tmp_path: Path, members: Members) -> None:
    """Two of three members have lost their disks, and must not bootstrap another cluster."""

    async def main() -> None:
        async with AsyncExitStack() as stack:
            for name in "abc":
                last = await stack.enter_async_context(make(tmp_path, name, members))
            await last.submit(["x", 1])
            (cluster_id,) = cluster_ids(last)
        for name in "ab":
            shutil.rmtree(tmp_path / name)
        async with AsyncExitStack() as stack:
            a, b, c = [
                await stack.enter_async_context(make(tmp_path, name, members)) for name in "abc"
            ]
            for lost in (a, b):
                name = lost.member.id
                await until(lambda lost=lost: "with another disk" in obstacle(lost))
                assert f"replace_participant(Member({name!r}" in obstacle(lost)
                error = await error_of(lost.submit(["x", 1], timeout=0.1))
                assert isinstance(error, NoMasterError)
            assert cluster_ids(a, b, c) == {"", cluster_id}

    run(main())


@pytest.mark.slow
def test_new_member_of_existing_cluster_is_advised_to_join(
    tmp_path: Path, members: Members
) -> None:
    async def main() -> None:
        two = {name: members[name] for name in "ab"}
        async with AsyncExitStack() as stack:
            a, b = [await stack.enter_async_context(make(tmp_path, name, two)) for name in "ab"]
            await b.submit(["x", 1])
            async with make(tmp_path, "c", members) as c:
                await until(lambda: f"join({members['a']!r})" in obstacle(c))
                assert f"member add c {members['c']}` on the host of " in obstacle(c)
                await c.join(members["a"])
                assert await c.submit(["x", 1]) == 2
                await a.remove_participant("c")
            shutil.rmtree(tmp_path / "c")
            async with make(tmp_path, "c", members) as c:
                await until(lambda: "a member of this id was removed" in obstacle(c))

    run(main())


@pytest.mark.parametrize(
    ("member", "members", "complaint"),
    [
        ("a", None, "got 'a' without"),
        ("a", {}, "members must be a dict"),
        ("a", ["a", "b"], "members must be a dict"),
        ("a", {str(number): f"h:{number + 1}" for number in range(101)}, "1 to 100"),
        ("d", {"a": "127.0.0.1:1"}, "'d' is not on the list of members: a"),
        ("a", {"a": "127.0.0.1:1", "b": "127.0.0.1:1"}, "have the same address"),
        ("a", {"a": "127.0.0.1:1", "b": "nonsense"}, "nonsense"),
        ("a", {"a": "127.0.0.1:1", "b": "127.0.0.1:0"}, "port 0"),
        ("a", {"a": "127.0.0.1:1", "b c": "127.0.0.1:2"}, "member id 'b c'"),
        ("a", {"a": "127.0.0.1:1", 1: "127.0.0.1:2"}, "member id 1"),
        (Member("a", "127.0.0.1:2"), {"a": "127.0.0.1:1"}, "the address 127.0.0.1:1 on the"),
    ],
)
def test_invalid_member_list_is_rejected(
    tmp_path: Path, member: Any, members: Any, complaint: str
) -> None:
    with pytest.raises(SettingsError) as caught:
        make(tmp_path, "x", members, member=member)
    assert complaint in str(caught.value)
    assert len(str(caught.value)) < 400


def test_init_master_is_refused_when_member_list_is_given(tmp_path: Path, members: Members) -> None:
    async def main() -> None:
        async with make(tmp_path, "a", members) as a:
            assert "form their cluster by themselves" in str(await error_of(a.init_master()))

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("waits", [True, False])
def test_wiped_first_member_does_not_bootstrap_second_cluster(
    tmp_path: Path, members: Members, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Started by the same command line, and without a list."""

    async def main() -> None:
        async with AsyncExitStack() as stack:
            a, b, c = [
                await stack.enter_async_context(make(tmp_path, name, None, member=member))
                for name, member in ((name, Member(name, members[name])) for name in "abc")
            ]
            await a.init_master()
            await a.add_participant(b.member)
            await a.add_participant(c.member)
            await a.aclose()
            shutil.rmtree(tmp_path / "a")
            assert await b.submit(["x", 1]) == 1
            a = await stack.enter_async_context(make(tmp_path, "a", None, member=a.member))
            if waits:
                monkeypatch.setattr(bootstrap, "is_local", lambda address: False)
            else:
                await until(lambda: a._driver and a._driver.parts.envelopes.sought_by)
            error = await error_of(a.init_master())
            assert isinstance(error, DirectoryNotEmptyError)
            assert "replace_participant(Member('a'" in str(error)
            assert a.status().cluster_id == ""
            await b.replace_participant(a.member)
            assert await a.submit(["x", 1]) == 2

    run(main())


@pytest.mark.slow
def test_losing_most_disks_suggests_recover_command(
    tmp_path: Path, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quorum_monitor, "SILENT_SECONDS", 0.3)

    async def main() -> None:
        async with AsyncExitStack() as stack:
            for name in members:
                last = await stack.enter_async_context(make(tmp_path, name, members))
            assert await last.submit(["x", 1]) == 1
        async with AsyncExitStack() as stack:
            for name in "bc":
                shutil.rmtree(tmp_path / name)
            a, b, c = [
                await stack.enter_async_context(make(tmp_path, name, members)) for name in members
            ]
            await until(lambda: "b, c started with an empty directory" in a.status().obstacle)
            for one, other in ((b, "c"), (c, "b")):
                reported = f"{other} also started with an empty directory"
                await until(lambda one=one, reported=reported: reported in obstacle(one))  # type: ignore[misc]  # bound early
                assert "clusterconsensus recover" in obstacle(one)

    run(main())


def test_bootstrap_proceeds_after_search_for_existing_cluster_times_out(
    tmp_path: Path, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "is_local", lambda address: False)
    monkeypatch.setattr(bootstrap, "LISTEN_SECONDS", 0.1)

    async def main() -> None:
        async with make(tmp_path, "a", None, member=Member("a", members["a"])) as a:
            await a.init_master()
            assert await a.submit(["x", 1]) == 1

    run(main())


@pytest.mark.slow
def test_second_process_with_copied_directory_is_reported(
    tmp_path: Path, members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A copy of a directory is started at another address."""
    monkeypatch.setattr(quorum_monitor, "SILENT_SECONDS", 0.3)

    async def main() -> None:
        with closing(Ports()) as ports:
            async with AsyncExitStack() as stack:
                for name in members:
                    last = await stack.enter_async_context(make(tmp_path, name, members))
                assert await last.submit(["x", 1]) == 1
            shutil.copytree(tmp_path / "a", tmp_path / "copy")
            async with AsyncExitStack() as stack:
                for name in members:
                    last = await stack.enter_async_context(make(tmp_path, name, members))
                assert await last.submit(["x", 1]) == 2
                moved = members | {"a": ports.take()}
                copy = make(tmp_path, "a", moved, directory=tmp_path / "copy")
                await stack.enter_async_context(copy)
                reported = f"the others reach member 'a' at {members['a']}"
                await until(lambda: reported in copy.status().obstacle)
                assert await last.submit(["x", 1]) == 3

    run(main())


@pytest.mark.slow
def test_member_that_starts_later_is_not_called_unreachable(tmp_path, members) -> None:
    async def main() -> None:
        async with make(tmp_path, "a", members) as a:
            await until(lambda: f"b ({members['b']}): failed to connect" in obstacle(a))
            bootstrap = a._driver.roster._bootstrap
            [b] = [each for each in bootstrap._others if each.member.id == "b"]
            b.on_probe(100.0, 1.0)
            assert bootstrap._describe_missing(b, 100.0).endswith("it has just started")
            for now in 101.0, 102.0, 103.0:
                b.on_probe(now, 1.0)
            assert "running but unreachable" in bootstrap._describe_missing(b, 103.0)
            b.on_probe(200.0, 1.0)  # after a restart
            assert bootstrap._describe_missing(b, 200.0).endswith("it has just started")

    run(main())
