"""Rolling upgrades: members of the current and a released version in one cluster.

The released version runs from the source tree of a commit of this repository. The tests are skipped
if the clone lacks that commit, as a shallow clone does.
"""

from __future__ import annotations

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
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import RELEASES, Mixed, releases_from, run, unpacked

pytestmark = pytest.mark.search


@pytest.fixture(scope="module", params=releases_from(OLDEST_LEVEL))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def level(release):
    return release.level


@pytest.fixture(scope="module")
def released(release, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source tree of the released version."""
    return unpacked(release.commit, tmp_path_factory)


async def reaches_level(group: Mixed, name: str, level: int) -> None:
    """Wait until a member reports a level, which it learns from the master."""

    async def is_reached() -> bool:
        return await group.level(name) == level

    await eventually(is_reached)


@pytest.mark.slow
def test_an_old_cluster_is_upgraded_one_member_at_a_time(
    tmp_path: Path, released: Path, level: int
) -> None:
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
                await reaches_level(group, "c", level)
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
    tmp_path: Path, released: Path, level: int, old: str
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
        await reaches_level(group, next(name for name in "abc" if name not in old), level)
        one, other = "ab" if old == "a" else "ba"
        await group.running[one].ask("remove", id="c")
        assert [await group.count(name) for name in "ab"] == [6, 7]
        await group.running[other].ask("remove", id=one)
        assert await group.count(other) == 8

    run(tmp_path, "abc", released, story)


@pytest.mark.slow
def test_released_and_current_version_apply_entries_identically(
    tmp_path: Path, released: Path, level: int
) -> None:
    """The released version bootstraps and is upgraded. A released member is then added, and applies
    entries with a feature level unknown to it."""

    async def story(group: Mixed) -> None:
        group.sources.update(dict.fromkeys("abd", released))
        for name in "abcd":
            await group.start(name)
        await group.running["a"].ask("found")
        for name in "bc":
            await group.add(name, "a")
        expected = 0

        async def count(names: str) -> None:
            nonlocal expected
            for name in names:
                expected += 1
                assert await group.count(name) == expected

        await count("abc")
        for name in "ba":
            await group.upgrade(name)
            await count("abc")
        await group.is_upgraded()
        await count("abc")
        await group.add("d", "c")
        await count("abcd")
        assert await group.level(await group.master("a", "b", "c")) == level
        await group.kill(await group.master("a", "b", "c"))
        for name in group.running:
            await count(name)
        for name, child in group.running.items():
            assert await group.seen(name) == expected
            assert not (await child.ask("status"))["diverged"]

    run(tmp_path, "abcd", released, story)


@pytest.mark.slow
def test_client_sessions_survive_upgrade(tmp_path: Path, released: Path, level: int) -> None:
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
        assert [session >= 2**52 for session in both] == [level >= 3] * 2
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
def test_data_written_by_released_version_is_readable(
    tmp_path: Path, released: Path, level: int
) -> None:
    """Offline tools and members read it, including too deeply nested changes. The first release
    accepted those, and deeper ones stopped it permanently; this version rejects new ones."""

    async def write(group: Mixed) -> None:
        group.sources["a"] = released
        await group.start("a")
        await group.running["a"].ask("found")
        for expected in (1, 2, 3):
            assert await group.count("a") == expected
        await group.running.pop("a").leave()  # it takes a snapshot
        await group.start("a")
        await group.running["a"].ask("submit", levels=900 if level == OLDEST_LEVEL else 100)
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


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_from(4), indirect=True)
def test_released_members_apply_a_rise_of_the_level_and_can_return_while_one_is_down(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, released: Path, level: int
) -> None:
    previous = unpacked(RELEASES[level - 1], tmp_path_factory)

    async def story(group: Mixed) -> None:
        async def restart(name: str, source: Path) -> None:
            await group.running.pop(name).leave()
            group.sources[name] = source
            await group.start(name)

        group.sources.update(b=released, c=previous)
        for name in "abc":
            await group.start(name)
        await group.running["a"].ask("found")
        for name in "bc":
            await group.add(name, "a")
        assert (await group.count("a"), await group.level("a")) == (1, level - 1)
        await restart("c", released)
        await reaches_level(group, "a", level)
        assert [await group.seen(name) for name in "abc"] == [1] * 3
        await group.running.pop("c").leave()
        await group.upgrade("b")
        await restart("a", SOURCE)
        assert await group.count("a") == 2
        assert [await group.level(name) for name in "ab"] == [level] * 2
        await restart("b", released)
        await group.start("c")
        assert [await group.count(name) for name in "abc"] == [3, 4, 5]

    run(tmp_path, "abc", released, story)
