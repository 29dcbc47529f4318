"""Stored snapshots: opening, retention, verification, removal and crash safety."""

import errno
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from clusterconsensus.errors import DamagedError, SnapshotError, StorageError
from clusterconsensus.simulation.world.disk import Disk, DiskFile, PowerFailure
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.snapshot_format import encode
from clusterconsensus.storage.snapshot_store import SnapshotStore, snapshot_names, snapshot_path
from clusterconsensus.verification.journals.crash_states import crash_states, whole_writes
from tests.storage.model import PATH, after_power_failure, entries
from tests.storage.snapshots import (
    SESSIONS,
    STATE,
    disk,
    file_bytes,
    head,
    opened,
    send,
    seqs,
    source,
    write_raw,
)

# -- opening


def test_open_removes_temporary_snapshot_files_only() -> None:
    files = disk()
    store = opened(files)
    found = store.write(head(3), SESSIONS, STATE)
    for name in (
        "snapshot-00000000000000000009.snap.new",
        "snapshot-00000000000000000008.received.new",
        "identity.new",
        "journal-00000001.log",
        "notes",
    ):
        write_raw(files, f"{PATH}/{name}", b"some")
    assert opened(files).ids == (found,)
    assert files.list_directory(PATH) == [
        "identity.new",
        "journal-00000001.log",
        "notes",
        "snapshot-00000000000000000003.snap",
    ]


def test_corrupt_snapshot_is_set_aside_and_older_one_is_used() -> None:
    files = disk()
    store = opened(files)
    older = store.write(head(3), SESSIONS, STATE)
    newer = store.write(head(5), SESSIONS, STATE)
    assert store.ids == (newer, older)
    assert files.flip(snapshot_path(PATH, 5), 200, 3)
    again = SnapshotStore(files, PATH)
    assert again.open() == [older]
    assert len(again.damaged) == 1
    assert f"{snapshot_path(PATH, 5)}: at offset" in again.damaged[0]
    assert files.list_directory(PATH) == [
        "damaged-00000000000000000005.snap",
        "snapshot-00000000000000000003.snap",
    ]
    assert again.write(head(5), SESSIONS, STATE) == newer
    assert opened(files).damaged == []


@pytest.mark.parametrize("data", [b"", b"CCSNAP\r\n", file_bytes(8)])
def test_snapshot_not_matching_its_file_name_is_corrupt(data: bytes) -> None:
    files = disk()
    write_raw(files, snapshot_path(PATH, 7), data)
    store = SnapshotStore(files, PATH)
    assert store.open() == []
    assert snapshot_path(PATH, 7) in store.damaged[0]


def test_backup_file_is_not_accepted_as_snapshot() -> None:
    files = disk()
    data = b"".join(encode(head(7), SESSIONS, STATE, entries(8, 2, 2)))
    write_raw(files, snapshot_path(PATH, 7), data)
    assert SnapshotStore(files, PATH).open() == []


def test_open_failure_names_the_directory() -> None:
    with pytest.raises(StorageError, match="/nowhere: the snapshots cannot be opened"):
        SnapshotStore(disk(), "/nowhere").open()
    files = disk()
    write_raw(files, snapshot_path(PATH, 7), b"damaged")
    files.fail_next("rename", OSError(errno.EROFS, "read-only file system"))
    with pytest.raises(StorageError, match="read-only"):
        SnapshotStore(files, PATH).open()


def test_unreadable_snapshot_counts_as_corrupt() -> None:
    files = disk()
    opened(files).write(head(3), SESSIONS, STATE)
    files.fail_next("read", OSError(errno.EIO, "input/output error"))
    store = SnapshotStore(files, PATH)
    assert store.open() == []
    assert "offset 0: it cannot be read: [Errno 5] input/output error" in store.damaged[0]


# -- keeping, checking, losing


def test_keep_deletes_all_other_snapshots() -> None:
    files = disk()
    store = opened(files)
    held = [store.write(head(seq), SESSIONS, STATE) for seq in range(1, 6)]
    store.set_aside(held[3])
    assert seqs(store) == [5, 3, 2, 1]
    assert "damaged-00000000000000000004.snap" in files.list_directory(PATH)
    store.keep([held[4], held[2]])
    assert store.ids == (held[4], held[2])
    assert files.list_directory(PATH) == [
        "snapshot-00000000000000000003.snap",
        "snapshot-00000000000000000005.snap",
    ]
    assert opened(after_power_failure(files)).ids == store.ids
    for gone in (held[0], held[3]):
        assert store.read_chunk(gone, 0, 100) == b""
        assert list(store.verify(gone, 100)) == []
        with pytest.raises(SnapshotError, match="there is no snapshot"):
            store.load(gone)
        with pytest.raises(SnapshotError, match="there is no snapshot"):
            store.head(gone)


def test_snapshot_deleted_during_read_raises() -> None:
    files = disk()
    store = opened(files)
    state = bytes(3_000_000)
    found = store.write(head(1), [], state)
    _, _, reader = store.load(found)
    store.keep([])
    with pytest.raises(SnapshotError, match="was removed while it was read"):
        reader.read()
    again = store.write(head(2), [], state)
    files.remove(snapshot_path(PATH, 2))
    with pytest.raises(SnapshotError, match="the snapshot is gone"):
        store.load(again)
    assert store.read_chunk(again, 0, 10) == b""


def test_failure_to_remove_snapshot_raises() -> None:
    files = disk()
    store = opened(files)
    held = [store.write(head(seq), SESSIONS, STATE) for seq in (1, 2)]
    files.fail_next("remove", OSError(errno.EIO, "input/output error"))
    with pytest.raises(SnapshotError, match="an old snapshot cannot be removed"):
        store.keep(held[1:])
    assert store.ids == (held[1],)
    files.fail_next("rename", OSError(errno.EIO, "input/output error"))
    with pytest.raises(SnapshotError, match="cannot be set aside"):
        store.set_aside(held[1])
    assert seqs(store) == []


