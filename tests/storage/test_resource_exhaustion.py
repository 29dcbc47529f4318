"""Running out of file descriptors, or of space in the middle of a write, as on copy-on-write file
systems (btrfs, ZFS).

Acknowledged data survives, the journal stays usable, and the write is repeated when there is space.
"""

import errno
from random import Random

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.types import Entry
from clusterconsensus.errors import BrokenInvariantError, DiskFullError, OutOfFilesError
from clusterconsensus.simulation.world.disk import Disk, DiskFile
from clusterconsensus.storage.files import WritableFile
from clusterconsensus.storage.identity import open_directory, read_identity
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.segments import segment_numbers
from clusterconsensus.verification.journals.model import DIRECTORY, DISK_ID, SEGMENT_BYTES
from tests.storage.model import (
    DISK,
    PATH,
    ballot,
    entries,
    failing,
    make_directory,
    open_journal,
    read_all,
)


class Crowded(Disk):
    """A disk with less space than it reports: any operation may fail, and writes may be partial."""

    chance: Random | None = None

    def fails(self) -> bool:
        return self.chance is not None and self.chance.random() < 0.3

    def open(self, path: str) -> WritableFile:
        if self.fails():
            raise OSError(errno.EMFILE, "too many open files", path)
        return CrowdedFile(self, path, self.content(path))


class CrowdedFile(DiskFile):
    def __init__(self, disk: Crowded, *rest: object) -> None:
        super().__init__(disk, *rest)  # type: ignore[arg-type]  # passed on as they come
        self.disk = disk

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        if not self.disk.fails():
            return super().pwrite(data, offset)
        assert self.disk.chance is not None
        super().pwrite(bytes(data)[: self.disk.chance.randrange(len(data) + 1)], offset)
        raise OSError(errno.ENOSPC, "no space left on device")

    def datasync(self) -> None:
        if self.disk.fails():
            self.disk.fail_next("datasync", OSError(errno.EDQUOT, "quota exceeded"))
        super().datasync()


@pytest.mark.sample(11, "seed")
@pytest.mark.parametrize("seed", range(100))
def test_acknowledged_entries_survive_random_disk_full_errors(seed: int) -> None:
    chance = Random(seed)
    files = Crowded()
    make_directory(files)
    journal = open_journal(files)
    waiting: list[Persist] = []
    expected: list[Entry] = []
    last_seq = acknowledged = refusals = 0
    files.chance = chance
    for ticket in range(40):
        count = chance.choice([0, 1, 1, 2, 5])
        size = chance.choice([10, 100, 3000])
        new = entries(last_seq + 1, count, 1, size)
        waiting.append(Persist(ticket, ballot(1), None, new))
        expected += new
        last_seq += count
        if chance.random() < 0.4:
            continue
        try:
            journal.append(waiting)
        except DiskFullError:
            refusals += 1
        else:
            waiting.clear()
            acknowledged = last_seq
    assert refusals > 3
    files.chance = None
    if chance.random() < 0.5:
        journal.close(0)
    if chance.random() < 0.5:
        files.after_process_crash()
    else:
        files.after_power_failure(chance)
    again = open_journal(files)
    found = read_all(again)
    assert len(found) >= acknowledged
    assert found == expected[: len(found)]
    again.append([Persist(99, ballot(2), None, entries(len(found) + 1, 3, 2))])
    again.close(0)
    assert len(read_all(open_journal(files))) == len(found) + 3


def test_write_interrupted_by_full_disk_must_be_retried_first() -> None:
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    unit = Persist(1, None, None, entries(1, 2))
    files.before = failing("pwrite", OSError(errno.ENOSPC, "full"))
    with pytest.raises(DiskFullError, match="full"):
        journal.append([unit])
    files.before = None
    with pytest.raises(BrokenInvariantError, match="repeated first"):
        journal.append([Persist(2, ballot(1))])
    journal.append([unit, Persist(2, ballot(1))])
    journal.append([Persist(3, ballot(2))])


def test_descriptor_exhaustion_does_not_poison_journal() -> None:
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    journal.append([Persist(1, None, None, entries(1, 2))])
    files.before = failing("create", OSError(errno.EMFILE, "too many open files"))
    with pytest.raises(OutOfFilesError, match="too many open files"):
        journal.append([Persist(2, None, None, entries(3, 1, 1, 9000))])
    files.before = None
    journal.append([Persist(2, None, None, entries(3, 1, 1, 9000))])
    assert len(read_all(journal)) == 3


def test_failed_segment_removal_is_retried_at_next_compaction() -> None:
    """Removing a file needs space on a copy-on-write file system."""
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    for seq in range(1, 61):
        journal.append([Persist(seq, None, None, entries(seq, 1, 1, 200), seq - 1)])
    for operation in ("remove", "sync_directory"):
        files.before = failing(operation, OSError(errno.ENOSPC, "full"))
        base = journal.compact(40)
        assert 30 < base <= 40
    files.before = None
    assert segment_numbers(files.list_directory(PATH))[0] < 3
    assert journal.compact(40) == base
    left = segment_numbers(files.list_directory(PATH))
    assert len(left) == journal.statistics()["segments"]
    assert [found.seq for found in read_all(open_journal(files))] == [*range(base + 1, 61)]


@pytest.mark.parametrize("operation", ["create", "pwrite", "datasync", "rename", "sync_directory"])
def test_identity_write_can_be_retried_after_full_disk(operation: str) -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    open_journal(files)
    files.before = failing(operation, OSError(errno.ENOSPC, "full"))
    with pytest.raises(DiskFullError):
        directory.join("c1")
    files.before = None
    directory.join("c1")
    directory.close()
    found = read_identity(files, PATH)
    assert found is not None
    assert found.cluster_id == "c1"


def test_compaction_works_while_append_waits_for_space() -> None:
    disk = Disk()
    open_directory(disk, DIRECTORY, "shop", "a", DISK_ID)
    journal = Journal.open(disk, DIRECTORY, disk_id=DISK_ID, segment_bytes=SEGMENT_BYTES)
    for seq in range(1, 9):
        promised = ballot(1) if seq == 1 else None
        unit = entries(seq, 1, size_bytes=SEGMENT_BYTES // 2 if seq < 7 else 10)
        journal.append([Persist(seq, promised, None, unit, seq - 1)])
    disk.fail_next("pwrite", OSError(errno.ENOSPC, "no space"))
    waiting = Persist(9, None, None, entries(9, 1), 8)
    with pytest.raises(DiskFullError):
        journal.append([waiting])
    assert journal.compact(6) == 6
    journal.append([waiting])
    assert journal.base.seq == 6
    assert [entry.seq for entry in read_all(journal)] == [7, 8, 9]
