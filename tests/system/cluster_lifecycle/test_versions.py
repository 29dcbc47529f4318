"""Rolling upgrades: members of the current version and the previous release in one cluster.

The released version runs from the source tree of a commit of this repository. The tests are skipped
if the clone lacks that commit, as a shallow clone does.
"""

import asyncio
import os
import shutil
import sys
from pathlib import Path

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.consensus.types import Member
from clusterconsensus.feature_levels import OLDEST_LEVEL
from clusterconsensus.storage.backup import save
from clusterconsensus.storage.disaster_recovery import recover
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.inspect import WHOLE, inspect
from tests.harness.async_processes import async_process
from tests.participant.helpers import cluster
from tests.support.patience import eventually
from tests.system.cluster_lifecycle.releases import (
    PREVIOUS,
    Mixed,
    releases_from,
    run,
    unpacked,
)

pytestmark = pytest.mark.search


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source tree of the released version."""
    return unpacked(PREVIOUS.commit, tmp_path_factory)


async def reaches_level(group: Mixed, name: str, level: int) -> None:
    """Wait until a member reports a level, which it learns from the master."""

    async def is_reached() -> bool:
        return await group.level(name) == level

    await eventually(is_reached)


@pytest.mark.slow
def test_an_old_cluster_is_upgraded_one_member_at_a_time(tmp_path: Path, released: Path) -> None:
    async def story(group: Mixed) -> None:
        group.sources.update(dict.fromkeys("abc", released))
        for name in "abc":
            await group.start(name)
        await group.running["a"].ask("found")
        for name in "bc":
            await group.add(name, "a")
        expected = 0
        for name in "abc":
            expected += 1
            assert await group.count(name) == expected
        for upgraded in "cba":
            await group.upgrade(upgraded)
            for name in "abc":
                expected += 1
                assert await group.count(name) == expected
            if upgraded == "c":
                # It is new, and knows that the others are not.
                await reaches_level(group, "c", PREVIOUS.level)
        await group.is_upgraded()
        await group.running["a"].ask("remove", id="c")
        expected += 1
        assert await group.count("a") == expected

    run(tmp_path, "abc", released, story)


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 300_000], ids=["first entry", "snapshot"])
def test_preloaded_data_reaches_an_old_member_and_survives_a_rollback(tmp_path, released, padding):
    async def story(group: Mixed) -> None:
        group.arguments = {"preloaded": [40, padding]}
        await group.start("a")
        await group.running["a"].ask("found")
        group.arguments = {}
        group.sources["b"] = released
        await group.start("b")
        await group.add("b", "a")
        assert (await group.count("b"), await group.seen("b")) == (41, 41)
        await group.kill("a")
        group.sources["a"] = released
        await group.start("a")
        assert await group.seen("a") == 41

    run(tmp_path, "ab", released, story)


@pytest.mark.slow
def test_member_of_an_old_cluster_restarts_from_its_own_initial_state(tmp_path, released):
    async def story(group: Mixed) -> None:
        group.sources["a"] = released
        for name in "ab":
            await group.start(name)
        await group.running["a"].ask("found")
        assert await group.count("a") == 1
        await group.add("b", "a")
        assert await group.seen("b") == 1
        await group.kill("b")
        group.arguments = {"preloaded": [1]}  # as a state on disk would be
        await group.start("b")
        assert await group.seen("b") == 1
        assert not (await group.running["b"].ask("status"))["diverged"]

    run(tmp_path, "ab", released, story)


@pytest.mark.slow
@pytest.mark.parametrize("old", ["a", "bc"])
def test_mixed_version_cluster_adds_members_and_fails_over(
    tmp_path: Path, released: Path, old: str
) -> None:
    """``a`` founds and leads; ``b`` and ``c``, of the other version, are added, and one of them
    leads when ``a`` dies. Then one of the version of ``a`` follows them; and a member of either
    version removes one."""

    async def story(group: Mixed) -> None:
        group.sources.update(dict.fromkeys(old, released))
        for name in "abc":
            await group.start(name)
        await group.running["a"].ask("found")
        for name in "bc":
            await group.add(name, "a")
        assert await group.master("a") == "a"
        for expected, name in enumerate("bac", 1):
            assert await group.count(name) == expected
            assert [await group.seen(reader) for reader in "abc"] == [expected] * 3
        await group.kill("a")
        assert await group.master("b", "c") in "bc"
        assert await group.count("b") == 4
        await group.start("a")
        assert await group.count("a") == 5
        assert [await group.seen(reader) for reader in "abc"] == [5] * 3
        await reaches_level(group, next(name for name in "abc" if name not in old), PREVIOUS.level)
        one, other = "ab" if old == "a" else "ba"
        await group.running[one].ask("remove", id="c")
        assert [await group.count(name) for name in "ab"] == [6, 7]
        await group.running[other].ask("remove", id=one)
        assert await group.count(other) == 8

    run(tmp_path, "abc", released, story)


@pytest.mark.slow
def test_client_sessions_survive_upgrade(tmp_path: Path, released: Path) -> None:
    """X6: those that the released version opened, and those that both give out together."""

    async def story(group: Mixed) -> None:
        async def opened(name: str, client: str) -> int:
            return int((await group.running[name].ask("open", client=client))["session"])

        async def repeat(session: int, request: int) -> set[int]:
            """Repeat a request at every member and return the results."""
            ask = {"session": session, "request": request}
            return {(await group.running[name].ask("repeat", **ask))["count"] for name in "ab"}

        group.sources.update(dict.fromkeys("ab", released))
        for name in "ab":
            await group.start(name)
        await group.running["a"].ask("found")
        await group.add("b", "a")
        early = await opened("a", "early")
        assert await repeat(early, 1) == {1}
        await group.upgrade("b")
        both = [await opened(name, name) for name in "ab"]
        assert [session >= 2**52 for session in both] == [True] * 2
        assert [await repeat(session, 1) for session in both] == [{2}, {3}]
        await group.upgrade("a")
        await group.is_upgraded()
        assert [await repeat(session, 1) for session in both] == [{2}, {3}]
        assert [await repeat(session, 2) for session in both] == [{4}, {5}]
        assert await repeat(early, 1) == {1}
        late = await opened("b", "late")
        assert late >= 2**52
        assert await repeat(late, 1) == {6}

    run(tmp_path, "ab", released, story)


@pytest.mark.essential
@pytest.mark.parametrize("release", releases_from(OLDEST_LEVEL))
def test_data_written_by_released_version_is_readable(tmp_path, tmp_path_factory, release):
    """Offline tools and members read it, including too deeply nested changes. The first release
    accepted those, and deeper ones stopped it permanently; this version rejects new ones."""
    released = unpacked(release.commit, tmp_path_factory)

    async def write(group: Mixed) -> None:
        group.sources["a"] = released
        await group.start("a")
        await group.running["a"].ask("found")
        for expected in (1, 2, 3):
            assert await group.count("a") == expected
        await group.running.pop("a").leave()  # it takes a snapshot
        await group.start("a")
        await group.running["a"].ask("submit", levels=900 if release.level == OLDEST_LEVEL else 100)
        assert await group.count("a") == 5
        await group.kill("a")

    async def go_on(group: Mixed) -> None:
        await group.start("a")
        assert await group.count("a") == 6
        assert "deeper than 128" in await group.refusal("a", "submit", levels=129)
        assert await group.count("a") == 7

    run(tmp_path, "a", released, write)
    files, directory = RealFiles(), str(tmp_path / "a")
    report = inspect(directory, files)
    assert report.verdict == WHOLE, report.damage
    assert report.snapshots
    assert report.last_seq > report.snapshots[0].seq
    saved = save(files, directory, str(tmp_path / "backup"))
    assert saved.snapshot_seq == report.snapshots[0].seq
    new = {
        "cluster": "new",
        "member": Member("n", "127.0.0.1:1"),
        "cluster_id": "c",
        "disk_id": "d",
    }
    copy = shutil.copytree(directory, tmp_path / "copy")  # recovery retires its source directory
    made = recover(files, str(copy), str(tmp_path / "n"), **new)
    assert made.last_seq == report.last_seq + 2
    assert inspect(made.directory, files).verdict == WHOLE
    run(tmp_path, "a", released, go_on)


CLIENT = """
import asyncio, sys
from clusterconsensus.client import Client

async def main():
    async with Client([sys.argv[1]], "shop") as client:
        print(await client.submit(["x", 2]), await client.submit_all([["x", 3], ["y", 1]]))
        print((await client.status())["role"], await client.set_priority("a", 7))

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_client_of_the_released_version_works(released: Path, tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held, Admin(held["a"], address="127.0.0.1:0") as admin:
            async with async_process(
                [sys.executable, "-c", CLIENT, admin.address],
                stdout=asyncio.subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": str(released)},
            ) as process:
                said, _ = await process.communicate()
            assert said.decode().splitlines() == ["2 [5, 1]", "master None"]
            assert held["a"].status().members[0].priority == 7

    asyncio.run(main())
