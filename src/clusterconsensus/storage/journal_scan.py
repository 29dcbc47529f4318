"""The journal scan at startup, which distinguishes torn writes from corruption (W3).

The scan reads every record once, in order, and keeps only metadata: the promise, the index, the
ballot runs and the configurations. It modifies nothing on disk.

Let X be the first offset without a complete, valid batch. There are three cases:

* Only zeros follow: the log ends at X.
* A crash tore a write. It was never acknowledged, so it is erased. Disks persist the blocks of an
  unsynced write in any order, so valid records of the same write, even its last batch, may follow
  X.
* Durable data is corrupt. Unless the final write was hit, a valid record of a *later* write follows
  X, in this or a later segment. The proof is its ``group`` offset, which is after X: everything
  before that offset was synced when the record was written.

The decision thus rests on evidence in the file, not on the location of X. Sequences cannot serve as
that evidence: a batch within a torn write may truncate the log below the synced sequence, or carry
a commit index above it.

Corruption of only the final write cannot be distinguished from a torn write and is treated as one;
otherwise every crash would need an operator. ``paranoid`` treats both as corruption.

The log starts at the last ANCHOR if there is one; otherwise at the beginning of segment 1 or, after
compaction, at the position in the first segment's START. An interrupted compaction may leave a
first segment whose START names an entry that was later truncated. The log then starts at the next
START whose entry is part of it, or after the next BASE. Compaction ensures that one exists before
it removes anything.
"""

import msgspec

from clusterconsensus.consensus.types import ZERO, Ballot, Entry, EntryKind, Position
from clusterconsensus.errors import DamagedError, StorageError
from clusterconsensus.storage.files import ZEROS, Files
from clusterconsensus.storage.index import CompactionPoints, Extent, Index
from clusterconsensus.storage.records import (
    CLOSED,
    HEADER_BYTES,
    MAGIC,
    Record,
    RecordKind,
    Start,
    Trailer,
    file_seed,
    link,
)
from clusterconsensus.storage.segments import (
    RecordReader,
    Segment,
    last_anchor,
    open_segment,
    segment_numbers,
    segment_path,
    set_aside_segments,
    unfinished_segments,
)

_NO_FIRST_BATCH = "earlier segments were removed, so this one must start with a valid batch"


class TornWrite(msgspec.Struct, frozen=True):
    """The byte range in a segment of an unacknowledged write that a crash left incomplete."""

    path: str
    offset: int
    end: int

    def __str__(self) -> str:
        return f"{self.path}: bytes {self.offset} to {self.end} are a torn write left by a crash"


class ScanResult(msgspec.Struct, frozen=True):
    """The state recovered by scanning a journal.

    The log holds ``base.seq + 1`` to ``last_seq``; a snapshot must cover earlier entries.
    ``commit_hint`` is the highest sequence known to be committed. ``runs`` holds
    ``(first sequence, ballot)`` for each ballot change, and ``configurations`` the CONFIG entries.
    ``clean`` is set if the last write was a clean close, and ``recovering`` if the member is still
    recovering from corruption.
    """

    promised: Ballot
    last_seq: int
    commit_hint: int
    clean: bool
    runs: list[tuple[int, Ballot]]
    configurations: list[Entry]
    torn: TornWrite | None
    base: Position
    recovering: bool


class Batch:
    """The changes of a partly read batch, applied once its trailer is verified."""

    __slots__ = (
        "changes",
        "configurations",
        "first_seq",
        "last_seq",
        "promised",
        "recovering",
        "start",
    )

    def __init__(self, promised: Ballot, last_seq: int, recovering: bool) -> None:
        self.promised = promised
        self.last_seq = last_seq
        self.recovering = recovering
        self.first_seq = 0
        self.start: Start | None = None
        # Changes to the log, as (record kind, sequence, offset, ballot).
        self.changes: list[tuple[int, int, int, Ballot]] = []
        self.configurations: list[Entry] = []


