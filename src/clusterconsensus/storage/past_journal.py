"""Reads the committed entries of a journal and its archive, while the member may be running.

``Scan`` cannot serve for that: it forgets everything before an installed snapshot, and stops at the
first missing segment.

Segments also hold entries that a later master has replaced, and entries that never committed. An
entry is therefore held back until there is *proof* that it is committed: a later batch's commit
index, or a snapshot or a checkpoint of that very entry or of a later one in the same log.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Iterator

import msgspec

from clusterconsensus.consensus.types import ZERO, Entry, EntryKind
from clusterconsensus.errors import StorageError
from clusterconsensus.storage.files import FileReader
from clusterconsensus.storage.records import (
    HEADER_BYTES,
    MAGIC,
    RECORD_BYTES,
    Record,
    RecordKind,
    Trailer,
    file_seed,
    link,
)
from clusterconsensus.storage.segments import RecordReader, open_segment, read_start, segment_path

SEARCH_BYTES = 1024 * 1024


class _Batch(msgspec.Struct, frozen=True):
    """A complete batch. ``chain`` includes its trailer, after which the next begins at ``end``."""

    records: list[Record]
    trailer: Trailer
    chain: int
    end: int


class CommittedEntries:
    """One pass over segments, of which some may be missing or corrupt.

    Arguments:
        numbers: The segments, in ascending order.
        is_proven: Returns whether another file shows that an entry is committed.

    Attributes:
        damage: A description of the latest corrupt or missing segment that the pass has met, or "".
        is_removed: Whether that segment was removed during the pass, as a trim does.
        is_end_corrupt: Whether corruption hides the newest entries. Valid after the pass.
        has_unproven_calls: Whether the log may end with calls that have no proof, or with an
            incomplete write. Valid after the pass.
    """

    def __init__(
        self,
        files: FileReader,
        directory: str,
        disk_id: str,
        numbers: list[int],
        is_proven: Callable[[Entry], bool],
    ) -> None:
        self._files = files
        self._directory = directory
        self._disk_id = disk_id
        self._numbers = numbers
        self._is_proven = is_proven
        self._waiting: deque[Entry] = deque()
        """The end of the log, for which there is no proof yet."""
        self._ballot = ZERO
        self._commit = 0
        self._last_write = (0, 0)
        """The number and the chained checksum of the last batch."""
        self.damage = ""
        self.is_removed = False
        self.is_end_corrupt = False
        self.has_unproven_calls = False

    def after(self, seq: int) -> Iterator[Entry]:
        """Yield the committed entries after a sequence in ascending order, with any gaps."""
        first, last = self._segments_after(seq)
        for number in self._numbers:
            if first <= number <= last:
                for entry in self._read_segment(number, is_last=number == last):
                    if entry.seq > seq:
                        seq = entry.seq
                        yield entry
            elif number > last:
                try:
                    self._check_end(number, HEADER_BYTES)
                except FileNotFoundError:
                    pass  # a starting member removes unused segments
                except OSError as error:
                    self._note_damage(f"a segment is unreadable: {error}", is_at_end=True)
        if self._commit > seq:
            missing = f"the committed entries up to {self._commit} are missing"
            self._note_damage(self.damage or missing, is_at_end=True)
        self.has_unproven_calls |= any(each.kind == EntryKind.CHANGES for each in self._waiting)

    def _segments_after(self, seq: int) -> tuple[int, int]:
        """Return the first segment that can hold entries after ``seq``, and the last one in use.

        The last is fixed now. All earlier ones are then closed, and cannot grow during the pass.
        """
        last = 0
        for number in reversed(self._numbers):
            path = segment_path(self._directory, number)
            if start := read_start(self._files, path, number, self._disk_id):
                last = last or number
                if start.last_seq <= seq:
                    return number, last
        return 0, last

    def _reader(self, number: int) -> RecordReader:
        path = segment_path(self._directory, number)
        seed = file_seed(self._disk_id, number)
        return RecordReader(self._files, path, seed, self._files.size(path))

    def _read_segment(self, number: int, *, is_last: bool) -> Iterator[Entry]:
        path = segment_path(self._directory, number)
        try:
            reader = self._reader(number)
            offset = HEADER_BYTES
            while (batch := self._read_batch(reader, offset)) is not None:
                yield from self._apply(batch)
                offset = batch.end
            if is_last:
                self._check_end(number, offset)
            elif not self._is_continued(number):
                self._note_damage(f"{path} is corrupt at offset {offset}")
        except FileNotFoundError:
            self._note_damage(f"{path} was removed", is_at_end=is_last, is_removed=True)
        except OSError as error:
            self._note_damage(f"{path} is unreadable: {error}", is_at_end=is_last)

    def _note_damage(self, text: str, *, is_at_end: bool = False, is_removed: bool = False) -> None:
        self.damage = text
        self.is_removed = is_removed
        self.is_end_corrupt |= is_at_end

    def _read_batch(self, reader: RecordReader, offset: int) -> _Batch | None:
        """Return the batch at an offset, or None unless it is complete and continues the chain."""
        number, chain = self._last_write
        records: list[Record] = []
        while (record := reader.record(offset)) is not None:
            if (record.kind == RecordKind.START) != (offset == HEADER_BYTES):
                return None
            if record.kind == RecordKind.START:
                start = record.start()
                number = start.number
                chain = start.chain
            elif record.kind == RecordKind.TRAILER:
                trailer = record.trailer()
                found = (trailer.number, trailer.chain, trailer.records)
                if found != (number + 1, chain, len(records)):
                    return None
                return _Batch(records, trailer, link(chain, record.crc), record.end)
            records.append(record)
            chain = link(chain, record.crc)
            offset = record.end
        return None

    def _apply(self, batch: _Batch) -> Iterator[Entry]:
        """Apply a batch to the waiting entries, and yield those that are now proven."""
        waiting = self._waiting
        for record in batch.records:
            if record.kind == RecordKind.ENTRY:
                entry = record.entry(self._ballot)
                self._ballot = entry.ballot
                waiting.append(entry)
                if self._is_proven(entry):
                    yield from self._release(entry.seq)
            elif record.kind == RecordKind.TRUNCATE:
                while waiting and waiting[-1].seq >= record.seq:
                    waiting.pop()
            elif record.kind == RecordKind.BASE:  # a snapshot has replaced the log
                waiting.clear()
            elif record.kind == RecordKind.START:
                start = record.start()
                if start.anchor or (start.number, start.chain) != self._last_write:
                    waiting.clear()  # the lost batches may have replaced them
        self._last_write = (batch.trailer.number, batch.chain)
        self._commit = max(self._commit, batch.trailer.commit)
        yield from self._release(batch.trailer.commit)

    def _release(self, commit: int) -> Iterator[Entry]:
        while self._waiting and self._waiting[0].seq <= commit:
            entry = self._waiting.popleft()
            if entry.intact():
                yield entry
            else:
                self._note_damage(
                    f"entry {entry.seq} was corrupt before it was written", is_at_end=True
                )

    def _is_continued(self, number: int) -> bool:
        """Return False if the next segment shows that a closed one had more batches."""
        path = segment_path(self._directory, number + 1)
        start = read_start(self._files, path, number + 1, self._disk_id)
        return start is None or (start.number, start.chain) == self._last_write

    def _check_end(self, number: int, offset: int) -> None:
        """Note corruption, unless a segment's valid batches end at the log's last write."""
        path = segment_path(self._directory, number)
        if not self._has_valid_header(number):
            self._note_damage(f"{path} is truncated, or its header is corrupt", is_at_end=True)
        elif not self._has_later_write(number, offset):
            is_torn = any(self._files.read(path, offset, RECORD_BYTES))
            self.has_unproven_calls |= is_torn
        # The batch was durable before that later write began. If it is valid now, the member has
        # only appended it since the first attempt.
        elif self._read_batch(self._reader(number), offset) is None:
            self._note_damage(f"{path} is corrupt at offset {offset}", is_at_end=True)

    def _has_valid_header(self, number: int) -> bool:
        for _ in range(2):  # a member may replace an unused segment by a larger one
            with contextlib.suppress(StorageError):
                path = segment_path(self._directory, number)
                open_segment(self._files, path, number, self._disk_id)
                return True
        return False

    def _has_later_write(self, number: int, offset: int) -> bool:
        path = segment_path(self._directory, number)
        reader = self._reader(number)
        for base in range(offset, self._files.size(path), SEARCH_BYTES):
            # The reads overlap, because a magic number may span two of them.
            data = self._files.read(path, base, SEARCH_BYTES + len(MAGIC) - 1)
            found = data.find(MAGIC)
            while found >= 0:
                record = reader.record(base + found)
                if record is not None and record.group > offset:
                    return True
                found = data.find(MAGIC, found + 1)
        return False
