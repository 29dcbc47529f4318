"""Storage keeps the highest value that it has seen, and its first failure."""

import errno

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.errors import BrokenInvariantError, DiskFullError, StoragePoisonedError
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.identity import open_directory
from tests.storage.model import DISK, PATH, ballot, entries, make_directory, open_journal
from tests.support.faults import os_error


def opened():
    files = Disk()
    make_directory(files)
    return files, open_journal(files)


def test_write_with_a_lower_commit_does_not_lower_the_recorded_one():
    files, journal = opened()
    journal.append([Persist(1, ballot(1), None, entries(1, 5), 4)])
    journal.append([Persist(2, ballot(2), None, (), 2)])
    journal.close(1)
    assert open_journal(files).recovered.commit_hint == 4


def test_identity_is_not_written_again_after_a_failure():
    files, _ = opened()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    files.fail_next("datasync", os_error(errno.EIO))
    for seconds in (1.0, 2.0):
        with pytest.raises(StoragePoisonedError):
            directory.note_lease(seconds)
    directory.close()


def test_append_that_lacked_space_must_come_first_again():
    files, journal = opened()
    first, other = (Persist(1, ballot(each), None, entries(1, 1)) for each in (1, 2))
    files.fail_next("pwrite", os_error(errno.ENOSPC))
    with pytest.raises(DiskFullError):
        journal.append([first])
    with pytest.raises(BrokenInvariantError, match="repeated first"):
        journal.append([other])
    journal.append([first])
