"""Backup, restore and disaster recovery: contents, reports and crash safety."""

import errno
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest

from clusterconsensus.cli import main
from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.lineage import restore_mark
from clusterconsensus.consensus.types import (
    MAX_REMOVED,
    NOWHERE,
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    Member,
    Position,
)
from clusterconsensus.errors import (
    BrokenInvariantError,
    ConsensusError,
    DamagedError,
    DirectoryInUseError,
    DirectoryNotEmptyError,
    DiskFullError,
    SnapshotError,
    StorageError,
)
from clusterconsensus.simulation.world.disk import Disk, PowerFailure
from clusterconsensus.storage.backup import inspect_backup, save
from clusterconsensus.storage.disaster_recovery import (
    Rebuilt,
    RecoveryReport,
    recover,
    restore,
    survey,
)
from clusterconsensus.storage.identity import (
    IDENTITY,
    RETIRED,
    Identity,
    open_directory,
    read_identity,
)
from clusterconsensus.storage.inspect import DAMAGED, WHOLE, inspect
from clusterconsensus.storage.inspect import entries as log_entries
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.offline import directory_history, file_history
from clusterconsensus.storage.segments import segment_path
from clusterconsensus.storage.snapshot_format import encode
from clusterconsensus.storage.snapshot_store import SnapshotStore, snapshot_names, snapshot_path
from clusterconsensus.verification.journals.crash_states import crash_states, whole_writes
from tests.storage import model
from tests.storage.backups import SESSIONS, STATE, configuration, made, snapshot
from tests.storage.model import DISK, PATH, SMALL_BYTES, after_power_failure, ballot, open_journal

FILE = "/var/shop.backup"
NEW = "/var/new"
MEMBER = Member("n", "127.0.0.1:9")


def content(files: Disk, directory: str) -> dict[str, bytes]:
    return {
        path: bytes(files.content(path).cached)
        for path in files.paths()
        if path.startswith(f"{directory}/")
    }


def seqs(files: Disk, path: str) -> list[int]:
    history, _, _ = file_history(files, path)
    return [entry.seq for entry in history.entries()]


def restored(files: Disk, directory: str = NEW, source: str = FILE) -> Rebuilt:
    return restore(
        files,
        source,
        directory,
        cluster="shop2",
        member=MEMBER,
        cluster_id="c2",
        disk_id="d2",
        segment_bytes=SMALL_BYTES,
    )


def recovered(files: Disk, directory: str = NEW) -> Rebuilt:
    return recover(
        files,
        PATH,
        directory,
        cluster="shop2",
        member=MEMBER,
        cluster_id="c2",
        disk_id="d2",
        segment_bytes=SMALL_BYTES,
    )


# -- saving


def test_backup_holds_newest_snapshot_and_later_committed_entries() -> None:
    files = made(snapshots=(3, 5))
    before = content(files, PATH)
    touched: set[str] = set()
    files.before = lambda operation, path: touched.add(path)
    report = save(files, PATH, FILE)
    assert touched == {f"{FILE}.new", FILE, "/var"}, "nothing but the file was written"
    assert content(files, PATH) == before
    assert report == inspect_backup(files, FILE)
    assert (report.snapshot_seq, report.first_seq, report.last_seq) == (5, 6, 10)
    assert (report.entries, report.sessions, report.state_bytes) == (5, 2, len(STATE))
    assert (report.cluster, report.cluster_id, report.member_id) == ("shop", "c1", "a")
    assert (report.time, report.level, report.configuration_seq) == (1010.0, 2, 1)
    assert report.members == ["a (a:1) voter", "b (b:1) voter", "c (c:1) voter"]
    assert seqs(files, FILE) == [6, 7, 8, 9, 10]
    assert inspect_backup(after_power_failure(files), FILE) == report


def test_backup_without_snapshot_holds_entire_committed_log() -> None:
    files = made()
    report = save(files, PATH, FILE)
    assert (report.snapshot_seq, report.entries, report.last_seq) == (0, 10, 10)
    assert report.configuration_seq == 1
    assert seqs(files, FILE) == list(range(1, 11))
    history, _, _ = file_history(files, FILE)
    assert history.head.position == NOWHERE
    assert list(history.entries()) == list(log_entries(PATH, files))[:10]


