"""Writing and receiving snapshots is atomic under any failure."""

import contextlib
import errno
from collections.abc import Iterable, Iterator

import pytest

from clusterconsensus.consensus.types import Position, SnapshotId
from clusterconsensus.errors import DiskFullError, SnapshotError
from clusterconsensus.storage import files as storage_files
from clusterconsensus.storage.snapshot_format import CHUNK_BYTES
from clusterconsensus.storage.snapshot_store import snapshot_path
from tests.storage.model import PATH, after_power_failure, ballot
from tests.storage.snapshots import SESSIONS, STATE, disk, head, opened, send, seqs, source

# -- writing and reading back


def test_written_snapshot_is_read_back() -> None:
    files = disk()
    store = opened(files)
    assert seqs(store) == []
    state = bytes(range(256)) * 5000
    found = store.write(head(7), SESSIONS, [state[:1000], state[1000:]])
    assert store.ids == (found,)
    path = snapshot_path(PATH, 7)
    assert found.size_bytes == files.size(path)
    assert files.list_directory(PATH) == ["snapshot-00000000000000000007.snap"]
    back, sessions, reader = store.load(found)
    assert back == store.head(found)
    assert back.position == head(7).position
    assert sessions == SESSIONS
    assert reader.read(0) == b""
    assert reader.read(10) == state[:10]
    assert reader.read(CHUNK_BYTES) == state[10 : CHUNK_BYTES + 10]
    assert reader.read() == state[CHUNK_BYTES + 10 :]
    assert reader.read() == reader.read(5) == b""
    again = opened(files)
    assert again.ids == (found,)
    assert again.damaged == []


@pytest.mark.parametrize("state", [b"", b"x", bytes(CHUNK_BYTES), [], [b"", b"ab", b""]])
def test_empty_bytes_and_chunked_states_round_trip(state: bytes | list[bytes]) -> None:
    store = opened(disk())
    found = store.write(head(1), [], state)
    _, sessions, reader = store.load(found)
    assert sessions == []
    assert reader.read() == (state if isinstance(state, bytes) else b"".join(state))


def test_written_snapshot_survives_power_failure() -> None:
    files = disk()
    found = opened(files).write(head(7), SESSIONS, STATE)
    assert opened(after_power_failure(files)).ids == (found,)


def test_initial_state_survives_power_failure() -> None:
    files = disk()
    opened(files).write_initial([STATE])
    assert opened(after_power_failure(files)).load_initial().read() == STATE


@pytest.mark.parametrize("method", ["write", "write_diverged"])
@pytest.mark.parametrize(
    ("free", "size", "taken_meanwhile", "fits"),
    [(10, 6, 0, True), (10, 7, 0, False), (10, 6, 1, False), (3, 1, 0, True), (3, 2, 0, False)],
)
def test_snapshot_leaves_the_reserve_or_half_of_the_free_space(
    method, free, size, taken_meanwhile, fits
):
    files = disk()
    files.capacity_bytes = free * CHUNK_BYTES
    store = opened(files)
    store.reserve_bytes = 3 * CHUNK_BYTES

    def chunks():
        files.capacity_bytes -= taken_meanwhile * CHUNK_BYTES
        yield bytes(size * CHUNK_BYTES)

    with contextlib.nullcontext() if fits else pytest.raises(DiskFullError, match="stay free"):
        getattr(store, method)(head(7), [], chunks())
    assert len(files.list_directory(PATH)) == fits


def test_writing_snapshot_that_is_not_newer_is_refused() -> None:
    store = opened(disk())
    found = store.write(head(7), SESSIONS, STATE)
    for seq in (6, 7):
        with pytest.raises(SnapshotError, match="up to 7"):
            store.write(head(seq, 3), [], b"other")
        with pytest.raises(SnapshotError, match="up to 7"):
            store.write(head(seq, 3), [], raising())  # not even asked for
    assert store.ids == (found,)
    assert store.load(found)[2].read() == STATE