class Scan:
    """A single pass that reads and verifies a journal.

    Arguments:
        disk_id: The expected disk id, or None to accept that of the first segment.
        paranoid: Treat a torn final write as corruption.

    After ``run`` returns or raises ``DamagedError``, the attributes describe the part that was
    read.
    """

    def __init__(
        self, files: Files, directory: str, disk_id: str | None, *, paranoid: bool = False
    ) -> None:
        self._files = files
        self._directory = directory
        self._paranoid = paranoid
        self.disk_id = disk_id
        self.segments: list[Segment] = []
        self.unfinished: list[str] = []
        self.ignored: list[int] = []
        """The segments before the last ANCHOR."""
        self.set_aside: list[int] = []
        self.compaction_points = CompactionPoints()
        self.log = Extent()
        self.recovering = False
        self._is_base_unknown = False  # the base is unknown; a later START or BASE must supply it
        self.index = Index()
        self.promised = ZERO
        self.commit_hint = 0
        self.clean = False
        self.number = 0
        """The number of the last batch."""
        self.chain = 0
        self.group = 0
        """The offset at which the last write starts, in the segment of the last batch."""
        self.tail = 0
        """The index in ``segments`` of the segment with the last batch, complete or torn."""
        self.configurations: list[Entry] = []
        self.torn: TornWrite | None = None

    def recovered(self) -> ScanResult:
        """Return the result of a successful ``run``."""
        return ScanResult(
            self.promised,
            self.log.last_seq,
            self.commit_hint,
            self.clean and self.torn is None,
            self.log.runs,
            self.configurations,
            self.torn,
            self.log.base,
            self.recovering,
        )

    def run(self) -> None:
        """Read and verify all segments.

        Raises:
            DamagedError: the journal is corrupt. The message names file, offset and sequences.
            WrongDirectoryError: segments of another directory, or of another format version.
        """
        path = self._directory
        try:
            names = self._files.list_directory(path)
            self.unfinished = unfinished_segments(names)
            self.set_aside = set_aside_segments(names)
            numbers = segment_numbers(names)
            index = last_anchor(self._files, path, numbers, self.disk_id)
            self.ignored = numbers[:index]
            numbers = numbers[index:]
            if self.set_aside and not numbers:
                raise DamagedError(
                    f"{path}: the journal is missing; only segments set aside as corrupt remain"
                )
            for expected, number in enumerate(numbers, numbers[0] if numbers else 0):
                path = segment_path(self._directory, number)
                if number != expected:
                    missing = segment_path(self._directory, expected)
                    raise DamagedError(f"{missing}: is missing, though {path} exists")
                segment, self.disk_id = open_segment(self._files, path, number, self.disk_id)
                self.segments.append(segment)
            used = [self._end_of_data(segment, HEADER_BYTES) for segment in self.segments]
            last_used = max((i for i, end in enumerate(used) if end > HEADER_BYTES), default=-1)
            for index in range(last_used + 1):
                path = self.segments[index].path
                self._scan_segment(index, used[index], index == last_used)
        except OSError as error:
            if isinstance(error, PermissionError | FileNotFoundError):
                raise StorageError(f"{path}: cannot be read: {error}") from error
            raise DamagedError(
                f"{path}: cannot be read after sequence {self.log.last_seq}: {error}"
            ) from error
        self._finish_scan()

    def _finish_scan(self) -> None:
        if self.segments and self.segments[0].number > 1 and not self.number:
            self._raise_corrupt(self.segments[0], HEADER_BYTES, _NO_FIRST_BATCH)
        if self._is_base_unknown:
            missing = segment_path(self._directory, self.segments[0].number - 1)
            raise DamagedError(
                f"{missing}: is missing, and with it sequences up to {self.log.base.seq} of the log"
            )
        self.commit_hint = max(self.commit_hint, self.log.base.seq)
        if self.commit_hint > self.log.last_seq:  # a torn write cannot lose committed entries
            raise DamagedError(
                f"{self._directory}: sequences up to {self.commit_hint} are known to be "
                f"committed, but the journal ends with sequence {self.log.last_seq}"
            )

    def _end_of_data(self, segment: Segment, start: int) -> int:
        """Return the offset after the last nonzero byte, or ``start`` if only zeros follow it."""
        end = start
        for offset in range(start, segment.size_bytes, len(ZEROS)):
            data = self._files.read(segment.path, offset, len(ZEROS))
            if data != ZEROS and (rest := data.rstrip(b"\0")):
                end = offset + len(rest)
        return end

    def _scan_segment(self, index: int, used: int, is_last: bool) -> None:
        segment = self.segments[index]
        before = (self.number, self.chain)
        if index and self.segments[index - 1].used_bytes == HEADER_BYTES:
            self._raise_corrupt(
                self.segments[index - 1],
                HEADER_BYTES,
                f"the later segment {segment.path} is in use",
            )
        self.tail = index
        assert self.disk_id is not None
        seed = file_seed(self.disk_id, segment.number)
        reader = RecordReader(self._files, segment.path, seed, segment.size_bytes)
        while (end := self._scan_batch(segment, reader)) > segment.used_bytes:
            segment.used_bytes = end
        if not is_last:
            # Bytes after the last batch are padding only if the next segment continues from that
            # batch, which is checked at its START.
            return
        at = segment.used_bytes
        if used <= at:
            return
        if not index and segment.number > 1 and at == HEADER_BYTES:
            # This cannot be a torn write: the segment's first write was durable before earlier
            # segments were removed, or before this one was renamed into place.
            self._raise_corrupt(segment, at, _NO_FIRST_BATCH)
        if index and before == (self.number, self.chain):
            # This segment has no complete batch, and the previous one was synced before it was
            # used. The previous one is known to be complete only if it ends in zeros.
            self._expect_trailing_zeros(self.segments[index - 1], segment)
        evidence = self._find_later_write(segment, reader, seed, at, used)
        if evidence:
            self._raise_corrupt(segment, at, evidence)
        if self._paranoid:
            self._raise_corrupt(
                segment, at, "the paranoid setting treats a possibly torn write as corruption"
            )
        self.torn = TornWrite(segment.path, at, used)

    def _expect_trailing_zeros(self, segment: Segment, following: Segment) -> None:
        if self._end_of_data(segment, segment.used_bytes) > segment.used_bytes:
            self._raise_corrupt(
                segment, segment.used_bytes, f"the later segment {following.path} is in use"
            )

    def _raise_corrupt(self, segment: Segment, offset: int, why: str) -> None:
        raise DamagedError(
            f"{segment.path}: corrupt journal: no valid batch at offset {offset}, after sequence "
            f"{self.log.last_seq} (batch {self.number + 1}): {why}"
        )

    def _find_later_write(
        self, segment: Segment, reader: RecordReader, seed: int, at: int, used: int
    ) -> str:
        """Look for a record of a later write, which proves that offset ``at`` was durable.

        Return a description of the record, or "" if there is none.
        """
        size = 1024 * 1024
        for base in range(at, used, size):
            # Overlap the reads, because a magic number may span two of them.
            data = self._files.read(segment.path, base, size + len(MAGIC) - 1)
            found = data.find(MAGIC)
            while found >= 0:
                record = reader.record(base + found)
                if record is not None and record.group > at:
                    return f"the record at offset {base + found} was written later"
                found = data.find(MAGIC, found + 1)
        return ""

    def _scan_batch(self, segment: Segment, reader: RecordReader) -> int:
        """Apply the next batch if it is complete. Return the offset after the last valid batch."""
        offset = segment.used_bytes
        batch = Batch(self.promised, self.log.last_seq, self.recovering)
        chain = self.chain
        count = 0
        group = -1
        latest = self.log.last.ballot
        while True:
            record = reader.record(offset)
            if record is None:
                return segment.used_bytes
            if group < 0:
                group = record.group
            problem = ""
            if record.group != group or group > segment.used_bytes:
                problem = "its write offset does not match the batch"
            elif (record.kind == RecordKind.START) != (offset == HEADER_BYTES):
                problem = "a segment must have exactly one START record, at its beginning"
            elif record.kind == RecordKind.START:
                batch.start = record.start()
                problem = self._on_start_record(segment, batch)
                chain = self.chain
            elif record.kind == RecordKind.TRAILER:
                trailer = record.trailer()
                promised = record.ballot(batch.promised)
                found = (trailer.number, trailer.chain, trailer.records, record.seq, promised)
                expected = (self.number + 1, chain, count, batch.last_seq, batch.promised)
                if found == expected:
                    self._apply_batch(segment, record, trailer, batch, link(chain, record.crc))
                    return record.end
                problem = (
                    f"the trailer of batch {trailer.number} does not match the preceding records"
                )
            else:
                latest, problem = self._add_change(record, offset, batch, latest)
            if problem:
                raise DamagedError(
                    f"{segment.path}: the record at offset {offset}, after sequence "
                    f"{batch.last_seq} (batch {self.number + 1}), has a valid checksum but does "
                    f"not belong there: {problem}"
                )
            chain = link(chain, record.crc)
            count += 1
            offset = record.end

    def _on_start_record(self, segment: Segment, batch: Batch) -> str:
        """Adopt the START record of a compacted journal's first segment; verify any other.

        Return a description of the mismatch, or "".
        """
        start = batch.start
        assert start is not None
        if segment is self.segments[0] and segment.number > 1:
            self.number = start.number
            self.chain = start.chain
            self._rebase(Position(start.ballot, start.last_seq))
            self.promised = batch.promised = start.promised
            batch.last_seq = start.last_seq
            self.recovering = batch.recovering = start.recovering
            return ""
        found = (start.promised, start.last_seq, start.number, start.chain)
        expected = (self.promised, self.log.last_seq, self.number, self.chain)
        last = self.log.last.ballot
        if self._is_base_unknown and not self.log.runs:
            last = start.ballot  # the ballot is unknown, so skip its comparison
        if found == expected and (start.ballot, start.recovering) == (last, self.recovering):
            return ""
        if self.tail:
            # The missing batches were at the end of the previous segment.
            before = self.segments[self.tail - 1]
            why = f"{segment.path} continues from {_describe(found)}"
            self._raise_corrupt(before, before.used_bytes, why)
        return f"it continues from {_describe(found)}, not from {_describe(expected)}"

    def _add_change(
        self, record: Record, offset: int, batch: Batch, latest: Ballot
    ) -> tuple[Ballot, str]:
        """Add a record's change to ``batch``. Return the latest entry ballot and any problem."""
        if record.kind == RecordKind.PROMISE:
            ballot = record.ballot(batch.promised)
            if ballot < batch.promised:
                return latest, f"it promises {ballot} after {batch.promised}"
            batch.promised = ballot
        elif record.kind == RecordKind.TRUNCATE:
            if record.seq <= self.commit_hint:
                return latest, f"it truncates committed sequence {self.commit_hint}"
            batch.last_seq = min(batch.last_seq, record.seq - 1)
            batch.changes.append((record.kind, record.seq, offset, ZERO))
        elif record.kind == RecordKind.BASE:
            if record.seq < self.commit_hint:
                return latest, f"it discards committed sequence {self.commit_hint}"
            batch.last_seq = record.seq
            batch.changes.append((record.kind, record.seq, offset, record.ballot(ZERO)))
        elif record.kind == RecordKind.RECOVERY:
            batch.recovering = bool(record.detail)
        else:
            if record.seq != batch.last_seq + 1:
                return latest, f"it holds sequence {record.seq} after {batch.last_seq}"
            batch.last_seq = record.seq
            batch.first_seq = batch.first_seq or record.seq
            latest = record.ballot(latest)
            batch.changes.append((record.kind, record.seq, offset, latest))
            if record.detail == EntryKind.CONFIG:
                batch.configurations.append(record.entry(latest))
        return latest, ""

    def _apply_batch(
        self, segment: Segment, record: Record, trailer: Trailer, batch: Batch, chain: int
    ) -> None:
        """Apply a verified batch to the scan's state."""
        log = self.log
        configurations = self.configurations
        index = self.index
        start = batch.start
        if start is not None:
            last = Position(start.ballot, start.last_seq)
            self.compaction_points.add(segment.number, last)
            if self._is_base_unknown:
                self._rebase(last)
        for kind, seq, offset, ballot in batch.changes:
            if kind == RecordKind.ENTRY:
                index.add(seq, segment.number, offset)
                log.add(seq, ballot)
                segment.entries += 1
            elif kind == RecordKind.BASE:
                self.compaction_points.reset(segment.number)
                self._rebase(Position(ballot, seq))
            else:
                self.compaction_points.truncate(seq)
                index.truncate(seq)
                log.truncate(seq)
                while configurations and configurations[-1].seq >= seq:
                    configurations.pop()
                if seq <= log.base.seq:
                    self._rebase(Position(ZERO, seq - 1))
                    self._is_base_unknown = True
        configurations += batch.configurations
        if batch.first_seq:
            segment.first_seq = segment.first_seq or batch.first_seq
            segment.last_seq = batch.last_seq
        segment.batches += 1
        self.promised = batch.promised
        self.recovering = batch.recovering
        self.commit_hint = max(self.commit_hint, trailer.commit)
        self.clean = bool(record.detail & CLOSED)
        self.number = trailer.number
        self.chain = chain
        self.group = record.group

    def _rebase(self, base: Position) -> None:
        """Empty the log; it now starts after ``base``."""
        self.log.reset(base)
        self.index.reset(base.seq)
        self.configurations.clear()
        self._is_base_unknown = False


def _describe(found: tuple[Ballot, int, int, int]) -> str:
    promised, last_seq, number, _ = found
    return f"batch {number} (sequence {last_seq}, promise {promised})"