def test_running_member_can_be_backed_up() -> None:
    files = made(snapshots=(5,), running=True)
    locks = set(files.locks)
    assert save(files, PATH, FILE).last_seq == 10
    assert files.locks == locks


@pytest.mark.parametrize("reads", range(0, 40, 3))
def test_backup_retries_if_running_member_deletes_a_file(reads: int) -> None:
    files = made(snapshots=(3, 5), running=True)

    class Racing(Disk):
        left = reads

        def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
            self.left -= 1
            if self.left == 0 and path.startswith(PATH):
                raise FileNotFoundError(errno.ENOENT, "no such file", path)
            return super().read(path, offset, size)

    racing = Racing(files.snapshot_image())
    racing.locks = set(files.locks)
    assert save(racing, PATH, FILE).last_seq == 10


def test_backup_of_corrupt_stopped_member_fails() -> None:
    files = made(snapshots=(5,))
    files.flip(segment_path(PATH, 1), 4096 + 300, 1)
    with pytest.raises(DamagedError, match=r"journal-00000001\.log"):
        save(files, PATH, FILE)
    assert FILE not in files.paths()


def test_backup_falls_back_to_older_snapshot_if_newest_is_corrupt() -> None:
    files = made(snapshots=(3, 5))
    files.flip(snapshot_path(PATH, 5), 300, 1)
    report = save(files, PATH, FILE)
    assert (report.snapshot_seq, report.last_seq) == (3, 10)
    assert seqs(files, FILE) == [4, 5, 6, 7, 8, 9, 10]


@pytest.mark.parametrize(("seq", "instance"), [(20, 1), (12, 2), (11, 3)])
def test_backup_prefers_snapshot_over_conflicting_log(seq: int, instance: int) -> None:
    files = made()
    snapshot(files, seq, instance)
    report = save(files, PATH, FILE)
    assert (report.snapshot_seq, report.entries, report.last_seq) == (seq, 0, seq)
    assert restored(files).last_seq == seq + 2


def test_backup_of_compacted_log_requires_covering_snapshot() -> None:
    files = made(snapshots=(5,))
    journal = open_journal(files)
    snapshot(files, 20, 2)
    base = Position(ballot(2), 20)
    journal.append([Persist(3, None, None, model.entries(21, 3, 2), 22, base=base)])
    assert save(files, PATH, FILE).last_seq == 22
    assert seqs(files, FILE) == [21, 22]
    # An older snapshot does not reach the log.
    files.flip(snapshot_path(PATH, 20), 300, 1)
    with pytest.raises(DamagedError, match="up to 22 are committed, but the log ends at"):
        save(files, PATH, f"{FILE}2")
    files.flip(snapshot_path(PATH, 5), 300, 1)
    with pytest.raises(DamagedError, match="the log starts after sequence 20, and no valid"):
        save(files, PATH, f"{FILE}2")


def test_backup_rejects_invalid_source_or_existing_target() -> None:
    files = made()
    with pytest.raises(StorageError, match="/var/nothing cannot be read"):
        save(files, "/var/nothing", FILE)
    files.make_directory("/var/other")
    with pytest.raises(StorageError, match="holds neither an identity nor a journal"):
        save(files, "/var/other", FILE)
    open_directory(files, "/var/empty", "shop", "a", DISK)
    with pytest.raises(SnapshotError, match="/var/empty: holds nothing yet"):
        save(files, "/var/empty", FILE)
    save(files, PATH, FILE)
    with pytest.raises(SnapshotError, match=f"{FILE}: already exists and was not overwritten"):
        save(files, PATH, FILE)
    with pytest.raises(SnapshotError, match=f"{PATH}: already exists"):
        save(files, PATH, PATH)
    with pytest.raises(SnapshotError, match="the backup cannot be written"):
        save(files, PATH, "/nowhere/file")
    files.remove(f"{PATH}/identity")
    with pytest.raises(DamagedError, match="identity is missing"):
        save(files, PATH, f"{FILE}2")


