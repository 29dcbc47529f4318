"""Shared helpers for the snapshot storage tests."""

from collections.abc import Iterable

from clusterconsensus.consensus.types import Configuration, Position, Seat, SnapshotId, Standing
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.snapshot_format import SnapshotHead, encode
from clusterconsensus.storage.snapshot_store import SnapshotStore
from tests.storage.model import PATH, ballot

SESSIONS = [b"first", b"", b"third session"]
STATE = bytes(range(256)) * 2


def head(seq: int, instance: int = 2) -> SnapshotHead:
    seat = Seat("a", "d1", "127.0.0.1:1", Standing.VOTER)
    return SnapshotHead(
        cluster="shop",
        cluster_id="c1",
        member_id="a",
        position=Position(ballot(instance), seq),
        configuration_seq=1,
        configuration=Configuration((seat,), 0, b"the beginning"),
        time=1000.5,
        checksum=0xFEED,
        level=2,
    )


def disk() -> Disk:
    files = Disk()
    files.make_directory("/var")
    files.sync_directory("/")
    files.make_directory(PATH)
    files.sync_directory("/var")
    return files


def opened(files: Disk, max_snapshot_bytes: int = 1 << 30) -> SnapshotStore:
    store = SnapshotStore(files, PATH, max_snapshot_bytes=max_snapshot_bytes)
    store.open()
    return store


def seqs(store: SnapshotStore) -> list[int]:
    return [found.seq for found in store.ids]


def file_bytes(seq: int, state: bytes = STATE, sessions: Iterable[bytes] = SESSIONS) -> bytes:
    return b"".join(encode(head(seq), sessions, state))


def source(seq: int, state: bytes = STATE) -> tuple[Disk, SnapshotId]:
    """Another member's disk with a snapshot to send."""
    files = disk()
    return files, opened(files).write(head(seq), SESSIONS, state)


def write_raw(files: Disk, path: str, data: bytes) -> None:
    file = files.create(path)
    file.pwrite(data, 0)
    file.datasync()
    files.sync_directory(PATH)


def send(
    sender: SnapshotStore, receiver: SnapshotStore, snapshot: SnapshotId, size: int = 100
) -> int:
    offset = 0
    while chunk := sender.read_chunk(snapshot, offset, size):
        offset = receiver.receive(snapshot, offset, chunk)
    return offset
