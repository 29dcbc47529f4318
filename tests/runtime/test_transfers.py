"""Snapshot transfer between members: loading, storing and installing chunks."""

import errno
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.types import NOWHERE, Incarnation, SnapshotId
from clusterconsensus.errors import DamagedError, SnapshotError
from clusterconsensus.runtime.replicated_data import Capture
from clusterconsensus.runtime.snapshots.snapshotter import Snapshotter
from clusterconsensus.runtime.snapshots.transfers import SnapshotTransfers
from clusterconsensus.storage.files import RealFiles, WritableFile
from clusterconsensus.storage.snapshot_format import SnapshotHead
from clusterconsensus.storage.snapshot_store import SnapshotStore
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import Member, Recorder, changes, group, request, run, session
from tests.runtime.snapshot_helpers import HandWorker, head_of, store_in

TO = Incarnation("b@1")


class Stand:
    """One member's transfers with everything around them. Made in a running loop."""

    def __init__(
        self, path: Path, state: Recorder | None = None, store: SnapshotStore | None = None
    ) -> None:
        self.state = state or Recorder()
        self.member = Member(self.state)
        self.applier = self.member.applier
        self.store = store or store_in(path)
        self.worker, self.reader = HandWorker(), HandWorker()
        self.installed = 0
        self.troubles: list[str] = []
        self.host = FakeHost(
            store=self.store, applier=self.applier, snapshot_worker=self.worker, reader=self.reader
        )
        self.failures = self.host.failures
        self.snapshots = Snapshotter(self.host.parts, self)
        self.transfers = SnapshotTransfers(self.host, self.snapshots, self)

    @property
    def events(self) -> list[Any]:
        """What the core was told."""
        return [event for _, event in self.host.asked]

    def describe(self, capture: Capture) -> SnapshotHead:
        return head_of(capture)

    def on_taken(self, snapshot: SnapshotId, older_seq: int) -> None:
        pass

    def on_trouble(self, code: str, detail: str) -> None:
        self.troubles.append(code)

    def on_installed(self) -> None:
        assert not self.transfers.installing
        self.installed += 1

    def renew(self) -> None:
        self.renewed = True

    def apply(self, up_to: int) -> None:
        for seq in range(self.applier.applied + 1, up_to + 1):
            content = request("x" * 1_000)
            self.member.feed(session(1) if seq == 1 else changes(seq, group(1, seq, content)))

    def take(self) -> SnapshotId:
        wanted = self.snapshots.request()
        self.worker.steps()
        return wanted.result()

    def keep(self, snapshot: SnapshotId, offset: int, chunk: bytes) -> events.Event:
        """Store a chunk and return the reported event."""
        self.transfers.keep_chunk(effects.StoreChunk(snapshot, offset, chunk))
        self.worker.steps()
        return self.host.asked.pop()[1]

    def chunk(self, snapshot: SnapshotId, offset: int, max_bytes: int) -> bytes:
        self.transfers.load(effects.LoadChunk(TO, snapshot, offset, max_bytes))
        self.reader.steps()
        loaded = self.host.asked.pop()[1]
        assert isinstance(loaded, events.ChunkLoaded)
        assert (loaded.to, loaded.snapshot, loaded.offset) == (TO, snapshot, offset)
        return loaded.chunk


def copy(source: Stand, target: Stand, snapshot: SnapshotId, max_bytes: int) -> events.Event:
    """Transfer a snapshot and return the last reported event."""
    offset = 0
    while True:
        reported = target.keep(snapshot, offset, source.chunk(snapshot, offset, max_bytes))
        if not isinstance(reported, events.ChunkStored):
            return reported
        assert reported.next_offset == min(offset + max_bytes, snapshot.size_bytes)
        offset = reported.next_offset


@pytest.mark.parametrize("max_bytes", [777, 1 << 20])
def test_snapshot_is_transferred_and_installed(tmp_path: Path, max_bytes: int) -> None:
    async def main() -> None:
        source, target = Stand(tmp_path / "a"), Stand(tmp_path / "b")
        source.apply(5)
        snapshot = source.take()
        target.apply(2)
        reported = copy(source, target, snapshot, max_bytes)
        head = source.store.head(snapshot)
        assert reported == events.SnapshotStored(snapshot, 0, head.configuration, head.time)
        assert target.store.ids == (snapshot,)
        target.transfers.install(effects.Install(snapshot))
        before = (target.transfers.installing, target.applier.applied)
        target.worker.steps()
        assert before == (True, 2)
        assert not target.transfers.installing
        assert target.events == [events.Applied(5, source.applier.checksum, head.level, 0, 1)]
        assert target.installed == 1
        assert target.state.applied == source.state.applied
        assert target.applier.sessions.export() == source.applier.sessions.export()
        assert target.snapshots._busy is None
        source.apply(7)
        target.apply(7)
        assert target.applier.checksum == source.applier.checksum
        assert (target.troubles, target.failures) == ([], [])

    run(main())


def test_chunk_of_newer_snapshot_aborts_local_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        source, target = Stand(tmp_path / "a"), Stand(tmp_path / "b")
        source.apply(101)
        snapshot = source.take()
        target.apply(100)
        own = target.snapshots.request()
        reported = target.keep(snapshot, 0, source.chunk(snapshot, 0, 500))
        assert reported == events.ChunkStored(snapshot, 500)
        with pytest.raises(SnapshotError, match="aborted"):
            await own
        assert target.store.ids == ()

    run(main())


