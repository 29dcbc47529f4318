"""A ``DiskState`` on a mounted or small volume, and one whose first ``install`` fails."""

import asyncio
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from clusterconsensus import DiskFullError
from clusterconsensus.settings import MIB
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.snapshot_store import SnapshotStore
from tests.participant.helpers import STEADY, cluster, run
from tests.runtime.disk_state.helpers import AMOUNTS, has_resumed, running, stopped
from tests.runtime.disk_state.states import Ledger
from tests.support.patience import PATIENCE, until


class Listing(Ledger):
    def open(self, directory):
        self.found = os.listdir(directory)
        super().open(directory)


def mount(tmp_path, monkeypatch):
    (tmp_path / "a").mkdir(0o700, exist_ok=True)
    (tmp_path / "a/state/lost+found").mkdir(parents=True)
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path).name == "state")


async def restart(members, *, is_clean):
    await members.stop("a")
    if not is_clean:
        (members.base / "a/bookmark").unlink()
    member = await members.start("a", state=Listing())
    assert await member.read(Ledger.amounts) == AMOUNTS
    assert has_resumed(member) is is_clean
    return member.state.found


def test_state_on_a_mounted_volume_finds_only_its_own_files(tmp_path, monkeypatch):
    async def main():
        async with running(tmp_path, make_state=Listing) as members:
            assert members["a"].state.found == []
            assert await restart(members, is_clean=True) == ["ledger.sqlite"]
            assert await restart(members, is_clean=False) == []

    mount(tmp_path, monkeypatch)
    run(main())


@pytest.mark.slow
def test_files_in_the_root_of_a_volume_resume_until_a_rebuild_deletes_them(tmp_path, monkeypatch):
    async def main():
        async with running(tmp_path) as members:
            mount(tmp_path, monkeypatch)
            assert "ledger.sqlite" in await restart(members, is_clean=True)
            assert await restart(members, is_clean=False) == []
            assert set(os.listdir(tmp_path / "a/state")) == {"lost+found", "clusterconsensus-files"}

    run(main())


class SmallVolume(RealFiles):
    spare_bytes = 1 << 40

    def free_bytes(self, path):
        return self.spare_bytes - sum(each.stat().st_size for each in Path(path).glob("sn*"))


class Padded(Ledger):
    def snapshot(self):
        return [b" " * 900_000 if self.amounts() else b"", *super().snapshot()]


@pytest.mark.slow
def test_received_snapshot_waits_for_space_and_needs_no_reserve(tmp_path, caplog):
    async def main():
        settings = replace(STEADY, election_timeout_seconds=1.0)
        async with running(tmp_path, "a", Padded, settings=settings) as members:
            files = SmallVolume()
            member = await members.start("n", state=Padded(), files=files)
            files.spare_bytes = 800_000
            join = asyncio.create_task(member.join(members.member("a").address, timeout=PATIENCE))
            await until(lambda: "cannot be received" in caplog.text)
            assert await members["a"].submit(1) == sum(AMOUNTS) + 1
            assert not list((tmp_path / "n").glob("snapshot*"))
            files.spare_bytes = 1_000_000
            await join
            assert await member.read(Ledger.amounts) == [*AMOUNTS, 1]

    run(main())


def test_snapshot_that_would_nearly_fill_the_volume_fails_and_the_member_serves(tmp_path):
    async def main():
        async with stopped(tmp_path) as members:
            files = SmallVolume()
            member = await members.start("a", state=Padded(), files=files)
            await member.submit(1)
            files.spare_bytes = 1_900_000  # the start has taken one snapshot
            with pytest.raises(DiskFullError, match="must stay free"):
                await member.snapshot()
            assert "must stay free" in str(member.status())
            assert await member.submit(1) == sum(AMOUNTS) + 2

    run(main())


@pytest.mark.essential
def test_snapshot_leaves_two_journal_segments_beside_the_space_for_the_state(tmp_path):
    class Large(Ledger):
        padding_mib = 0

        def snapshot(self):
            return [*[b" " * MIB] * self.padding_mib, *super().snapshot()]

    async def main():
        settings = replace(STEADY, segment_bytes=4 * MIB)
        async with stopped(tmp_path, settings=settings) as members:
            files = SmallVolume()
            member = await members.start("a", state=Large(), files=files)
            await member.submit(1)
            files.spare_bytes = 82 * MIB
            member.state.padding_mib = 46  # leaves 36 MiB instead of 32 + 2 * 4
            with pytest.raises(DiskFullError, match="must stay free"):
                await member.snapshot()

    run(main())


def test_chunk_that_would_use_the_reserve_is_never_written(tmp_path):
    sizes = []

    class Watched(RealFiles):
        def free_bytes(self, path):
            sizes.append(sum(each.stat().st_size for each in tmp_path.iterdir()))
            return 100_000 - sizes[-1]

    store = SnapshotStore(Watched(), str(tmp_path))
    store.reserve_bytes = 40_000
    with pytest.raises(DiskFullError, match="must stay free"):
        store.write_initial([bytes(70_000)])
    assert max(sizes) <= 60_000


def test_install_that_fails_for_the_empty_state_is_reported_at_the_first_start(tmp_path, caplog):
    class Faulty(Ledger):
        def install(self, snapshot):
            self.db.execute("DROP TABLE amounts")
            int(snapshot.readline())

    async def main():
        async with running(tmp_path, make_state=Faulty) as members:
            assert await members["a"].read(Ledger.amounts) == AMOUNTS

    run(main())
    (error,) = (each.message for each in caplog.records if each.levelname == "ERROR")
    assert "ValueError" in error
    assert "Correct Faulty.install" in error


def test_install_is_not_tried_if_the_first_snapshot_fails(tmp_path):
    class Unsaved(Ledger):
        def snapshot(self):
            raise RuntimeError("no snapshots")

    async def main():
        async with cluster(tmp_path, "a", state=Unsaved()) as members:
            assert await members["a"].submit(5) == 5
            assert "install" not in members["a"].state.calls

    run(main())