@pytest.mark.parametrize("operation", ["create", "pwrite", "datasync", "rename", "sync_directory"])
def test_failed_backup_leaves_no_partial_file(operation: str) -> None:
    files = made(snapshots=(5,))
    before = files.paths()
    for number, error in ((errno.EIO, SnapshotError), (errno.ENOSPC, DiskFullError)):
        files.fail_next(operation, OSError(number, "the disk says so"))
        with pytest.raises(error, match="the disk says so"):
            save(files, PATH, FILE)
        if operation != "sync_directory":  # then it is there, or will be
            assert files.paths() == before
        else:
            files.remove(FILE)
    assert save(files, PATH, FILE).last_seq == 10


def test_corruption_of_any_backup_byte_is_detected() -> None:
    files = made(snapshots=(5,))
    report = save(files, PATH, FILE)
    for offset in range(report.size_bytes):
        files.flip(FILE, offset, offset % 8)
        with pytest.raises(DamagedError, match=FILE):
            inspect_backup(files, FILE)
        files.flip(FILE, offset, offset % 8)
    assert inspect_backup(files, FILE) == report
    with pytest.raises(SnapshotError, match="/var/none: cannot be read"):
        inspect_backup(files, "/var/none")


def test_backup_with_invalid_entry_sequence_is_detected() -> None:
    files = made(snapshots=(5,))
    history = directory_history(files, PATH)
    good = model.entry(6)
    wrong = [
        (model.entries(7, 1), "follows sequence 5"),
        ((Entry.make(6, Ballot(0, Incarnation("")), EntryKind.NOOP, 1.0),), "below 1:a before it"),
        ((good, good), "follows sequence 6"),
        ((msgspec.structs.replace(good, crc=good.crc ^ 1),), "is corrupt"),
        ((model.entry(6, 1, b"\xc1", EntryKind.CONFIG),), "holds no configuration"),
    ]
    for entries, words in wrong:
        file = files.create(FILE)
        file.pwrite(b"".join(encode(history.head, [], b"", entries)), 0)
        with pytest.raises(DamagedError, match=words):
            inspect_backup(files, FILE)


# -- restoring


def check_new(files: Disk, last: int, snapshot_seq: int, directory: str = NEW) -> Journal:
    """Check that a new directory is intact and has only the new member."""
    report = inspect(directory, files)
    assert report.verdict == WHOLE
    assert report.identity == Identity(
        cluster="shop2",
        cluster_id="c2",
        member_id="n",
        disk_id="d2",
        founder=True,
        alone=True,
        lease_seconds=0.0,
    )
    held = open_directory(files, directory, "shop2", "n", "unused")
    journal = Journal.open(files, directory, disk_id="d2", segment_bytes=SMALL_BYTES)
    store = SnapshotStore(files, directory)
    store.open()
    held.close()
    found = journal.recovered
    assert found.last_seq == found.commit_hint == last
    assert found.base.seq == snapshot_seq
    assert [held.seq for held in store.ids] == ([snapshot_seq] if snapshot_seq else [])
    assert found.base == (store.ids[0].position if snapshot_seq else NOWHERE)
    entry = found.configurations[-1]
    assert entry.seq == last
    assert entry.ballot == found.promised
    assert entry.ballot.owner == "n@d2"
    decoded = msgspec.msgpack.decode(entry.payload, type=Configuration)
    assert decoded.voters == decoded.everyone == (Incarnation("n@d2"),)
    assert decoded.seats[0].address == MEMBER.address
    assert decoded.previous_seq == 1
    assert decoded.removed[-4:] == (*(f"{name}@{DISK}" for name in "abc"), restore_mark("c2"))
    if not snapshot_seq:
        assert decoded.removed[0] == "old@d0"
    return journal


