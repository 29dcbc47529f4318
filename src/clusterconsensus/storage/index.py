"""What is known of the log while its entries stay on the disk: where they stand, where the log
begins and ends, and which ballots created it.

The ``Index`` holds one *point* for about every 64 KiB of journal: the sequence of an entry, and the
segment and offset of its record. From a point the reader walks forward, record by record, up to
the next point. Truncating the log forgets the points behind that place and forces a new one for the
entry that comes next, and so does a new segment; therefore the surviving entries between two
points always stand between them in one file, in order, and the walk ends before it could meet an
entry that was truncated.

When segments are removed at the log's beginning, their points are forgotten with them. A read that
has already found its way to one of them finds nothing then, and says so.

The log holds ``base.seq + 1`` to ``last_seq`` (``Extent``). What is at or before the base is gone:
compacted, or reset for a snapshot (S4, S6); of it only the base's own ballot is known, for the
entry behind it must fit to it. Ballots come in runs, so a log of any length is described by as many
numbers as there were masters.

``CompactionPoints`` tells where the log may be made to begin later: at the START of a segment, as
long as the entry that this START calls the last one is still a part of the log.
"""

from __future__ import annotations

import threading
from array import array
from bisect import bisect_left, bisect_right
from operator import itemgetter

from clusterconsensus.consensus.types import NOWHERE, ZERO, Ballot, Entry, Position
from clusterconsensus.errors import DamagedError
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.records import RecordKind, file_seed
from clusterconsensus.storage.segments import AHEAD_BYTES, RecordReader, segment_path

SPACING_BYTES = 64 * 1024
"""How far apart points are at least; 16 bytes of memory each."""


class Index:
    """A sparse map from sequences to places. Not safe for several threads by itself."""

    __slots__ = ("_forced", "_numbers", "_offsets", "_seqs", "first_seq", "last_seq")

    def __init__(self) -> None:
        self._seqs = array("Q")
        self._numbers = array("L")
        self._offsets = array("Q")
        self._forced = True
        self.first_seq = 1
        self.last_seq = 0

    def __len__(self) -> int:
        return len(self._seqs)

    def add(self, seq: int, number: int, offset: int) -> None:
        """An entry stands at an offset of a segment; it is the next one of the log."""
        self.last_seq = seq
        if (
            self._forced
            or number != self._numbers[-1]
            or offset - self._offsets[-1] >= SPACING_BYTES
        ):
            self._seqs.append(seq)
            self._numbers.append(number)
            self._offsets.append(offset)
            self._forced = False

    def truncate(self, seq: int) -> None:
        """Entries from ``seq`` on are truncated."""
        if seq > self.last_seq:
            return
        place = bisect_left(self._seqs, seq)
        del self._seqs[place:], self._numbers[place:], self._offsets[place:]
        self.last_seq = seq - 1
        self._forced = True

    def reset(self, seq: int) -> None:
        """The log is empty, and begins behind ``seq``."""
        for points in (self._seqs, self._numbers, self._offsets):
            del points[:]
        self._forced = True
        self.first_seq = seq + 1
        self.last_seq = seq

    def compact(self, seq: int) -> None:
        """Everything up to ``seq``, behind which a segment begins, is gone."""
        place = bisect_right(self._seqs, seq)
        for points in (self._seqs, self._numbers, self._offsets):
            del points[:place]
        self._forced = self._forced or not self._seqs
        self.first_seq = seq + 1

    def find(self, seq: int) -> tuple[int, int, int, int, int]:
        """For an entry of the log: the last point at or before it, as sequence, segment and
        offset; the last sequence that is found by walking from there; and how many bytes that is,
        0 where it is not known."""
        place = bisect_right(self._seqs, seq) - 1
        point, number, offset = self._seqs[place], self._numbers[place], self._offsets[place]
        behind = place + 1
        if behind == len(self._seqs):
            return point, number, offset, self.last_seq, 0
        size = self._offsets[behind] - offset if self._numbers[behind] == number else 0
        return point, number, offset, self._seqs[behind] - 1, size


