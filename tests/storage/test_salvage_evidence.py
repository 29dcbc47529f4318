"""What the valid records of a corrupt journal prove about its promise and its log (W4, W6)."""

import errno

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.types import NOWHERE, Position
from clusterconsensus.errors import DamagedError, StoragePoisonedError
from clusterconsensus.simulation.world.content import Image
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage import salvage
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.records import HEADER_BYTES, RecordKind, file_seed
from clusterconsensus.storage.segments import segment_path
from tests.storage.model import (
    DISK,
    PATH,
    SMALL_BYTES,
    ballot,
    configuration,
    entries,
    failing,
    make_directory,
    open_journal,
)
from tests.support.faults import os_error

LARGE_BYTES = 2000
"""A segment has room for only one entry of this size."""


class Written:
    """A journal whose records can be corrupted one by one."""

    def __init__(self):
        self.files = Disk()
        make_directory(self.files)
        self.journal = open_journal(self.files)

    def add(self, added=(), promise=None, **fields):
        self.journal.append([Persist(1, promise and ballot(promise), entries=added, **fields)])
        return self

    def corrupt(self, segment, kind, *indexes):
        """Corrupt a segment's records of a kind: those with these indexes, or else all."""
        path = segment_path(PATH, segment)
        records = salvage.valid_records(self.files.read(path), file_seed(DISK, segment))
        offsets = [at for at, record in records if record and record.kind == kind]
        assert offsets
        for at in [offsets[index] for index in indexes] or offsets:
            self.files.flip(path, at + 20, 1)

    def tear_first_write(self, segment):
        self.corrupt(segment, RecordKind.START)
        self.corrupt(segment, RecordKind.TRAILER)

    def salvage(self, base=NOWHERE, paranoid=False):
        """Replace the journal, and return its promise."""
        self.journal = Journal.salvage(
            self.files, PATH, disk_id=DISK, segment_bytes=SMALL_BYTES, base=base, paranoid=paranoid
        )
        return self.journal.recovered.promised

    def read(self):
        return salvage.read_in_place(self.files, PATH, DISK)

    def remains(self):
        self.salvage()
        return salvage.read_remains(self.files, PATH, DISK)


def segments(count):
    """Return a journal with one write in each segment, which promises the segment's number."""
    written = Written()
    for number in range(1, count + 1):
        written.add(entries(number, 1, number, LARGE_BYTES), number)
    return written


def lost(tail):
    return LostLog(Position(tail[-1].ballot, tail[-1].seq), tail)


# -- the promise


def test_torn_first_write_of_a_segment_keeps_the_promise_of_the_one_before():
    written = segments(3)
    written.tear_first_write(3)
    written.corrupt(3, RecordKind.PROMISE)
    written.corrupt(3, RecordKind.ENTRY)
    with pytest.raises(DamagedError, match="paranoid"):
        written.salvage(paranoid=True)
    assert written.salvage() == ballot(2)


def test_promise_is_unknown_if_the_segment_before_a_torn_write_is_missing():
    written = segments(3)
    written.tear_first_write(3)
    written.files.remove(segment_path(PATH, 2))
    with pytest.raises(DamagedError, match=r"00000002\.log is missing"):
        written.salvage()


def test_promise_is_unknown_if_the_segment_before_a_torn_write_has_a_corrupt_end():
    written = segments(3)
    written.tear_first_write(3)
    written.corrupt(2, RecordKind.TRAILER)
    with pytest.raises(DamagedError, match=r"00000002\.log is corrupt at offset 4096"):
        written.salvage()


def test_promise_is_unknown_if_the_segment_before_a_torn_write_is_truncated():
    written = segments(3)
    written.tear_first_write(3)
    image, path = written.files.snapshot_image(), segment_path(PATH, 2)
    written.files = Disk(Image(image.directories, {**image.files, path: image.files[path][:-1]}))
    with pytest.raises(DamagedError, match=r"00000002\.log is corrupt at offset 8191"):
        written.salvage()


def test_promise_is_unknown_if_a_later_write_follows_the_last_valid_trailer():
    written = Written().add(entries(1, 1), 1).add(promise=2).add(entries(2, 1))
    written.corrupt(1, RecordKind.TRAILER, 1, 2)
    written.corrupt(1, RecordKind.PROMISE, 1)
    with pytest.raises(DamagedError, match="is corrupt at offset"):
        written.salvage()