@pytest.mark.parametrize("snapshots", [(), (3,), (3, 5)])
def test_restored_log_continues_from_end_of_backup(snapshots: tuple[int, ...]) -> None:
    files = made(snapshots=snapshots)
    save(files, PATH, FILE)
    found = restored(files)
    assert found.last_seq == 12
    assert found.given_up == ["a (a:1) voter", "b (b:1) voter", "c (c:1) voter"]
    files = after_power_failure(files)
    at = snapshots[-1] if snapshots else 0
    journal = check_new(files, 12, at)
    kept = list(log_entries(NEW, files))
    assert kept[:-2] == list(log_entries(PATH, files))[at:10]
    assert kept[-1].time == kept[-2].time == kept[-3].time
    assert kept[-1].ballot.instance == 2
    journal.append([Persist(9, ballot(3), None, model.entries(13, 1, 3))])
    if at:
        store = SnapshotStore(files, NEW)
        head, sessions, state = store.load(store.open()[0])
        assert (head.cluster, head.cluster_id, head.member_id) == ("shop2", "c2", "n")
        assert (head.checksum, head.time, head.level) == (99, 1000.0 + at, 2)
        assert sessions == SESSIONS
        assert state.read() == STATE


def test_a_snapshot_file_can_be_restored_too() -> None:
    files = made(snapshots=(5,))
    assert restored(files, source=snapshot_path(PATH, 5)).last_seq == 7
    check_new(files, 7, 5)
    assert len(list(log_entries(NEW, files))) == 2


@pytest.mark.slow
def test_large_history_is_restored_in_multiple_batches() -> None:
    files = made(last=7, commit=7)
    journal = open_journal(files)
    journal.append([Persist(3, None, None, model.entries(8, 60, 1, 50_000), 60)])
    journal.close(67)
    save(files, PATH, FILE)
    assert restored(files).last_seq == 69
    assert list(log_entries(NEW, files))[:-2] == list(log_entries(PATH, files))
    assert inspect(NEW, files).segments[0].batches == 1


def test_recovery_keeps_removed_member_list_within_limit() -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    journal = Journal.open(files, PATH, disk_id=DISK, segment_bytes=1 << 20)
    directory.found("c1")
    removed = tuple(f"gone{number}@d" for number in range(MAX_REMOVED))
    journal.append([Persist(1, ballot(1), None, (configuration(1, "a", removed=removed),), 1)])
    files.after_process_crash()
    recovered(files)
    entry = list(log_entries(NEW, files))[-1]
    decoded = msgspec.msgpack.decode(entry.payload, type=Configuration)
    assert len(decoded.removed) == MAX_REMOVED
    assert decoded.removed[-3:] == (removed[-1], f"a@{DISK}", restore_mark("c2"))


def test_restore_rejects_invalid_source_or_unusable_target() -> None:
    files = made(snapshots=(5,))
    save(files, PATH, FILE)
    before = content(files, PATH)
    with pytest.raises(DirectoryNotEmptyError, match=f"directory {PATH} is not empty"):
        restored(files, PATH)
    assert content(files, PATH) == before
    restored(files, "/missing/parents/new")
    assert "identity" in files.list_directory("/missing/parents/new")
    with pytest.raises(SnapshotError, match="/var/none: cannot be read"):
        restored(files, source="/var/none")
    files.flip(FILE, 400, 2)
    with pytest.raises(DamagedError, match=FILE):
        restored(files)
    assert not files.is_directory(NEW)
    files.flip(FILE, 400, 2)
    files.make_directory(NEW)
    lock = files.lock(f"{NEW}/lock")
    with pytest.raises(DirectoryInUseError, match=f"{NEW} is in use"):
        restored(files)
    lock.release()
    assert restored(files).last_seq == 12, "an empty one is taken"
    with pytest.raises(DirectoryNotEmptyError):
        restored(files)


def test_backup_without_members_cannot_be_restored() -> None:
    files = made(snapshots=(5,))
    head = directory_history(files, PATH).head
    bare = msgspec.structs.replace(head, configuration=Configuration(), configuration_seq=0)
    files.create(FILE).pwrite(b"".join(encode(bare, [], STATE)), 0)
    assert inspect_backup(files, FILE).members == []
    with pytest.raises(SnapshotError, match=f"{FILE}: holds nothing that could be restored"):
        restored(files)
    assert not files.is_directory(NEW)


