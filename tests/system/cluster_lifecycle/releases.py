"""The source of released versions, and groups whose members run different versions."""

import asyncio
import io
import os
import sys
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE
from tests.support.programs import unavailable
from tests.support.searches import IS_FULL
from tests.system.cluster_lifecycle.children import SOURCE, Child, Group


class Release(NamedTuple):
    level: int
    commit: str


ALL_RELEASES = [
    Release(2, "c17f518"),
    Release(3, "911e203"),
    Release(4, "6d15076"),
    Release(5, "1c0359d"),  # 0.5.0
    Release(6, "1d1296a3"),  # 0.6.0
    Release(7, "762a2140"),  # 0.7.0
    Release(8, "a0852116"),  # 0.8.0
    Release(9, "7be35e00"),  # 0.9.0
    Release(9, "0417d319"),  # 0.10.0
    Release(9, "0d2792a5"),  # 0.11.0
    Release(9, "33bda6c5"),  # 0.12.0
    Release(9, "bf797661"),  # 0.13.0
    Release(9, "e93fcd93"),  # 0.14.0
    Release(9, "f3742a15"),  # 0.15.0
    Release(9, "87848b79"),  # 0.16.0
    Release(10, "c8a685bd"),  # 0.17.0
    Release(11, "feb44111"),  # 0.18.0
]
"""The releases before this one, oldest first. The store and ``Machine`` begin at level 3."""

PREVIOUS = ALL_RELEASES[-1]
"""The only release whose members, clients and workers may run beside this version."""

RELEASES = {release.level: release.commit for release in reversed(ALL_RELEASES)}
"""The commit of the first release of each feature level."""


def releases_from(oldest_level: int) -> list[Any]:
    """Return a test parameter for each release from a level; only ``make search`` gets all.

    Other runs get the previous release. Use it only for a release's data, since no older release
    may run beside this version. A test that uses it needs the marker ``search`` or ``slow``.
    """
    releases = [release for release in ALL_RELEASES if release.level >= oldest_level]
    return [
        pytest.param(each, id=each.commit, marks=() if each == PREVIOUS else pytest.mark.slow)
        for each in releases
        if IS_FULL or each == PREVIOUS
    ]


def unpacked(commit: str, places: pytest.TempPathFactory) -> Path:
    """Return a new copy of a commit's source."""
    return unpack(commit, places.mktemp(commit))


def unpack(commit: str, place: Path) -> Path:
    found = run_process(["git", "archive", commit, "src"], cwd=ROOT, capture_output=True)
    if found.returncode:
        unavailable(f"this clone lacks the commit {commit}: run 'git fetch --unshallow'")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
        archive.extractall(place)
    return place / "src"


class Mixed(Group):
    """A group whose members run one version or the other."""

    def __init__(self, base: Path, names: str, old: Path) -> None:
        super().__init__(base, names, 1)
        self.old = old
        self.program = "tests.system.cluster_lifecycle.upgrade_member"
        self.arguments: dict[str, object] = {}
        self.sources = dict.fromkeys(names, SOURCE)

    async def start(self, name: str) -> Child:
        self._lives[name] += 1
        order = {
            "id": name,
            "address": self.addresses[name],
            "directory": str(self.base / name),
            "parent": os.getpid(),
            **self.arguments,
        }
        return await self.spawn(name, self.program, order, self.sources[name])

    async def upgrade(self, name: str) -> None:
        """Stop a member cleanly and restart it with this version."""
        await self.running.pop(name).leave()
        self.sources[name] = SOURCE
        await self.start(name)

    async def add(self, name: str, by: str) -> None:
        await self.running[by].ask("add", id=name, address=self.addresses[name])

    async def count(self, name: str) -> int:
        """Submit one change through a member and return the new count."""
        return int((await self.running[name].ask("submit"))["count"])

    async def seen(self, name: str) -> int:
        """How many changes a linearizable read through a member finds."""
        return int((await self.running[name].ask("read"))["count"])

    async def level(self, name: str) -> int:
        return int((await self.running[name].ask("status"))["level"])

    async def is_upgraded(self) -> None:
        """Wait until the master knows that every member runs this version."""
        while True:
            if await self.level(await self.master()) == FEATURE_LEVEL:
                return
            await asyncio.sleep(0.02)

    async def refusal(self, name: str, do: str, **content: object) -> str:
        """Return a member's error for a command that it refuses."""
        try:
            await self.running[name].ask(do, **content)
        except AssertionError as error:
            return str(error)
        raise AssertionError(f"{do} was not refused")


def run(
    base: Path, names: str, old: Path, story: Callable[[Mixed], Awaitable[Any]], patience: int = 1
) -> None:
    async def main() -> None:
        group = Mixed(base, names, old)
        try:
            async with asyncio.timeout(patience * PATIENCE):
                await story(group)
        except BaseException:
            print(group.logs(), file=sys.stderr)
            raise
        finally:
            await group.close()

    asyncio.run(main())


async def ask(group, name, command):
    return (await group.running[name].ask(command)).get("result")
