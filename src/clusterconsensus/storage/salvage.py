"""Replacement of a corrupt journal, and extraction of what its valid records still show.

*The promise.* Lost entries can be fetched from other members, but the promise cannot, and a member
that forgot it could vote twice. It is recovered as the highest ballot in any valid record, provided
that no higher one can be hidden. Every TRAILER and START repeats the promise, so only corruption
after the *last* of them can hide one. An apparently torn final write is treated as unacknowledged,
as at every startup.

The new journal is one segment with the next number, created under a temporary name. Once its rename
is durable, its ANCHOR supersedes all earlier segments. Until then the corrupt journal is untouched.

*The membership and the end of the log*. Gaps are detectable, because each batch records its number
and record count, and each segment records where the previous one ended. After the last gap every
entry is known; before it, only the log ends recorded in trailers.

If the journal was corrupted again during recovery, there are several log ends, and the highest is
used. It covers everything that this member helped to commit: an acknowledgement counts only if the
log reaches an entry of the master's own ballot, and a log that ends at least as high contains
everything committed earlier.
"""

from collections import deque
from collections.abc import Iterable, Iterator

import msgspec

from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.types import ZERO, Ballot, Entry, EntryKind, Position
from clusterconsensus.errors import DamagedError, StoragePoisonedError
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.group_commit import CLOSING_BYTES, encode_anchor
from clusterconsensus.storage.identity import READMIT_ADVICE
from clusterconsensus.storage.records import (
    HEADER_BYTES,
    MAGIC,
    Record,
    RecordKind,
    decode_header,
    file_seed,
    parse,
)
from clusterconsensus.storage.segments import (
    NewSegment,
    segment_numbers,
    segment_path,
    set_aside_path,
    set_aside_segments,
    unfinished_segments,
)

_BLOCK_BYTES = 4096
_WITH_BALLOT = (RecordKind.START, RecordKind.PROMISE, RecordKind.ENTRY, RecordKind.TRAILER)


def replace_damaged(
    files: Files,
    directory: str,
    disk_id: str,
    segment_bytes: int,
    base: Position,
    *,
    paranoid: bool,
) -> None:
    """Create an empty journal that replaces the corrupt one. See ``Journal.salvage``."""
    try:
        names = files.list_directory(directory)
        numbers = segment_numbers(names)
        promised = _highest_promise(files, directory, disk_id, numbers, paranoid)
        for name in unfinished_segments(names):
            files.remove(f"{directory}/{name}")
    except OSError as error:
        raise StoragePoisonedError(f"{directory}: cannot be salvaged: {error}") from error
    number = max(0, *numbers, *set_aside_segments(names)) + 1
    content = encode_anchor(number, promised, base, disk_id)
    size_bytes = max(segment_bytes, HEADER_BYTES + len(content) + CLOSING_BYTES)
    NewSegment(files, directory, disk_id, number, size_bytes, content).advance()


def _highest_promise(
    files: Files, directory: str, disk_id: str, numbers: list[int], paranoid: bool
) -> Ballot:
    """Return the highest promise in any valid record.

    Raises:
        DamagedError: corruption after the last recorded promise may hide a higher one.
    """
    promised = ZERO
    doubt = "there is no journal"
    before: _PromiseScan | None = None
    for number in numbers:
        path = segment_path(directory, number)
        found = _PromiseScan(path, read_damaged(files, path), number, disk_id)
        promised = max(promised, found.promised)
        if found.is_blank:
            continue  # preallocated and unused
        if found.states_promise:
            doubt = found.doubt
        else:
            # This segment's first write may be torn, but then the previous segment must be intact.
            if before is not None and before.number + 1 != number:
                doubt = doubt or f"{segment_path(directory, before.number + 1)} is missing"
            if before is not None and before.tail_at:
                doubt = doubt or f"{before.path} is corrupt at offset {before.tail_at}"
            doubt = doubt or found.doubt
        before = found
    if paranoid and before is not None and before.tail_at:
        doubt = (
            doubt
            or f"the paranoid setting treats offset {before.tail_at} of {before.path} as corrupt"
        )
    if doubt:
        raise DamagedError(
            f"{directory}: this member's promised ballot cannot be recovered: {doubt}. "
            f"{READMIT_ADVICE}"
        )
    return promised