@pytest.mark.parametrize("paranoid", [False, True])
@pytest.mark.parametrize("count", [0, 1])
def test_promise_is_unknown_if_no_record_repeats_it(count, paranoid):
    written = segments(count)
    if count:
        written.tear_first_write(1)
    with pytest.raises(DamagedError, match="there is no journal"):
        written.salvage(paranoid=paranoid)


@pytest.mark.parametrize("offset", [10, HEADER_BYTES + 20])
def test_paranoid_salvage_succeeds_if_the_last_write_is_intact(offset):
    written = segments(2).add(promise=3)
    written.files.flip(segment_path(PATH, 2), offset, 1)
    assert written.salvage(paranoid=True) == ballot(3)


def test_unreadable_block_counts_as_corrupt_and_not_as_unused():
    written = segments(2)
    path = segment_path(PATH, 2)
    written.files.fail_next("read", os_error(errno.EIO))
    content = salvage.read_damaged(written.files, path)
    assert content == b"\xff" * HEADER_BYTES + written.files.read(path, HEADER_BYTES)


def test_failure_to_remove_an_unfinished_segment_poisons_the_storage():
    written = segments(1)
    written.files.create(segment_path(PATH, 2) + ".new").close()
    written.files.before = failing("remove", os_error(errno.EIO))
    with pytest.raises(StoragePoisonedError, match="cannot be salvaged"):
        written.salvage()


# -- the log


def test_truncation_removes_only_the_entries_from_its_sequence_on():
    written = Written().add(entries(1, 5), 2).add(truncate_from=4)
    assert written.read().log == lost(entries(1, 3))


def test_reset_leaves_the_position_of_the_snapshot():
    base = Position(ballot(2), 5)
    assert Written().add(entries(1, 5), 3).add(base=base).read().log == LostLog(base)


def test_promise_is_the_upper_bound_for_the_ballot_of_a_corrupt_last_entry():
    written = Written().add(entries(1, 3), 5)
    written.corrupt(1, RecordKind.ENTRY, -1)
    assert written.read().log == LostLog(Position(ballot(5), 3))


@pytest.mark.parametrize("kinds", [["TRUNCATE", "ENTRY"], ["TRUNCATE", "ENTRY", "TRAILER"]])
def test_entries_before_a_gap_are_not_trusted_because_they_may_have_been_replaced(kinds):
    written = Written().add(entries(1, 2), 2).add(entries(2, 1, 2), truncate_from=2)
    written.add(entries(3, 1, 2))
    for kind in kinds:
        written.corrupt(1, RecordKind[kind], -1 if kind == "TRUNCATE" else -2)
    assert written.read().log == lost(entries(3, 1, 2))


def test_entries_before_a_missing_segment_are_not_trusted():
    written = segments(1).add(entries(1, 1, 2, LARGE_BYTES), 2, truncate_from=1)
    written.add(last := entries(2, 1, 2, LARGE_BYTES))
    written.files.remove(segment_path(PATH, 2))
    assert written.read().log == lost(last)


@pytest.mark.parametrize("has_second_journal", [False, True])
def test_end_below_a_committed_entry_is_uncertain(has_second_journal):
    written = Written().add(entries(1, 3), 5).add(entries(4, 3), commit=5)
    written.corrupt(1, RecordKind.ENTRY, 2, 3)
    if has_second_journal:
        written.salvage()
    assert written.remains().log is None


@pytest.mark.parametrize(
    ("second", "is_higher"), [(entries(1, 2), False), (entries(1, 2, 2), True)]
)
@pytest.mark.parametrize("is_anchor_lost", [False, True])
def test_higher_end_counts_after_a_second_corruption(second, is_higher, is_anchor_lost):
    written = Written().add(entries(1, 5), 2)
    written.salvage()
    written.add(second)
    if is_anchor_lost:
        written.corrupt(2, RecordKind.START)
    assert written.remains().log == lost(second if is_higher else entries(1, 5))


def test_configuration_with_the_highest_sequence_counts_after_a_second_corruption():
    written = Written().add((configuration(1), configuration(2)), 1)
    written.salvage()
    assert written.add((configuration(1),)).remains().configuration == configuration(2)


def test_tail_is_limited_in_bytes_also_after_a_truncation(monkeypatch):
    monkeypatch.setattr(salvage, "TAIL_BYTES", 30)
    written = Written().add(entries(1, 5), 2)
    assert written.read().log == lost(entries(3, 3))
    written.add(entries(5, 1, 2), truncate_from=5)
    assert written.read().log == lost(entries(3, 2) + entries(5, 1, 2))