def test_restore_with_previously_used_disk_id_is_refused() -> None:
    files = made()
    save(files, PATH, FILE)
    with pytest.raises(BrokenInvariantError, match="has been a member before"):
        restore(
            files,
            FILE,
            NEW,
            cluster="shop",
            member=Member("a", "a:1"),
            cluster_id="c2",
            disk_id=DISK,
            segment_bytes=SMALL_BYTES,
        )
    assert content(files, NEW) == {}


def test_restore_on_full_disk_leaves_empty_directory() -> None:
    files = made(snapshots=(5,))
    save(files, PATH, FILE)
    used = sum(len(data) for data in content(files, "").values())
    for honest in (True, False):
        files.honest = honest
        for spare in range(0, SMALL_BYTES + 1500, 300):
            files.capacity_bytes = used + spare
            with pytest.raises((DiskFullError, StorageError), match=NEW):
                restored(files)
            assert content(files, NEW) == {}
    files.capacity_bytes = 1 << 30
    restored(files)
    check_new(files, 12, 5)


def error_of(call: Callable[[], object]) -> ConsensusError | None:
    """Return the library error that a call raises, or None."""
    try:
        call()
    except ConsensusError as error:
        return error
    return None


def failing_at(operation: int, error: BaseException) -> Callable[[str, str], None]:
    """For ``Disk.before``: one operation fails."""
    left = operation

    def before(operation: str, path: str) -> None:
        nonlocal left
        left -= 1
        if left == -1:
            raise error

    return before


@pytest.mark.slow
def test_io_error_at_any_step_of_restore_leaves_empty_directory() -> None:
    failures = 0
    while True:
        files = made(snapshots=(5,))
        save(files, PATH, FILE)
        files.before = failing_at(failures, OSError(errno.EIO, "input/output error"))
        error = error_of(partial(restored, files))
        files.before = None
        if error is None:
            break
        failures += 1
        assert "input/output error" in str(error)
        assert content(files, NEW) == {}
        restored(files)
        check_new(files, 12, 5)
    assert failures > 15


@pytest.mark.slow
def test_crash_during_restore_leaves_complete_rejected_or_empty_directory() -> None:
    outcomes = {"finished": 0, "refused": 0, "empty": 0}
    operation = 0
    finished = False
    while not finished:
        files = made(snapshots=(5,))
        save(files, PATH, FILE)
        files.before = failing_at(operation, PowerFailure())
        try:
            restored(files)
            finished = True
        except PowerFailure:
            operation += 1
        for image in crash_states(files, whole_writes):
            left = Disk(image)
            if not left.is_directory(NEW):
                outcomes["empty"] += 1
                continue
            if error := error_of(partial(read_identity, left, NEW)):
                assert "identity is missing" in str(error)
                outcomes["refused"] += 1
                continue
            identity = read_identity(left, NEW)
            if identity is None:
                names = left.list_directory(NEW)
                assert snapshot_names(names) == []
                outcomes["empty"] += 1
                continue
            check_new(left, 12, 5)
            outcomes["finished"] += 1
            if len(left.list_directory(NEW)) == 4:
                assert open_directory(left, NEW, "shop2", "n", "x").identity == identity
        if not finished:
            assert operation < 200
    assert operation > 15
    assert outcomes["finished"] >= 1
    assert outcomes["refused"] > 20
    assert outcomes["empty"] > 10


# -- recovering


def test_recovery_of_intact_directory_keeps_uncommitted_entries() -> None:
    files = made(snapshots=(5,))
    before = content(files, PATH)
    found = survey(files, PATH)
    assert found == RecoveryReport(
        directory=PATH,
        cluster="shop",
        cluster_id="c1",
        member_id="a",
        disk_id=DISK,
        snapshot_seq=5,
        last_seq=12,
        last_instance=1,
        last_owner=f"a@{DISK}",
        known_seq=10,
        unknown=2,
        missing_seq=0,
        damage=[],
        recovering=False,
        time=1012.0,
        configuration_seq=1,
        given_up=["a (a:1) voter", "b (b:1) voter", "c (c:1) voter"],
    )
    made_of_it = recovered(files)
    assert made_of_it.source_given_up
    before[f"{PATH}/{RETIRED}"] = before.pop(f"{PATH}/{IDENTITY}")
    assert content(files, PATH) == before
    assert made_of_it.last_seq == 14
    check_new(files, 14, 5)