class EntryReader:
    """Reads entries by their sequences, from any thread, while the index grows in another.

    Arguments:
        lock: Guards ``index``.
        index: Shared with whoever appends; knows only what is durable.
    """

    def __init__(
        self, files: Files, directory: str, disk_id: str, index: Index, lock: threading.Lock
    ) -> None:
        self._files = files
        self._directory = directory
        self._disk_id = disk_id
        self._index = index
        self._lock = lock

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """See ``Journal.read``."""
        entries: list[Entry] = []
        size = 0
        seq = first
        while True:
            with self._lock:
                index = self._index
                last = min(last, index.last_seq)
                if seq > last or seq < index.first_seq:
                    return entries
                point, number, offset, limit, span = index.find(seq)
            if entries and seq == limit and span > max_bytes - size:
                return entries  # it is alone there, and too large
            path = segment_path(self._directory, number)
            ahead = min(max(max_bytes - size, 4096) + SPACING_BYTES, span or AHEAD_BYTES)
            try:
                end = self._files.size(path)
                reader = RecordReader(
                    self._files, path, file_seed(self._disk_id, number), end, ahead
                )
                while point <= limit and seq <= last:
                    record = reader.record(offset)
                    if record is None or (record.kind == RecordKind.ENTRY and record.seq != point):
                        if self._is_gone(seq):
                            return entries
                        raise DamagedError(
                            f"{path}: no valid record for sequence {point} at offset {offset}; "
                            f"sequences {point} to {limit} cannot be read"
                        )
                    offset = record.end
                    if record.kind != RecordKind.ENTRY:
                        continue
                    point += 1
                    if record.seq < seq:
                        continue
                    if entries and size + len(record.payload) > max_bytes:
                        return entries
                    entries.append(record.entry(entries[-1].ballot if entries else ZERO))
                    size += len(record.payload)
                    seq += 1
                    if size >= max_bytes:
                        return entries
            except OSError as error:
                if self._is_gone(seq):
                    return entries
                raise DamagedError(
                    f"{path}: sequences {seq} to {limit} cannot be read: {error}"
                ) from error

    def _is_gone(self, seq: int) -> bool:
        """Whether an entry was compacted away since it was looked up."""
        with self._lock:
            return seq < self._index.first_seq


_first = itemgetter(0)


class Extent:
    """Where a log begins and ends, and its ballots."""

    __slots__ = ("base", "last_seq", "runs")

    def __init__(self, base: Position = NOWHERE) -> None:
        self.base = base
        self.last_seq = base.seq
        self.runs: list[tuple[int, Ballot]] = []
        """First sequence and ballot, wherever the ballot changes behind the base."""

    def copy(self) -> Extent:
        """The same, apart from this."""
        found = Extent(self.base)
        found.last_seq = self.last_seq
        found.runs = [*self.runs]
        return found

    def add(self, seq: int, ballot: Ballot) -> None:
        """The next entry."""
        self.last_seq = seq
        runs = self.runs
        if not runs or runs[-1][1] != ballot:
            runs.append((seq, ballot))

    def truncate(self, seq: int) -> None:
        """Entries from ``seq`` on, which is behind the base, are truncated."""
        runs = self.runs
        while runs and runs[-1][0] >= seq:
            runs.pop()
        self.last_seq = min(self.last_seq, seq - 1)

    def reset(self, base: Position) -> None:
        """The log is empty, and begins behind another base."""
        self.base = base
        self.last_seq = base.seq
        self.runs.clear()

    def compact(self, base: Position) -> None:
        """The log begins behind ``base``, which is one of its entries."""
        place = bisect_right(self.runs, base.seq, key=_first)
        if self.last_seq > base.seq and (
            place == len(self.runs) or self.runs[place][0] > base.seq + 1
        ):
            place -= 1
            self.runs[place] = (base.seq + 1, self.runs[place][1])
        del self.runs[:place]
        self.base = base

    def ballot_at(self, seq: int) -> Ballot | None:
        """The ballot of an entry of the log, or of the base; None of any other."""
        if seq == self.base.seq:
            return self.base.ballot
        if not self.base.seq < seq <= self.last_seq:
            return None
        return self.runs[bisect_right(self.runs, seq, key=_first) - 1][1]

    @property
    def last(self) -> Position:
        """Where the log ends."""
        ballot = self.runs[-1][1] if self.runs else self.base.ballot
        return Position(ballot, self.last_seq)


class CompactionPoints:
    """The segments at which the journal may begin."""

    __slots__ = ("_given_up", "_starts")

    def __init__(self) -> None:
        self._starts: dict[int, Position] = {}
        self._given_up = 0

    def add(self, number: int, last: Position) -> None:
        """A segment begins, behind the entry ``last``, whose ballot its START tells."""
        self._starts[number] = last

    def truncate(self, seq: int) -> None:
        """The log is truncated from ``seq`` on: no START may restate what is truncated."""
        for number in [n for n, last in self._starts.items() if last.seq >= seq]:
            del self._starts[number]

    def reset(self, number: int) -> None:
        """The log is reset in a segment: nothing in earlier ones is a part of it any more."""
        self._starts.clear()
        self._given_up = number

    def find(self, seq: int) -> tuple[int, Position | None]:
        """The last segment at which a journal may begin that must hold everything above ``seq``,
        and the entry before it; None if that is not a part of the log, which begins later. 0 if
        there is no such segment."""
        found: tuple[int, Position | None] = (self._given_up, None)
        for number, last in self._starts.items():
            if last.seq <= seq and number > found[0]:
                found = (number, last)
        return found

    def compact(self, number: int) -> None:
        """Segments before this one are gone."""
        for earlier in [n for n in self._starts if n <= number]:
            del self._starts[earlier]
        if self._given_up <= number:
            self._given_up = 0
