"""In-memory metadata of the on-disk log: entry locations, log bounds and ballots.

``Index`` holds one *point* per roughly 64 KiB of journal: an entry's sequence, segment and offset.
A reader scans records forward from a point, at most to the next point. Truncation drops the later
points and forces a new point for the next entry; a new segment forces one too. The live entries
between two points are therefore in one file and in order, and a scan ends before it reaches a
truncated entry.

Compaction drops the points of removed segments. A concurrent read of such a segment returns no
further entries.

The log holds ``base.seq + 1`` to ``last_seq`` (``Extent``). Entries up to the base were compacted
or replaced by a snapshot. Only the base's ballot is kept, for log matching. Ballots are stored as
runs, so memory grows with the number of masters, not entries.

``CompactionPoints`` tracks where a compacted journal may start: at a segment whose START record
names a preceding entry that is still part of the log.
"""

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
"""The usual minimum distance between index points. Each takes about 16 bytes of memory."""


class Index:
    """A sparse map from sequences to segments and offsets. Not thread-safe."""

    __slots__ = ("_needs_point", "_numbers", "_offsets", "_seqs", "first_seq", "last_seq")

    def __init__(self) -> None:
        self._seqs = array("Q")
        self._numbers = array("L")
        self._offsets = array("Q")
        self._needs_point = True
        self.first_seq = 1
        self.last_seq = 0

    def __len__(self) -> int:
        return len(self._seqs)

    def add(self, seq: int, number: int, offset: int) -> None:
        """Record that the next log entry is stored at ``offset`` in segment ``number``."""
        self.last_seq = seq
        if (
            self._needs_point
            or number != self._numbers[-1]
            or offset - self._offsets[-1] >= SPACING_BYTES
        ):
            self._seqs.append(seq)
            self._numbers.append(number)
            self._offsets.append(offset)
            self._needs_point = False

    def truncate(self, seq: int) -> None:
        """Drop the entries from ``seq`` on."""
        if seq > self.last_seq:
            return
        slot = bisect_left(self._seqs, seq)
        del self._seqs[slot:], self._numbers[slot:], self._offsets[slot:]
        self.last_seq = seq - 1
        self._needs_point = True

    def reset(self, seq: int) -> None:
        """Empty the index; the log now starts after ``seq``."""
        for points in (self._seqs, self._numbers, self._offsets):
            del points[:]
        self._needs_point = True
        self.first_seq = seq + 1
        self.last_seq = seq

    def compact(self, seq: int) -> None:
        """Drop the entries up to ``seq``, which must be the last entry before a segment starts."""
        slot = bisect_right(self._seqs, seq)
        for points in (self._seqs, self._numbers, self._offsets):
            del points[:slot]
        self._needs_point = self._needs_point or not self._seqs
        self.first_seq = seq + 1

    def find(self, seq: int) -> tuple[int, int, int, int, int]:
        """Locate the last index point at or before ``seq``.

        Return the point's sequence, segment and offset, the last sequence that a scan from it
        reaches, and the length of that scan in bytes (0 if unknown).
        """
        slot = bisect_right(self._seqs, seq) - 1
        point = self._seqs[slot]
        number = self._numbers[slot]
        offset = self._offsets[slot]
        following = slot + 1
        if following == len(self._seqs):
            return point, number, offset, self.last_seq, 0
        size = self._offsets[following] - offset if self._numbers[following] == number else 0
        return point, number, offset, self._seqs[following] - 1, size