class InterruptedWritingError(Exception):
    """Raised to abort a write."""


def test_pause_callback_is_called_between_chunks() -> None:
    store = opened(disk())
    pauses: list[float] = []
    given = 0

    def parts() -> Iterator[bytes]:
        nonlocal given
        for _ in range(64):
            given += 1
            yield bytes(8 * 1024)

    store.write(head(1), SESSIONS, parts(), pauses.append)
    assert 64 * 8 // 32 <= len(pauses) <= 100
    assert all(0.0 <= pause < 10.0 for pause in pauses)
    given = 0

    def stop(seconds: float) -> None:
        raise InterruptedWritingError

    with pytest.raises(InterruptedWritingError):
        store.write(head(2), SESSIONS, parts(), stop)
    assert given <= 8
    assert seqs(store) == [1]


def raising() -> Iterator[bytes]:
    yield b"some"
    raise KeyError("the account")


def numbers() -> Iterator[bytes]:
    yield 7  # type: ignore[misc]  # what a state may do in spite of its types


def nothing() -> bytes:
    return None  # type: ignore[return-value]  # what a state may do in spite of its types


@pytest.mark.parametrize(
    ("sessions", "state", "words"),
    [
        ([], raising(), "the state's snapshot raised KeyError: 'the account'"),
        ([], numbers(), "the state's snapshot must yield bytes, got int"),
        ([], nothing(), "the state's snapshot cannot be read: TypeError"),
        (raising(), b"", "the sessions raised KeyError"),
    ],
)
def test_state_error_during_write_keeps_previous_snapshot(
    sessions: Iterable[bytes], state: Iterable[bytes] | bytes, words: str
) -> None:
    files = disk()
    store = opened(files)
    old = store.write(head(1), SESSIONS, STATE)
    with pytest.raises(SnapshotError, match=words):
        store.write(head(2), sessions, state)
    assert files.list_directory(PATH) == ["snapshot-00000000000000000001.snap"]
    assert store.ids == (old,)
    store.write(head(2), SESSIONS, STATE)


def test_full_disk_during_write_keeps_previous_snapshot() -> None:
    files = disk()
    store = opened(files)
    old = store.write(head(1), SESSIONS, STATE)
    for capacity in range(files.size(snapshot_path(PATH, 1)), 2000, 100):
        files.capacity_bytes = capacity
        with pytest.raises(DiskFullError, match=r"snapshot-0*2\.snap: the snapshot cannot be"):
            store.write(head(2), SESSIONS, bytes(2000))
        assert files.list_directory(PATH) == ["snapshot-00000000000000000001.snap"]
    files.capacity_bytes = 1 << 30
    assert store.write(head(2), SESSIONS, bytes(2000)).seq == 2
    assert store.ids[1] == old


@pytest.mark.parametrize(
    "operation", ["create", "pwrite", "datasync", "read", "rename", "sync_directory"]
)
def test_io_error_during_write_keeps_previous_snapshot(operation: str) -> None:
    files = disk()
    store = opened(files)
    old = store.write(head(1), SESSIONS, STATE)
    files.fail_next(operation, OSError(errno.EIO, "input/output error"))
    with pytest.raises(SnapshotError, match="input/output error"):
        store.write(head(2), SESSIONS, STATE)
    assert store.ids == (old,)
    assert files.list_directory(PATH) == ["snapshot-00000000000000000001.snap"]
    new = store.write(head(2), SESSIONS, STATE)
    assert opened(after_power_failure(files)).ids == (new, old)


def test_snapshot_failing_read_back_check_is_discarded() -> None:
    files = disk()
    store = opened(files)

    def rot(operation: str, path: str) -> None:
        if operation == "datasync":
            # The last write before the sync is corrupted.
            content = files.content(path)
            content.cached[-1] ^= 1

    files.before = rot
    with pytest.raises(SnapshotError, match="failed verification"):
        store.write(head(1), SESSIONS, STATE)
    assert files.list_directory(PATH) == []


