"""Salvage of a damaged journal: what of it must be kept, how a new one takes its place, and what
can still be read of it. Records are found wherever they are whole.

*The promise.* The entries of a damaged log can be had again from the others. The promise cannot: a
member that forgot what it promised could vote twice. It is the highest ballot that any valid record
tells, if that is certain to be all of it: each trailer and each START restates the promise as of
its place, so damage before the *last* of them hides nothing, and damage behind it may (W6). What
looks like a torn write at the very end was never acknowledged, and is taken for one here as at
every start (W3).

The new journal is one segment, with the next number, that is made under a temporary name and
appears whole: its ANCHOR makes every earlier segment meaningless in the moment in which its name
becomes durable. Until then the damaged journal is untouched.

*Who belonged to the cluster, and where the log ended* (W4). A batch says its number and how many
records it has, and a segment where the one before it ended, so what is hidden between them is
noticed. Behind the last such place every entry is known; up to there only where the log ended, as
each trailer says it.

Of several ends, because the journal was damaged again before the member had recovered, the best one
counts. It contains whatever this member ever helped to choose: an acknowledgement counts only if
the log reaches an entry of the master's own ballot (R5), and a log that ends as high as that one
has all that was chosen before (E5).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator

import msgspec

from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.types import ZERO, Ballot, Entry, EntryKind, Position
from clusterconsensus.errors import DamagedError, StoragePoisonedError
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.group_commit import CLOSING_BYTES, encode_anchor
from clusterconsensus.storage.identity import COME_BACK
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

_PIECE_BYTES = 4096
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
    """Make an empty journal that replaces the damaged one. See ``Journal.salvage``."""
    try:
        names = files.list_directory(directory)
        numbers = segment_numbers(names)
        promised = _promise(files, directory, disk_id, numbers, paranoid)
        for name in unfinished_segments(names):
            files.remove(f"{directory}/{name}")
    except OSError as error:
        raise StoragePoisonedError(f"{directory}: cannot be salvaged: {error}") from error
    number = max(0, *numbers, *set_aside_segments(names)) + 1
    content = encode_anchor(number, promised, base, disk_id)
    size_bytes = max(segment_bytes, HEADER_BYTES + len(content) + CLOSING_BYTES)
    NewSegment(files, directory, disk_id, number, size_bytes, content).advance()


def _promise(
    files: Files, directory: str, disk_id: str, numbers: list[int], paranoid: bool
) -> Ballot:
    """The highest promise that is told anywhere.

    Raises:
        DamagedError: a promise may be hidden by damage behind the last record that restates it.
    """
    promised = ZERO
    doubt = "there is no journal"
    before: _PromiseReading | None = None
    for number in numbers:
        path = segment_path(directory, number)
        found = _PromiseReading(path, read_damaged(files, path), number, disk_id)
        promised = max(promised, found.promised)
        if found.is_blank:
            continue  # made ahead and not used yet
        if found.restates:
            doubt = found.doubt
        else:
            # It may have begun with a write that a crash tore; but then all before it is whole.
            if before is not None and before.number + 1 != number:
                doubt = doubt or f"{segment_path(directory, before.number + 1)} is missing"
            if before is not None and before.tail_at:
                doubt = doubt or f"{before.path} is damaged at offset {before.tail_at}"
            doubt = doubt or found.doubt
        before = found
    if paranoid and before is not None and before.tail_at:
        doubt = doubt or f"paranoid takes offset {before.tail_at} of {before.path} for damage"
    if doubt:
        raise DamagedError(
            f"{directory}: what this member promised cannot be known: {doubt}. {COME_BACK}"
        )
    return promised


def valid_records(data: bytes, seed: int) -> Iterator[tuple[int, Record | None]]:
    """Every valid record of a segment and where it begins; None wherever there is something else,
    before the search for the next one."""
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
    """A file's content, with other bytes where it cannot be read."""
    size = files.size(path)
    pieces: list[bytes] = []
    for offset in range(0, size, _PIECE_BYTES):
        count = min(_PIECE_BYTES, size - offset)
        try:
            piece = files.read(path, offset, count)
        except OSError:
            piece = b""
        pieces.append(piece.ljust(count, b"\xff"))
    return b"".join(pieces)


class _PromiseReading:
    """What one segment tells of the promise, whatever of it is damaged.

    Attributes:
        is_blank: Whether it is whole, and nothing was written to it.
        promised: The highest ballot in it.
        restates: Whether any record in it restates the promise.
        doubt: Why a promise may be hidden behind the last one that does; empty if none can.
        tail_at: Where bytes begin behind the last batch that look like a torn write; 0 without.
    """

    def __init__(self, path: str, data: bytes, number: int, disk_id: str) -> None:
        self.path = path
        self.number = number
        self.promised = ZERO
        self.restates = False
        self.doubt = ""
        self.tail_at = 0
        header = decode_header(data[:HEADER_BYTES])
        used = len(data.rstrip(b"\0"))
        self.is_blank = header is not None and used <= HEADER_BYTES
        self._batch_end = HEADER_BYTES
        self._witness_at = 0  # a record behind the last batch, of a write that came later
        if not self.is_blank:
            for at, record in valid_records(data, file_seed(disk_id, number)):
                if record is not None:
                    self._take(record, at)
        if self._witness_at:
            self._doubt(self._batch_end)
        if used > self._batch_end:
            self.tail_at = self._batch_end
        if header is None and not self.restates:
            self._doubt(0)
        elif header is not None and len(data) < header.size_bytes:
            self._doubt(len(data))

    def _doubt(self, offset: int) -> None:
        self.doubt = self.doubt or f"{self.path} is damaged at offset {offset}"

    def _take(self, record: Record, at: int) -> None:
        if record.kind in _WITH_BALLOT:
            self.promised = max(self.promised, record.ballot(self.promised))
        if record.group > self._batch_end:
            self._witness_at = at
        if record.kind in (RecordKind.START, RecordKind.TRAILER):
            self.restates = True
            self.doubt = ""
        if record.kind == RecordKind.TRAILER:
            self._batch_end = record.end
            self._witness_at = 0