def test_recovered_ballot_exceeds_previous_promise() -> None:
    files = made()
    open_journal(files).append([Persist(3, ballot(77, "z"))])
    recovered(files)
    assert inspect(NEW, files).promised_instance == 78


def damaged(snapshots: tuple[int, ...] = ()) -> Disk:
    """Damage in the middle of the log: sequence 30 of 40 in several segments."""
    files = made(snapshots=snapshots)
    journal = open_journal(files)
    for seq in range(13, 41):
        journal.append([Persist(3, None, None, model.entries(seq, 1, 1, 500), seq)])
    files.after_process_crash()
    for path in files.paths():
        place = bytes(files.content(path).cached).find(bytes([31]) * 500)
        if place > 0:
            files.flip(path, place, 1)
    return files


@pytest.mark.parametrize("snapshots", [(), (5,)])
def test_recovery_keeps_entries_before_corruption(
    snapshots: tuple[int, ...],
) -> None:
    files = damaged(snapshots)
    found = survey(files, PATH)
    assert (found.last_seq, found.known_seq, found.unknown) == (29, 29, 0)
    assert len(found.damage) == 1
    assert f"{PATH}/journal-" in found.damage[0]
    assert recovered(files).last_seq == 31
    check_new(files, 31, snapshots[0] if snapshots else 0)


def test_recovery_prefers_snapshot_newer_than_corrupt_entry() -> None:
    files = damaged()
    snapshot(files, 35)
    found = survey(files, PATH)
    assert (found.snapshot_seq, found.last_seq) == (35, 35)
    assert len(found.damage) == 1
    recovered(files)
    check_new(files, 37, 35)


def test_recovery_reports_missing_committed_entries() -> None:
    files = made(snapshots=(5,), commit=12)
    # The journal was reset after a snapshot that is now corrupt.
    snapshot(files, 20, 2)
    base = Position(ballot(2), 20)
    open_journal(files).append([Persist(3, None, None, model.entries(21, 3, 2), 22, base=base)])
    files.after_process_crash()
    files.flip(snapshot_path(PATH, 20), 300, 1)
    found = survey(files, PATH)
    assert (found.snapshot_seq, found.last_seq, found.known_seq) == (5, 5, 5)
    assert found.missing_seq == 22
    assert snapshot_path(PATH, 20) in found.damage[0]
    assert recovered(files).last_seq == 7


def test_log_conflicting_with_snapshot_is_not_reported_as_corrupt() -> None:
    files = made()
    snapshot(files, 11, 3)
    found = survey(files, PATH)
    assert (found.last_seq, found.unknown, found.damage) == (11, 0, [])


def test_recovery_stops_at_entry_with_bad_checksum() -> None:
    files = made(last=12, commit=12)
    good = model.entry(13)
    bad = msgspec.structs.replace(good, crc=good.crc ^ 1)
    open_journal(files).append([Persist(3, None, None, (bad, *model.entries(14, 2)), 12)])
    files.after_process_crash()
    found = survey(files, PATH)
    assert found.last_seq == 12
    assert "the entry of sequence 13 was corrupt before it was written" in found.damage[0]
    assert recovered(files).last_seq == 14


def test_recovery_works_without_identity_or_journal() -> None:
    files = made(snapshots=(5,))
    files.remove(f"{PATH}/identity")
    found = survey(files, PATH)
    assert (found.last_seq, found.disk_id, found.member_id) == (12, "", "a")
    assert "identity is missing" in found.damage[0]
    assert recovered(files).last_seq == 14
    files = made(snapshots=(5,))
    files.remove(segment_path(PATH, 1))
    found = survey(files, PATH)
    assert found.last_seq == 5
    assert "holds no journal" in found.damage[0]
    assert recovered(files).last_seq == 7