def test_large_snapshot_is_synced_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_files, "SYNC_BYTES", 2 * CHUNK_BYTES)
    files = disk()
    store = opened(files)
    unsynced: list[int] = []

    def watch(operation: str, path: str) -> None:
        if operation == "datasync":
            unsynced.append(sum(len(data) for _, data in files.content(path).writes))

    files.before = watch
    store.write(head(1), [], bytes(20 * CHUNK_BYTES))
    assert len(unsynced) >= 10
    assert max(unsynced) <= 3 * CHUNK_BYTES


# -- on the wire


def test_a_snapshot_is_received_in_chunks() -> None:
    there, snapshot = source(7)
    sender = opened(there)
    files = disk()
    store = opened(files)
    assert send(sender, store, snapshot) == snapshot.size_bytes
    assert seqs(store) == []
    assert store.finish(snapshot) == sender.head(snapshot)
    assert store.ids == (snapshot,)
    assert store.load(snapshot)[2].read() == STATE
    assert opened(after_power_failure(files)).ids == (snapshot,)
    assert files.list_directory(PATH) == ["snapshot-00000000000000000007.snap"]
    # Whatever comes late changes nothing.
    assert store.receive(snapshot, 0, b"late") == snapshot.size_bytes
    assert store.finish(snapshot) == sender.head(snapshot)
    assert store.load(snapshot)[2].read() == STATE


def test_duplicate_out_of_order_and_foreign_chunks_are_ignored() -> None:
    there, snapshot = source(7)
    sender = opened(there)
    store = opened(disk())
    first = sender.read_chunk(snapshot, 0, 100)
    assert store.receive(snapshot, 100, first) == 0
    assert store.receive(snapshot, 0, first) == 100
    assert store.receive(snapshot, 0, first) == 100
    assert store.receive(snapshot, 300, first) == 100
    assert store.receive(snapshot, 100, b"") == 100
    others, newer = source(9, b"other")
    other = opened(others)
    assert store.receive(newer, 50, other.read_chunk(newer, 50, 50)) == 0
    assert store.receive(newer, 0, other.read_chunk(newer, 0, 50)) == 50
    assert store.receive(snapshot, 100, sender.read_chunk(snapshot, 100, 100)) == 0
    with pytest.raises(SnapshotError, match="nothing was received"):
        store.finish(newer)
    assert send(sender, store, snapshot) == snapshot.size_bytes
    store.finish(snapshot)


def test_snapshot_with_invalid_size_is_rejected() -> None:
    files = disk()
    store = opened(files, max_snapshot_bytes=1000)
    large = SnapshotId(Position(ballot(1), 5), 1001, 0)
    with pytest.raises(
        SnapshotError, match="1001 bytes is too large to receive: the limit is 1000"
    ):
        store.receive(large, 0, b"some")
    small = SnapshotId(Position(ballot(1), 5), 10, 0)
    assert store.receive(small, 0, b"12345678") == 8
    with pytest.raises(SnapshotError, match="a chunk ends at 12"):
        store.receive(small, 8, b"1234")
    assert files.list_directory(PATH) == []
    assert store.receive(small, 0, b"1234567890") == 10
    with pytest.raises(SnapshotError, match="failed verification"):
        store.finish(small)
    assert files.list_directory(PATH) == []