def test_out_of_order_chunk_is_answered_with_expected_offset(tmp_path: Path) -> None:
    async def main() -> None:
        source, target = Stand(tmp_path / "a"), Stand(tmp_path / "b")
        source.apply(5)
        snapshot = source.take()
        piece = source.chunk(snapshot, 500, 500)
        assert target.keep(snapshot, 500, piece) == events.ChunkStored(snapshot, 0)
        first = source.chunk(snapshot, 0, 500)
        assert target.keep(snapshot, 0, first) == events.ChunkStored(snapshot, 500)
        assert target.keep(snapshot, 0, first) == events.ChunkStored(snapshot, 500)

    run(main())


def test_corrupt_transfer_is_reported_and_can_be_restarted(tmp_path: Path) -> None:
    async def main() -> None:
        source, target = Stand(tmp_path / "a"), Stand(tmp_path / "b")
        source.apply(5)
        snapshot = source.take()
        content = source.chunk(snapshot, 0, 1 << 20)
        wrong = bytes([content[1_000] ^ 1])
        for _ in range(2):
            target.transfers.keep_chunk(
                effects.StoreChunk(snapshot, 0, content[:1_000] + wrong + content[1_001:])
            )
            target.worker.steps()
        assert target.events == []
        assert target.troubles == ["snapshot"], "told once"
        assert target.store.ids == ()
        assert isinstance(copy(source, target, snapshot, 900), events.SnapshotStored)

    run(main())


class FullFiles(RealFiles):
    """Files on a full disk."""

    def create(self, path: str) -> WritableFile:
        raise OSError(errno.ENOSPC, "no space left")


def test_full_disk_during_transfer_is_reported_once(tmp_path: Path) -> None:
    async def main() -> None:
        store = SnapshotStore(FullFiles(), str(tmp_path))
        target = Stand(tmp_path, store=store)
        snapshot = SnapshotId(NOWHERE, 100, 0)
        for _ in range(3):
            target.transfers.keep_chunk(effects.StoreChunk(snapshot, 0, b"x"))
            target.worker.steps()
        assert (target.events, target.troubles) == ([], ["disk_full"])
        assert target.failures == []

    run(main())


def test_loading_deleted_snapshot_returns_empty_chunk(tmp_path: Path) -> None:
    async def main() -> None:
        source = Stand(tmp_path)
        assert source.chunk(SnapshotId(NOWHERE, 100, 0), 0, 50) == b""

    run(main())


def test_corrupt_snapshot_is_not_installed(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path)
        stand.apply(5)
        snapshot = stand.take()
        (path,) = files_in(tmp_path)
        flip(path, 3_000)
        stand.transfers.install(effects.Install(snapshot))
        stand.worker.steps()
        (failure,) = stand.failures
        assert isinstance(failure, DamagedError)
        assert (stand.events, stand.installed) == ([], 0)

    run(main())


def files_in(path: Path) -> list[Path]:
    return sorted(path.iterdir())


def flip(path: Path, offset: int) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


def test_error_in_state_install_quarantines_the_copy(tmp_path: Path) -> None:
    class Refusing(Recorder):
        def install(self, snapshot: Any) -> None:
            raise ValueError("no")

    async def main() -> None:
        stand = Stand(tmp_path, Refusing())
        stand.apply(5)
        snapshot = stand.take()
        stand.transfers.install(effects.Install(snapshot))
        stand.worker.steps()
        assert not stand.failures
        assert isinstance(stand.events[-1], events.CopyFailed)
        assert "ValueError: no" in stand.events[-1].reason
        assert not stand.applier.is_between_entries, "an undefined state must not be saved"

    run(main())


def test_jobs_finishing_after_stop_emit_no_events(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path)
        stand.apply(5)
        snapshot = stand.take()
        stand.transfers.install(effects.Install(snapshot))
        stand.transfers.load(effects.LoadChunk(TO, snapshot, 0, 100))
        stand.transfers.keep_chunk(effects.StoreChunk(snapshot, 0, b"x"))
        stand.transfers.stop()
        assert stand.worker.steps() + stand.reader.steps() == 3
        assert (stand.events, stand.installed, stand.failures) == ([], 0, [])

    run(main())


def test_cleanup_keeps_two_newest_snapshots_and_those_in_use(tmp_path: Path) -> None:
    async def main() -> None:
        stand = Stand(tmp_path)
        taken = []
        for seq in (2, 3, 4, 5):
            stand.apply(seq)
            taken.append(stand.take())
        stand.transfers.delete_old_snapshots((taken[0],))
        stand.worker.steps()
        assert list(stand.store.ids) == [taken[3], taken[2], taken[0]]
        stand.transfers.delete_old_snapshots(())
        stand.worker.steps()
        assert list(stand.store.ids) == [taken[3], taken[2]]
        assert len(files_in(tmp_path)) == 2

    run(main())


def test_obsolete_partial_snapshot_is_deleted(tmp_path: Path) -> None:
    async def main() -> None:
        source, target = Stand(tmp_path / "a"), Stand(tmp_path / "b")
        source.apply(5)
        snapshot = source.take()
        target.keep(snapshot, 0, source.chunk(snapshot, 0, 100))
        [part] = (tmp_path / "b").glob("*.received.new")
        target.transfers.abandon_obsolete(4)
        target.worker.steps()
        assert part.exists()
        target.transfers.abandon_obsolete(5)
        target.worker.steps()
        assert not part.exists()

    run(main())