def test_recovery_reports_that_member_was_under_repair() -> None:
    files = made()
    open_journal(files).append([Persist(3, recovering=True)])
    files.after_process_crash()
    assert survey(files, PATH).recovering
    assert not inspect(PATH, files).damage
    recovered(files)
    assert not inspect(NEW, files).recovering


def test_recovery_of_running_member_is_refused() -> None:
    files = made(running=True)
    for call in (survey, lambda files, path: recovered(files)):
        with pytest.raises(DirectoryInUseError, match="stop the member first"):
            call(files, PATH)
    assert not files.is_directory(NEW)


def test_recovery_fails_without_usable_data() -> None:
    files = Disk()
    files.make_directory("/var")
    open_directory(files, PATH, "shop", "a", DISK).close()
    with pytest.raises(DamagedError, match="nothing can be recovered: it has never belonged"):
        survey(files, PATH)
    with pytest.raises(StorageError, match="cannot be read"):
        survey(files, "/nowhere")
    files = made()
    files.flip(segment_path(PATH, 1), 10, 1)
    with pytest.raises(DamagedError, match=r"nothing can be recovered: .*the header"):
        survey(files, PATH)


# -- inspecting directories


def test_inspecting_a_directory_lists_its_snapshots() -> None:
    files = made(snapshots=(3, 5))
    report = inspect(PATH, files)
    assert report.verdict == WHOLE
    assert [(held.seq, held.instance, held.damage) for held in report.snapshots] == [
        (5, 1, ""),
        (3, 1, ""),
    ]
    assert report.snapshots[0].size_bytes == files.size(snapshot_path(PATH, 5))
    files.flip(snapshot_path(PATH, 5), 300, 1)
    report = inspect(PATH, files)
    assert report.verdict == DAMAGED
    assert report.damage == [report.snapshots[0].damage]
    assert f"{snapshot_path(PATH, 5)}: at offset" in report.damage[0]
    assert (report.snapshots[0].seq, report.snapshots[1].damage) == (5, "")


def test_compacted_log_without_covering_snapshot_is_corrupt() -> None:
    files = made()
    snapshot(files, 20, 2)
    base = Position(ballot(2), 20)
    open_journal(files).append([Persist(3, None, None, model.entries(21, 3, 2), 22, base=base)])
    assert inspect(PATH, files).verdict == WHOLE
    files.remove(snapshot_path(PATH, 20))
    report = inspect(PATH, files)
    assert report.verdict == DAMAGED
    assert "starts after sequence 20, and no valid snapshot" in report.damage[0]


def test_inspect_reports_unreadable_snapshot_and_skips_deleted_one() -> None:
    files = made(snapshots=(5,))
    path = snapshot_path(PATH, 5)
    for error, count in (
        (PermissionError(errno.EACCES, "permission denied", path), 1),
        (FileNotFoundError(errno.ENOENT, "removed meanwhile", path), 0),
    ):

        class Refusing(Disk):
            refusal = error

            def size(self, path: str) -> int:
                if path.endswith(".snap"):
                    raise self.refusal
                return super().size(path)

        report = inspect(PATH, Refusing(files.snapshot_image()))
        assert len(report.damage) == len(report.snapshots) == count
        assert all("permission denied" in damage for damage in report.damage)


def test_inspect_command_lists_snapshots(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = made(snapshots=(3, 5))
    for path in files.paths():
        (tmp_path / path.rpartition("/")[2]).write_bytes(files.content(path).cached)
    assert main(["inspect", str(tmp_path)]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert "snapshot up to 5, ballot 1 of a, " in shown
    file = tmp_path / "snapshot-00000000000000000005.snap"
    file.write_bytes(file.read_bytes()[:-1])
    assert main(["inspect", str(tmp_path)]) == 1
    assert "damaged" in capsys.readouterr().out


def test_recovered_ballot_exceeds_that_of_a_snapshot_above_the_promise() -> None:
    files = made()
    snapshot(files, 20, 77)
    recovered(files)
    assert inspect(NEW, files).promised_instance == 78