TAIL_BYTES = 1024 * 1024
"""About how much of the log's end is kept; it must fit into one message."""


class SalvageResult(msgspec.Struct, frozen=True):
    """What is left of some segments.

    Arguments:
        configuration: The newest CONFIG entry. It may have been truncated later, or never have been
            chosen: it only tells who may know more.
        log: How the log ended; None if that is not certain.
    """

    configuration: Entry | None = None
    log: LostLog | None = None


def read_remains(files: Files, directory: str, disk_id: str) -> SalvageResult:
    """Read the segments that are set aside in a directory.

    Raises:
        OSError: the directory cannot be read.
    """
    numbers = set_aside_segments(files.list_directory(directory))
    return _read(files, disk_id, ((each, set_aside_path(directory, each)) for each in numbers))


def read_in_place(files: Files, directory: str, disk_id: str) -> SalvageResult:
    """The same of a damaged journal that has not been set aside yet."""
    numbers = segment_numbers(files.list_directory(directory))
    return _read(files, disk_id, ((each, segment_path(directory, each)) for each in numbers))


def _read(files: Files, disk_id: str, segments: Iterable[tuple[int, str]]) -> SalvageResult:
    reading = _LogReading()
    for number, path in segments:
        data = read_damaged(files, path)
        for offset, record in valid_records(data, file_seed(disk_id, number)):
            if record is not None:
                reading.take(record)
            else:
                reading.miss(is_beginning=offset == HEADER_BYTES)
    return SalvageResult(reading.configuration, reading.log())


class _LogReading:
    """Follows the end of the log through all records."""

    def __init__(self) -> None:
        self.configuration: Entry | None = None
        self._commit = 0
        self._best: LostLog | None = None
        self._end: Position | None = None
        self._tail: deque[Entry] = deque()
        self._tail_bytes = 0
        self._number = 0
        self._records: list[Record] = []
        """Those of the batch that is not closed yet."""
        self._is_broken = False
        """Whether something before these is no record."""

    def miss(self, *, is_beginning: bool) -> None:
        """There is no record here. Where a segment should begin, nothing tells whether it went on
        from the one before or the journal had been replaced."""
        if is_beginning:
            self._note()
        self._records.clear()
        self._is_broken = True

    def take(self, record: Record) -> None:
        """A record is whole; a batch counts when it is closed."""
        self._records.append(record)
        if record.kind != RecordKind.TRAILER:
            return
        trailer = record.trailer()
        whole = trailer.number == self._number + 1 and trailer.records == len(self._records) - 1
        if self._is_broken or not whole:
            self._note()
            self._forget(None)
        for each in self._records[:-1]:
            self._apply(each)
        if self._end is None or self._end.seq != record.seq:
            # No entry of a ballot above the promise has ever been here.
            self._forget(Position(record.ballot(ZERO), record.seq))
        self._commit = max(self._commit, trailer.commit)
        self._number = trailer.number
        self._records.clear()
        self._is_broken = False

    def log(self) -> LostLog | None:
        """How it ended; not certain if more is known to be chosen than that."""
        self._note()
        best = self._best
        return None if best is None or best.last.seq < self._commit else best

    def _note(self) -> None:
        if self._end is not None and (self._best is None or self._end > self._best.last):
            self._best = LostLog(self._end, tuple(self._tail))

    def _forget(self, end: Position | None) -> None:
        """Only where the log ends is known, or not even that."""
        self._end = end
        self._tail.clear()
        self._tail_bytes = 0

    def _apply(self, record: Record) -> None:
        if record.kind == RecordKind.START:
            start = record.start()
            end = Position(start.ballot, start.last_seq)
            if start.anchor:
                self._note()
            if start.anchor or end != self._end:
                self._forget(end)
        elif record.kind == RecordKind.BASE:
            self._forget(Position(record.ballot(ZERO), record.seq))
        elif record.kind == RecordKind.TRUNCATE:
            while self._tail and self._tail[-1].seq >= record.seq:
                self._tail_bytes -= len(self._tail.pop().payload)
            if self._tail:
                self._end = Position(self._tail[-1].ballot, self._tail[-1].seq)
            else:
                self._forget(None)
        elif record.kind == RecordKind.ENTRY:
            self._append(record)

    def _append(self, record: Record) -> None:
        entry = record.entry(self._tail[-1].ballot if self._tail else ZERO)
        if entry.kind == EntryKind.CONFIG and (
            self.configuration is None or entry.seq >= self.configuration.seq
        ):
            self.configuration = entry
        if self._end is not None and self._end.seq != entry.seq - 1:
            self._forget(None)
        self._end = Position(entry.ballot, entry.seq)
        self._tail.append(entry)
        self._tail_bytes += len(entry.payload)
        while self._tail_bytes > TAIL_BYTES:
            self._tail_bytes -= len(self._tail.popleft().payload)