def valid_records(data: bytes, seed: int) -> Iterator[tuple[int, Record | None]]:
    """Yield ``(offset, record)`` for a segment's valid records, ``(offset, None)`` for gaps."""
    at = HEADER_BYTES
    while at >= 0:
        record = parse(data, at, at, seed)
        if isinstance(record, Record):
            yield at, record
            at = record.end
        else:
            yield at, None
            at = data.find(MAGIC, at + 1)


def read_damaged(files: Files, path: str) -> bytes:
    """Return a file's content, with unreadable blocks replaced by 0xFF bytes."""
    size = files.size(path)
    chunks: list[bytes] = []
    for offset in range(0, size, _BLOCK_BYTES):
        count = min(_BLOCK_BYTES, size - offset)
        try:
            chunk = files.read(path, offset, count)
        except OSError:
            chunk = b""
        chunks.append(chunk.ljust(count, b"\xff"))
    return b"".join(chunks)


class _PromiseScan:
    """The evidence about the promise in one possibly corrupt segment.

    Attributes:
        is_blank: Whether the segment is valid and unused.
        promised: The highest ballot in the segment.
        states_promise: Whether it has a valid START or TRAILER, which repeats the promise.
        doubt: Why a later promise may be hidden, or "" if none can be.
        tail_at: The offset of an apparently torn write after the last batch, or 0.
    """

    def __init__(self, path: str, data: bytes, number: int, disk_id: str) -> None:
        self.path = path
        self.number = number
        self.promised = ZERO
        self.states_promise = False
        self.doubt = ""
        self.tail_at = 0
        header = decode_header(data[:HEADER_BYTES])
        used = len(data.rstrip(b"\0"))
        self.is_blank = header is not None and used <= HEADER_BYTES
        self._batch_end = HEADER_BYTES
        self._later_write_at = 0  # the offset of a later write's record after the last batch
        if not self.is_blank:
            for at, record in valid_records(data, file_seed(disk_id, number)):
                if record is not None:
                    self._on_record(record, at)
        if self._later_write_at:
            self._note_corruption(self._batch_end)
        if used > self._batch_end:
            self.tail_at = self._batch_end
        if header is None and not self.states_promise:
            self._note_corruption(0)
        elif header is not None and len(data) < header.size_bytes:
            self._note_corruption(len(data))

    def _note_corruption(self, offset: int) -> None:
        self.doubt = self.doubt or f"{self.path} is corrupt at offset {offset}"

    def _on_record(self, record: Record, at: int) -> None:
        if record.kind in _WITH_BALLOT:
            self.promised = max(self.promised, record.ballot(self.promised))
        if record.group > self._batch_end:
            self._later_write_at = at
        if record.kind in (RecordKind.START, RecordKind.TRAILER):
            self.states_promise = True
            self.doubt = ""
        if record.kind == RecordKind.TRAILER:
            self._batch_end = record.end
            self._later_write_at = 0


TAIL_BYTES = 1024 * 1024
"""The approximate size of the salvaged log tail, which must fit into one message."""


class SalvageResult(msgspec.Struct, frozen=True):
    """The configuration and log end recovered from corrupt segments.

    Arguments:
        configuration: The newest CONFIG entry. It may be truncated or uncommitted, so it only
            indicates which members to contact.
        log: The end of the log, or None if it is uncertain.
    """

    configuration: Entry | None = None
    log: LostLog | None = None


def read_remains(files: Files, directory: str, disk_id: str) -> SalvageResult:
    """Recover the configuration and log end from the segments set aside as corrupt.

    Raises:
        OSError: the directory cannot be read.
    """
    numbers = set_aside_segments(files.list_directory(directory))
    return _read(files, disk_id, ((each, set_aside_path(directory, each)) for each in numbers))


def read_in_place(files: Files, directory: str, disk_id: str) -> SalvageResult:
    """Like ``read_remains``, for a corrupt journal that has not been set aside yet."""
    numbers = segment_numbers(files.list_directory(directory))
    return _read(files, disk_id, ((each, segment_path(directory, each)) for each in numbers))


