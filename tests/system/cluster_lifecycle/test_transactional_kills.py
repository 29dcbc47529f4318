"""Real kills and power failures leave every acknowledged row of a ``TransactionalState`` once.

``KILLS`` sets the number of kills in each test.
"""

import asyncio
import fcntl
import itertools
import os
import struct

import pytest

from tests.harness.commands import run_process
from tests.support.patience import until
from tests.support.programs import require
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import ask, run
from tests.system.cluster_lifecycle.transactional_member import ENGINES, MIGRATED

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("engine", ENGINES)]

KILLS = how_many(2, 8, "KILLS")
NUMBERS_PER_RUN = 10**6

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)


class Members:
    """Three members, each of which writes its own numbers."""

    def __init__(self, group, engine):
        self.group = group
        self.options = {"engine": engine, "members": group.addresses}
        self.firsts = itertools.count(1, NUMBERS_PER_RUN)
        group.program = "tests.system.cluster_lifecycle.transactional_member"

    async def start(self, names, **options):
        self.group.arguments = self.options | options
        for child in await asyncio.gather(*map(self.group.start, names)):
            await child.ask("write", first=next(self.firsts))

    async def begin(self):
        """Start all members, and give each a snapshot, which a rebuild would install."""
        await self.start("abc")
        await self.group.progress()
        for child in self.group.running.values():
            await child.ask("snapshot")
        await self.group.progress()

    async def restart(self, names, **options):
        """Start members, wait for their writes, and return how many have installed a snapshot."""
        await self.start(names, **options)
        await self.group.progress()
        return sum([await ask(self.group, name, "has_installed") for name in names])

    async def await_death(self, name):
        await until(lambda: self.group.running[name].ended)
        await self.group.kill(name)

    async def rows(self):
        """Check that all copies hold each acknowledged row once, at its place. Return the rows."""
        await asyncio.gather(*(child.ask("rest") for child in self.group.running.values()))
        rows, *others = [await ask(self.group, name, "rows") for name in "abc"]
        assert others == [rows, rows]
        assert len(set(rows)) == len(rows)
        assert min(rows) > 0
        assert all(rows[place - 1] == number for _, number, place in self.group.acknowledged)
        assert "diverged" not in self.group.logs()
        return rows


def test_kills_of_one_member_and_of_all_cause_no_rebuild(tmp_path, engine):
    async def story(group):
        members = Members(group, engine)
        await members.begin()
        for number in range(KILLS):
            names = "abc" if number % 2 else await group.master()
            await asyncio.sleep(group.chance.random() / 4)  # any moment between two commits
            await group.kill(*names)
            assert await members.restart(names) == 0
        await members.rows()

    run(tmp_path, "abc", SOURCE, story, patience=KILLS)


def test_kills_in_an_install_a_deploy_and_a_migration_lose_nothing(tmp_path, engine):
    async def story(group):
        members = Members(group, engine)
        await members.begin()
        await group.kill("a")
        (tmp_path / "a/bookmark").unlink()
        with pytest.raises(ConnectionError):
            await members.start("a", dies_at="install")
        assert await members.restart("a") == 1

        await ask(group, "a", "rows")  # commits changes that no snapshot has
        await group.kill("a")
        with pytest.raises(ConnectionError):
            await members.start("a", version=2, dies_at="snapshot")
        assert await members.restart("a", version=2, dies_at="migration") == 1
        await group.kill("b")
        assert await members.restart("b", version=2) == 0

        await group.kill("c")
        await members.start("c", version=2)
        await members.await_death("a")
        assert await members.restart("a", version=2) == 0
        assert MIGRATED in await members.rows()

    run(tmp_path, "abc", SOURCE, story, patience=5)


class Volume:
    """An ext4 file system in an image file."""

    def __init__(self, base):
        self.image = base / "image"
        self.path = base / "volume"
        self.path.mkdir()
        with self.image.open("wb") as file:
            file.truncate(256 * 2**20)
        run_process(["mkfs.ext4", "-q", self.image], check=True)

    def mount(self):
        command = ["mount", "-o", "loop", self.image, self.path]
        return run_process(command, capture_output=True, text=True)

    def unmount(self):
        run_process(["umount", self.path], check=True)

    def lose_power(self):
        """Discard everything that was not synced."""
        assert self.path.is_mount()
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
        finally:
            os.close(descriptor)
        self.unmount()
        # Another test's mount namespace may still hold the dead file system, which the same image
        # would mount again.
        copy = self.image.with_name("copy")
        run_process(["cp", "--sparse=always", self.image, copy], check=True)
        copy.replace(self.image)
        self.mount().check_returncode()


@pytest.fixture
def volume(tmp_path):
    if not os.path.exists("/dev/loop-control") or os.geteuid() != 0:
        pytest.skip("mounting an image needs Linux and root")
    require("mkfs.ext4")
    volume = Volume(tmp_path)
    if (mounted := volume.mount()).returncode:
        pytest.skip(f"an image cannot be mounted here: {mounted.stderr.strip()}")
    yield volume
    volume.unmount()


def test_power_failures_of_all_members_lose_nothing(volume, engine):
    async def story(group):
        members = Members(group, engine)
        await members.begin()
        for _ in range(KILLS):
            await asyncio.sleep(group.chance.random())
            await group.kill(*"abc")
            volume.lose_power()
            await members.restart("abc")
        await members.rows()

    run(volume.path, "abc", SOURCE, story, patience=KILLS)