class EntryReader:
    """A reader of log entries by sequence. Safe to use while another thread appends.

    Arguments:
        lock: Guards ``index``.
        index: The index of durable entries, shared with the appending thread.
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
                return entries  # the span holds only this entry, which exceeds the limit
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
                        if self._is_compacted(seq):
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
                if self._is_compacted(seq):
                    return entries
                raise DamagedError(
                    f"{path}: sequences {seq} to {limit} cannot be read: {error}"
                ) from error

    def _is_compacted(self, seq: int) -> bool:
        """Return whether an entry was compacted away since it was looked up."""
        with self._lock:
            return seq < self._index.first_seq


_run_start = itemgetter(0)


class Extent:
    """The bounds of a log and the ballots of its entries."""

    __slots__ = ("base", "last_seq", "runs")

    def __init__(self, base: Position = NOWHERE) -> None:
        self.base = base
        self.last_seq = base.seq
        self.runs: list[tuple[int, Ballot]] = []
        """The first sequence and the ballot of each run of entries with the same ballot."""

    def copy(self) -> Extent:
        """Return an independent copy."""
        found = Extent(self.base)
        found.last_seq = self.last_seq
        found.runs = [*self.runs]
        return found

    def add(self, seq: int, ballot: Ballot) -> None:
        """Extend the log by one entry."""
        self.last_seq = seq
        runs = self.runs
        if not runs or runs[-1][1] != ballot:
            runs.append((seq, ballot))

    def truncate(self, seq: int) -> None:
        """Drop the entries from ``seq`` on. ``seq`` must be after the base."""
        runs = self.runs
        while runs and runs[-1][0] >= seq:
            runs.pop()
        self.last_seq = min(self.last_seq, seq - 1)

    def reset(self, base: Position) -> None:
        """Empty the log; it now starts after ``base``."""
        self.base = base
        self.last_seq = base.seq
        self.runs.clear()

    def compact(self, base: Position) -> None:
        """Drop the entries up to and including ``base``, which must be in the log."""
        slot = bisect_right(self.runs, base.seq, key=_run_start)
        if self.last_seq > base.seq and (
            slot == len(self.runs) or self.runs[slot][0] > base.seq + 1
        ):
            slot -= 1
            self.runs[slot] = (base.seq + 1, self.runs[slot][1])
        del self.runs[:slot]
        self.base = base

    def ballot_at(self, seq: int) -> Ballot | None:
        """Return the ballot of a log entry or of the base, or None if ``seq`` is out of range."""
        if seq == self.base.seq:
            return self.base.ballot
        if not self.base.seq < seq <= self.last_seq:
            return None
        return self.runs[bisect_right(self.runs, seq, key=_run_start) - 1][1]

    @property
    def last(self) -> Position:
        """The position of the last entry, or the base if the log is empty."""
        ballot = self.runs[-1][1] if self.runs else self.base.ballot
        return Position(ballot, self.last_seq)


class CompactionPoints:
    """The segments that can become the journal's first segment through compaction."""

    __slots__ = ("_reset_segment", "_starts")

    def __init__(self) -> None:
        self._starts: dict[int, Position] = {}
        self._reset_segment = 0

    def add(self, number: int, last: Position) -> None:
        """Record that segment ``number`` starts after the entry ``last``."""
        self._starts[number] = last

    def truncate(self, seq: int) -> None:
        """Drop the points whose preceding entry is removed by truncating the log from ``seq``."""
        for number in [n for n, last in self._starts.items() if last.seq >= seq]:
            del self._starts[number]

    def reset(self, number: int) -> None:
        """Record a log reset in segment ``number``, which makes all earlier segments obsolete."""
        self._starts.clear()
        self._reset_segment = number

    def find(self, seq: int) -> tuple[int, Position | None]:
        """Find the latest segment at which the journal can start and keep all entries after
        ``seq``.

        Return its number (0 if there is none) and the entry before it. The entry is None if the log
        was reset in that segment.
        """
        found: tuple[int, Position | None] = (self._reset_segment, None)
        for number, last in self._starts.items():
            if last.seq <= seq and number > found[0]:
                found = (number, last)
        return found

    def compact(self, number: int) -> None:
        """Record that the segments before ``number`` were removed."""
        for earlier in [n for n in self._starts if n <= number]:
            del self._starts[earlier]
        if self._reset_segment <= number:
            self._reset_segment = 0