def _read(files: Files, disk_id: str, segments: Iterable[tuple[int, str]]) -> SalvageResult:
    scan = _LogScan()
    for number, path in segments:
        data = read_damaged(files, path)
        for offset, record in valid_records(data, file_seed(disk_id, number)):
            if record is not None:
                scan.on_record(record)
            else:
                scan.on_gap(is_beginning=offset == HEADER_BYTES)
    return SalvageResult(scan.configuration, scan.log())


class _LogScan:
    """A tracker that reconstructs the end of a corrupt log from its valid records."""

    def __init__(self) -> None:
        self.configuration: Entry | None = None
        self._commit = 0
        self._best: LostLog | None = None
        self._end: Position | None = None
        self._tail: deque[Entry] = deque()
        self._tail_bytes = 0
        self._number = 0
        self._records: list[Record] = []
        """The records of the current, incomplete batch."""
        self._follows_gap = False
        """Whether invalid data precedes the current batch's records."""

    def on_gap(self, *, is_beginning: bool) -> None:
        """Handle invalid data by discarding the incomplete batch.

        At the start of a segment, the lost record may have been an ANCHOR, so the current log end
        is saved as a candidate.
        """
        if is_beginning:
            self._keep_if_best()
        self._records.clear()
        self._follows_gap = True

    def on_record(self, record: Record) -> None:
        """Process a valid record. A batch is applied when its trailer arrives."""
        self._records.append(record)
        if record.kind != RecordKind.TRAILER:
            return
        trailer = record.trailer()
        complete = trailer.number == self._number + 1 and trailer.records == len(self._records) - 1
        if self._follows_gap or not complete:
            self._keep_if_best()
            self._reset_tail(None)
        for each in self._records[:-1]:
            self._apply(each)
        if self._end is None or self._end.seq != record.seq:
            # The promise is an upper bound for the last entry's ballot.
            self._reset_tail(Position(record.ballot(ZERO), record.seq))
        self._commit = max(self._commit, trailer.commit)
        self._number = trailer.number
        self._records.clear()
        self._follows_gap = False

    def log(self) -> LostLog | None:
        """Return the highest log end found, or None if it is below the known commit index."""
        self._keep_if_best()
        best = self._best
        return None if best is None or best.last.seq < self._commit else best

    def _keep_if_best(self) -> None:
        if self._end is not None and (self._best is None or self._end > self._best.last):
            self._best = LostLog(self._end, tuple(self._tail))

    def _reset_tail(self, end: Position | None) -> None:
        """Discard the collected entries and set the log end, which is None if unknown."""
        self._end = end
        self._tail.clear()
        self._tail_bytes = 0

    def _apply(self, record: Record) -> None:
        if record.kind == RecordKind.START:
            start = record.start()
            end = Position(start.ballot, start.last_seq)
            if start.anchor:
                self._keep_if_best()
            if start.anchor or end != self._end:
                self._reset_tail(end)
        elif record.kind == RecordKind.BASE:
            self._reset_tail(Position(record.ballot(ZERO), record.seq))
        elif record.kind == RecordKind.TRUNCATE:
            while self._tail and self._tail[-1].seq >= record.seq:
                self._tail_bytes -= len(self._tail.pop().payload)
            if self._tail:
                self._end = Position(self._tail[-1].ballot, self._tail[-1].seq)
            else:
                self._reset_tail(None)
        elif record.kind == RecordKind.ENTRY:
            self._append(record)

    def _append(self, record: Record) -> None:
        entry = record.entry(self._tail[-1].ballot if self._tail else ZERO)
        if entry.kind == EntryKind.CONFIG and (
            self.configuration is None or entry.seq >= self.configuration.seq
        ):
            self.configuration = entry
        if self._end is not None and self._end.seq != entry.seq - 1:
            self._reset_tail(None)
        self._end = Position(entry.ballot, entry.seq)
        self._tail.append(entry)
        self._tail_bytes += len(entry.payload)
        while self._tail_bytes > TAIL_BYTES:
            self._tail_bytes -= len(self._tail.popleft().payload)
