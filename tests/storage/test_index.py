"""The sparse journal index, and scanning records to find an entry by sequence."""

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.types import NOWHERE, Position
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.index import SPACING_BYTES, CompactionPoints, Extent, Index
from clusterconsensus.storage.records import HEADER_BYTES, Record, file_seed
from clusterconsensus.storage.segments import RecordReader, segment_path
from tests.storage.model import DISK, PATH, ballot, entries, make_directory, open_journal

FIRST = segment_path(PATH, 1)
SEED = file_seed(DISK, 1)


def points(index: Index) -> list[tuple[int, int, int, int]]:
    return sorted({index.find(seq)[:4] for seq in range(1, index.last_seq + 1)})


def test_index_points_are_sparse_and_cover_every_segment() -> None:
    index = Index()
    index.add(1, 1, 4096)
    index.add(2, 1, 4096 + SPACING_BYTES - 1)
    index.add(3, 1, 4096 + SPACING_BYTES)
    index.add(4, 2, 4096)
    index.add(5, 2, 5000)
    assert points(index) == [
        (1, 1, 4096, 2),
        (3, 1, 4096 + SPACING_BYTES, 3),
        (4, 2, 4096, 5),
    ]


def test_first_entry_after_truncation_gets_index_point() -> None:
    index = Index()
    for seq in range(1, 6):
        index.add(seq, 1, 4096 + 100 * seq)
    index.truncate(3)
    assert index.last_seq == 2
    index.add(3, 1, 4700)
    index.add(4, 1, 4800)
    assert points(index) == [(1, 1, 4196, 2), (3, 1, 4700, 4)]
    index.truncate(1)
    assert (len(index), index.last_seq) == (0, 0)


def test_truncation_beyond_end_leaves_index_unchanged() -> None:
    index = Index()
    index.add(1, 1, 4096)
    index.truncate(2)
    index.add(2, 1, 4200)
    assert points(index) == [(1, 1, 4096, 2)]


def walk(files: Disk, end: int, ahead_bytes: int) -> list[tuple[int, int, bytes]]:
    """Kind, sequence and payload of each record of the first segment."""
    reader = RecordReader(files, FIRST, SEED, end, ahead_bytes)
    found: list[Record] = []
    offset = HEADER_BYTES
    while (record := reader.record(offset)) is not None:
        found.append(record)
        offset = record.end
    return [(record.kind, record.seq, bytes(record.payload)) for record in found]


def test_read_ahead_size_does_not_affect_scanned_records() -> None:
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    journal.append([Persist(1, ballot(1), None, entries(1, 5, 1, 30))])
    journal.append([Persist(2, None, 4, entries(4, 3, 2, 300))])
    size = files.size(FIRST)
    expected = walk(files, size, size)
    assert [seq for _, seq, _ in expected] == [0, 0, 1, 2, 3, 4, 5, 5, 4, 4, 5, 6, 6]
    for ahead_bytes in range(1, 400, 7):
        assert walk(files, size, ahead_bytes) == expected
    # Records beyond the given end are not seen, nor is one that the end cuts.
    assert walk(files, HEADER_BYTES, 100) == []
    used = len(files.read(FIRST).rstrip(b"\0"))
    assert walk(files, used - 1, 100) == expected[:-1]


@pytest.mark.parametrize("left", [0, 1, 50, 90])
def test_scan_stops_at_unexpected_end_of_file(left: int) -> None:
    files = Disk()
    make_directory(files)
    journal = open_journal(files)
    journal.append([Persist(1, None, None, entries(1, 1, 1, 500))])
    size = files.size(FIRST)
    second = walk(files, size, size)[1]
    assert second[1] == 1
    del files.content(FIRST).cached[HEADER_BYTES + 150 + left :]
    found = walk(files, size, 4096)
    assert second not in found
    assert len(found) <= 1


def test_compaction_and_reset_remove_index_points() -> None:
    index = Index()
    for seq, number in ((1, 1), (2, 1), (3, 2), (4, 2), (5, 3)):
        index.add(seq, number, 4096 + 100 * seq)
    index.compact(2)
    assert (index.first_seq, index.last_seq, len(index)) == (3, 5, 2)
    assert index.find(4) == (3, 2, 4396, 4, 0)
    index.reset(9)
    assert (index.first_seq, index.last_seq, len(index)) == (10, 9, 0)
    index.add(10, 3, 5000)
    index.compact(10)
    assert len(index) == 0
    index.add(11, 3, 5100)
    assert index.find(11) == (11, 3, 5100, 11, 0)
    index.add(12, 3, 5100 + SPACING_BYTES)
    assert index.find(11) == (11, 3, 5100, 11, SPACING_BYTES)


def test_log_tracks_ballots_of_entries_and_base() -> None:
    log = Extent()
    for seq, instance in ((1, 1), (2, 1), (3, 2), (4, 2), (5, 3)):
        log.add(seq, ballot(instance))
    other = log.copy()
    log.compact(Position(ballot(2), 3))
    assert log.runs == [(4, ballot(2)), (5, ballot(3))]
    assert [log.ballot_at(seq) for seq in range(2, 7)] == [
        None,
        ballot(2),
        ballot(2),
        ballot(3),
        None,
    ]
    log.truncate(4)
    assert log.last == Position(ballot(2), 3)
    log.reset(Position(ballot(4), 9))
    assert (log.last, log.runs, log.ballot_at(3)) == (Position(ballot(4), 9), [], None)
    assert (other.base, other.last_seq, len(other.runs)) == (NOWHERE, 5, 3)
    other.compact(Position(ballot(3), 5))
    assert (other.runs, other.last) == ([], Position(ballot(3), 5))


def test_compaction_point_is_last_segment_with_valid_start_position() -> None:
    points = CompactionPoints()
    assert points.find(100) == (0, None)
    for number, seq in ((1, 0), (2, 10), (3, 20), (4, 30)):
        points.add(number, Position(ballot(1), seq))
    assert points.find(29) == (3, Position(ballot(1), 20))
    points.truncate(20)  # what the third and the fourth restate is no part of the log any more
    assert points.find(40) == (2, Position(ballot(1), 10))
    points.reset(4)
    assert points.find(0) == (4, None)
    points.add(5, Position(ballot(2), 60))
    assert points.find(59) == (4, None)
    assert points.find(60) == (5, Position(ballot(2), 60))
    points.compact(5)
    assert points.find(100) == (0, None)