def test_corrupt_received_snapshot_is_discarded_and_transfer_restarts() -> None:
    there, snapshot = source(7)
    sender = opened(there)
    files = disk()
    store = opened(files)
    with pytest.raises(SnapshotError, match="nothing was received"):
        store.finish(snapshot)
    for wrong in (
        SnapshotId(snapshot.position, snapshot.size_bytes, snapshot.crc ^ 1),
        SnapshotId(Position(ballot(1), 7), snapshot.size_bytes, snapshot.crc),
        SnapshotId(Position(ballot(2), 8), snapshot.size_bytes, snapshot.crc),
    ):
        data = sender.read_chunk(snapshot, 0, 1 << 20)
        assert store.receive(wrong, 0, data) == snapshot.size_bytes
        with pytest.raises(SnapshotError, match="received the wrong content"):
            store.finish(wrong)
        assert store.receive(wrong, 10, b"next") == 0
    store.receive(snapshot, 0, data[:100])
    with pytest.raises(SnapshotError, match=f"100 of {snapshot.size_bytes} bytes were received"):
        store.finish(snapshot)
    store.receive(snapshot, 0, data[:100])
    store.receive(snapshot, 100, bytes(100))
    store.receive(snapshot, 200, data[200:])
    with pytest.raises(SnapshotError, match="failed verification"):
        store.finish(snapshot)
    assert files.list_directory(PATH) == []
    assert send(sender, store, snapshot) == snapshot.size_bytes
    store.finish(snapshot)


def test_received_snapshot_that_is_not_newer_is_refused() -> None:
    there, snapshot = source(7, b"theirs")
    store = opened(disk())
    own = store.write(head(7), SESSIONS, STATE)
    send(opened(there), store, snapshot)
    with pytest.raises(SnapshotError, match="up to 7"):
        store.finish(snapshot)
    assert store.ids == (own,)
    assert store.load(own)[2].read() == STATE


def test_full_disk_while_receiving_discards_partial_file() -> None:
    there, snapshot = source(7, bytes(10_000))
    sender = opened(there)
    files = disk()
    store = opened(files)
    files.capacity_bytes = 5000
    with pytest.raises(DiskFullError, match="cannot be received: 5000 are free"):
        store.receive(snapshot, 0, sender.read_chunk(snapshot, 0, 100))
    files.honest = False
    with pytest.raises(DiskFullError):
        send(sender, store, snapshot, 1000)
    assert files.list_directory(PATH) == []
    files.capacity_bytes = 1 << 30
    assert store.receive(snapshot, 1000, b"next") == 0
    send(sender, store, snapshot, 1000)
    store.finish(snapshot)


@pytest.mark.parametrize("operation", ["datasync", "read", "rename", "sync_directory"])
def test_io_error_in_finish_discards_received_snapshot(operation: str) -> None:
    there, snapshot = source(7)
    sender = opened(there)
    files = disk()
    store = opened(files)
    send(sender, store, snapshot)
    files.fail_next(operation, OSError(errno.EIO, "input/output error"))
    with pytest.raises(SnapshotError, match="input/output error"):
        store.finish(snapshot)
    assert files.list_directory(PATH) == []
    assert store.receive(snapshot, 5, b"next") == 0
    send(sender, store, snapshot)
    store.finish(snapshot)


def test_transfer_starts_over_after_restart() -> None:
    there, snapshot = source(7)
    sender = opened(there)
    files = disk()
    opened(files).receive(snapshot, 0, sender.read_chunk(snapshot, 0, 100))
    files.after_process_crash()
    store = opened(files)
    assert files.list_directory(PATH) == []
    assert store.receive(snapshot, 100, sender.read_chunk(snapshot, 100, 100)) == 0
    store.receive(snapshot, 0, sender.read_chunk(snapshot, 0, 100))
    store.close()
    assert files.list_directory(PATH) == []


def test_a_snapshot_may_be_written_while_another_is_received() -> None:
    there, snapshot = source(7)
    sender = opened(there)
    store = opened(disk())
    data = sender.read_chunk(snapshot, 0, 1 << 20)
    store.receive(snapshot, 0, data[:100])
    own = store.write(head(5), SESSIONS, b"own")
    store.receive(snapshot, 100, data[100:])
    store.finish(snapshot)
    assert store.ids == (snapshot, own)