def test_verify_detects_corruption_after_open() -> None:
    files = disk()
    store = opened(files)
    found = store.write(head(1), SESSIONS, bytes(range(250)) * 10_000)
    slices = list(store.verify(found, 300_000))
    assert sum(slices) == found.size_bytes
    assert len(slices) > 3
    path = snapshot_path(PATH, 1)
    files.flip(path, 2_000_000, 1)
    with pytest.raises(DamagedError, match=rf"{path}: at offset \d+: chunk checksum mismatch"):
        list(store.verify(found, 300_000))
    with pytest.raises(DamagedError, match="offset"):
        store.load(found)
    assert store.read_chunk(found, 0, 10) == b"CCSNAP\r\n\1\0"
    files.fail_next("read", OSError(errno.EIO, "input/output error"))
    assert store.read_chunk(found, 0, 10) == b""
    assert store.read_chunk(found, -1, 10) == b""
    store.set_aside(found)
    store.set_aside(found)
    assert seqs(store) == []


def test_replaced_snapshot_file_is_detected() -> None:
    files = disk()
    store = opened(files)
    found = store.write(head(1), SESSIONS, STATE)
    write_raw(files, snapshot_path(PATH, 1), file_bytes(1, b"other"))
    with pytest.raises(DamagedError, match="the file has changed"):
        list(store.verify(found, 1000))
    with pytest.raises(DamagedError, match="the file has changed"):
        store.load(found)


def test_corruption_after_load_is_detected_while_reading_state() -> None:
    files = disk()
    store = opened(files)
    found = store.write(head(1), SESSIONS, bytes(4_000_000))
    _, _, reader = store.load(found)
    files.flip(snapshot_path(PATH, 1), 3_500_000, 1)
    with pytest.raises(DamagedError, match="chunk checksum mismatch"):
        reader.read()


@pytest.mark.slow
def test_large_snapshot_is_streamed_in_bounded_memory(tmp_path: Path) -> None:
    store = SnapshotStore(RealFiles(), str(tmp_path))
    store.open()
    chunk = bytes(10_000)
    tracemalloc.start()
    found = store.write(head(1), [], (chunk for _ in range(5_000)))
    _, _, reader = store.load(found)
    size = 0
    while data := reader.read(50_000):
        size += len(data)
    for _ in store.verify(found, 1 << 20):
        pass
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert size == 50_000_000
    assert peak < 8_000_000


# -- crashes


def check_states(files: Disk, must: set[int], may: set[int]) -> int:
    """Open every disk that a power failure now may leave."""
    count = 0
    for image in crash_states(files, whole_writes):
        count += 1
        left = Disk(image)
        store = SnapshotStore(left, PATH)
        found_seqs = {found.seq for found in store.open()}
        assert store.damaged == []
        assert must <= found_seqs <= must | may
        for found in store.ids:
            assert store.load(found)[2].read() == STATE
        names = left.list_directory(PATH)
        assert sorted(snapshot_names(names)) == names
    return count


def dying_after(operations: int) -> Callable[[str, str], None]:
    """For ``Disk.before``: fail the power after the given number of operations."""
    left = operations

    def before(operation: str, path: str) -> None:
        nonlocal left
        left -= 1
        if left < 0:
            raise PowerFailure

    return before


def at_every_operation(act: Callable[[Disk], None], must: set[int], may: set[int]) -> int:
    """Let the power fail before each operation of an act, and after it."""
    states = operations = 0
    while True:
        files = disk()
        opened(files).write(head(1), SESSIONS, STATE)
        files.before = dying_after(operations)
        try:
            act(files)
        except PowerFailure:
            states += check_states(files, must, may)
            operations += 1
            continue
        return states + check_states(files, must | may, set())


def test_a_crash_while_writing_leaves_all_or_nothing() -> None:
    def act(files: Disk) -> None:
        opened(files).write(head(2), SESSIONS, STATE)

    assert at_every_operation(act, {1}, {2}) > 100


def test_a_crash_while_receiving_leaves_all_or_nothing() -> None:
    there, snapshot = source(2)
    sender = opened(there)

    def act(files: Disk) -> None:
        store = opened(files)
        send(sender, store, snapshot, 150)
        store.finish(snapshot)

    assert at_every_operation(act, {1}, {2}) > 50


def test_crash_during_cleanup_always_leaves_a_snapshot() -> None:
    def act(files: Disk) -> None:
        store = opened(files)
        store.keep([store.write(head(3), SESSIONS, STATE)])

    files = disk()
    states = operations = 0
    while True:
        files = disk()
        opened(files).write(head(1), SESSIONS, STATE)
        files.before = dying_after(operations)
        try:
            act(files)
        except PowerFailure:
            operations += 1
            for image in crash_states(files, whole_writes):
                states += 1
                assert opened(Disk(image)).ids, "always one"
            continue
        break
    assert states > 100
    assert seqs(opened(after_power_failure(files))) == [3]


def test_crash_checks_detect_missing_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    def act(files: Disk) -> None:
        opened(files).write(head(2), SESSIONS, STATE)

    with monkeypatch.context() as broken:
        broken.setattr(DiskFile, "datasync", lambda file: None)
        with pytest.raises(AssertionError):
            at_every_operation(act, {1}, {2})
    with monkeypatch.context() as broken:
        broken.setattr(Disk, "sync_directory", lambda disk, path: None)
        with pytest.raises((AssertionError, OSError, StorageError)):
            at_every_operation(act, {1}, {2})
