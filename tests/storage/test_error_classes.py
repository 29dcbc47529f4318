"""Each class of ``OSError`` has its own meaning: a shortage, no access, or a failing disk."""

import errno

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.errors import (
    DamagedError,
    DiskFullError,
    OutOfFilesError,
    SnapshotError,
    StorageError,
    StoragePoisonedError,
)
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.snapshot_store import SnapshotStore
from tests.storage import snapshots
from tests.storage.model import entries, make_directory, open_journal, read_all
from tests.storage.snapshots import SESSIONS, STATE, head
from tests.support.faults import DISK_ERRORS, SHORTAGES, os_error

NO_ACCESS = (errno.EACCES, errno.EPERM, errno.ENOENT)


def each_of(numbers):
    return pytest.mark.parametrize("number", numbers, ids=errno.errorcode.get)


def written():
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    journal.append([Persist(1, None, None, entries(1, 2))])
    return files, journal


def shortage_of(number):
    return OutOfFilesError if number in (errno.EMFILE, errno.ENFILE) else DiskFullError


@each_of(DISK_ERRORS)
def test_only_a_failing_disk_makes_the_journal_count_as_corrupt(number):
    """A corrupt journal is given up, which a wrong permission must not cause."""
    files, journal = written()
    journal.close(2)
    files.fail_next("read", os_error(number))
    with pytest.raises(StorageError) as raised:
        open_journal(files)
    assert type(raised.value) is (StorageError if number in NO_ACCESS else DamagedError)
    assert len(read_all(open_journal(files))) == 2


@each_of(DISK_ERRORS)
def test_only_a_failing_disk_makes_a_snapshot_count_as_corrupt(number):
    files = snapshots.disk()
    taken = snapshots.opened(files).write(head(3), SESSIONS, STATE)
    files.fail_next("read", os_error(number))
    store = SnapshotStore(files, snapshots.PATH)
    if number in NO_ACCESS:
        with pytest.raises(StorageError):
            store.open()
        assert snapshots.opened(files).ids == (taken,)
    else:
        assert (store.open(), len(store.damaged)) == ([], 1)


@each_of(DISK_ERRORS)
def test_failed_sync_poisons_the_journal_even_if_its_error_seems_temporary(number):
    files, journal = written()
    files.fail_next("datasync", os_error(number))
    for _ in range(2):
        with pytest.raises(StoragePoisonedError):
            journal.append([Persist(2, None, None, entries(3, 2))])


@each_of(DISK_ERRORS + SHORTAGES)
def test_only_a_shortage_lets_the_journal_retry_a_new_segment(number):
    files, journal = written()
    large = [Persist(2, None, None, entries(3, 1, 1, 9000))]
    files.fail_next("create", os_error(number))
    with pytest.raises(StorageError) as raised:
        journal.append(large)
    if number in SHORTAGES:
        assert type(raised.value) is shortage_of(number)
        journal.append(large)
        assert len(read_all(journal)) == 3
    else:
        assert type(raised.value) is StoragePoisonedError


@each_of(DISK_ERRORS + SHORTAGES)
@pytest.mark.parametrize("operation", ["create", "pwrite", "rename"])
def test_failed_snapshot_names_its_cause_and_leaves_no_file(number, operation):
    files = snapshots.disk()
    store = snapshots.opened(files)
    before = set(files.names)
    files.fail_next(operation, os_error(number))
    with pytest.raises((SnapshotError, DiskFullError)) as raised:
        store.write(head(3), SESSIONS, STATE)
    assert type(raised.value) is (shortage_of(number) if number in SHORTAGES else SnapshotError)
    assert set(files.names) == before
    assert store.write(head(3), SESSIONS, STATE).seq == 3
