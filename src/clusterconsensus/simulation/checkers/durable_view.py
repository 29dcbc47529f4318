"""The journal contents that would survive a power failure, parsed from the raw disk.

The checker must not trust a journal's claims about durability. This module parses every durable
byte, using only the storage layer's record format, and reconstructs the log and the promise. As in
recovery, a unit counts only once its trailer is present.

A log may start after a base, because it was compacted or replaced by a snapshot. Other checkers
verify that a snapshot covers the entries up to the base.
"""

from clusterconsensus.consensus.types import NOWHERE, ZERO, Ballot, Entry, Position
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.records import (
    HEADER_BYTES,
    Record,
    RecordKind,
    Start,
    file_seed,
    parse,
)
from clusterconsensus.storage.segments import segment_numbers, segment_path


class DurableView:
    """The durable log and promise of one member.

    Arguments:
        directory: The member's directory on its disk.
        disk_id: The disk id of that directory, which seeds the record checksums.
    """

    def __init__(self, directory: str, disk_id: str) -> None:
        self._directory = directory
        self._disk_id = disk_id
        self.promised: Ballot = ZERO
        self.recovering = False
        self.base: Position = NOWHERE
        """The position just before the log. Its ballot is ZERO if unknown."""
        self.entries: list[Entry] = []
        """The entries from ``first_seq`` to ``last_seq``."""
        self._floating = False  # the base was truncated; a later segment supplies the new one
        self._begun = False
        self._segment = 1
        self._offset = HEADER_BYTES
        self._seed = file_seed(disk_id, 1)
        self.path = segment_path(directory, 1)
        """The file that holds the last unit."""
        self.last_write = HEADER_BYTES
        """The offset of the last write. Corruption after it looks like a torn write."""

    def read(self, disk: Disk) -> None:
        """Parse the units on the disk that have not been seen yet. Unsynced units may have survived
        a crash.
        """
        names = [path.removeprefix(f"{self._directory}/") for path in disk.paths()]
        numbers = segment_numbers(sorted(names))
        if numbers and numbers[0] <= self._segment:
            self._forget(disk, numbers[0])
        for number in numbers:
            if number < self._segment:
                continue
            content = bytes(disk.content(segment_path(self._directory, number)).durable)
            if number > self._segment:
                seed = file_seed(self._disk_id, number)
                if not isinstance(parse(content, HEADER_BYTES, HEADER_BYTES, seed), Record):
                    continue
                self._go_to(number)
            self._take(content, self._offset)

    def _go_to(self, number: int) -> None:
        self._segment = number
        self._offset = HEADER_BYTES
        self._seed = file_seed(self._disk_id, number)
        self.path = segment_path(self._directory, number)

    def _forget(self, disk: Disk, number: int) -> None:
        """Drop the entries that precede the oldest remaining segment."""
        content = bytes(disk.content(segment_path(self._directory, number)).durable)
        found = parse(content, HEADER_BYTES, HEADER_BYTES, file_seed(self._disk_id, number))
        if isinstance(found, Record) and found.kind == RecordKind.START:
            start = found.start()
            if self.ballot_at(start.last_seq) == start.ballot:
                del self.entries[: start.last_seq - self.base.seq]
                self.base = Position(start.ballot, start.last_seq)

    def on_durable(self, path: str, offset: int, data: bytes) -> None:
        """Parse a write that has just become durable (``Disk.on_durable``)."""
        if path == self.path:
            if offset == self._offset:
                self._take(data, 0)
        elif offset == HEADER_BYTES and data[:1] != b"\0":
            following = segment_path(self._directory, self._segment + 1)
            if path == following:
                self._go_to(self._segment + 1)
                self._take(data, 0)

    def _take(self, data: bytes, at: int) -> None:
        """Parse all complete units from the current offset."""
        offset = begins = self._offset
        seed = self._seed
        unit: list[Record] = []
        while True:
            record = parse(data, at, offset, seed)
            if not isinstance(record, Record):
                break
            at += record.end - offset
            offset = record.end
            if record.kind == RecordKind.TRAILER:
                self._apply(unit)
                unit, begins = [], offset
                self.last_write = record.group
            else:
                unit.append(record)
        self._offset = begins

    def _apply(self, unit: list[Record]) -> None:
        for record in unit:
            if record.kind == RecordKind.ENTRY:
                like = self.entries[-1].ballot if self.entries else ZERO
                self.entries.append(record.entry(like))
            elif record.kind == RecordKind.PROMISE:
                self.promised = record.ballot(self.promised)
            elif record.kind == RecordKind.TRUNCATE:
                if record.seq > self.base.seq:
                    del self.entries[record.seq - self.first_seq :]
                else:
                    self._discard_up_to(Position(ZERO, record.seq - 1))
                    self._floating = True
            elif record.kind == RecordKind.BASE:
                self._discard_up_to(Position(record.ballot(ZERO), record.seq))
            elif record.kind == RecordKind.RECOVERY:
                self.recovering = bool(record.detail)
            elif record.kind == RecordKind.START:
                self._start(record.start())

    def _start(self, start: Start) -> None:
        """Handle a segment's start record, which matters only if the log starts in that segment."""
        first = not self._begun and self._segment > 1
        self._begun = True
        if first or start.anchor:
            self.promised = start.promised
            self.recovering = start.recovering
        if first or start.anchor or self._floating:
            self._discard_up_to(Position(start.ballot, start.last_seq))

    def _discard_up_to(self, base: Position) -> None:
        self.base = base
        self.entries.clear()
        self._floating = False

    @property
    def first_seq(self) -> int:
        """The first sequence that the log may hold."""
        return self.base.seq + 1

    @property
    def last_seq(self) -> int:
        """The last sequence of the log, or its base if it is empty."""
        return self.base.seq + len(self.entries)

    def ballot_at(self, seq: int) -> Ballot | None:
        """Return the ballot of an entry or of the base, or None if there is none."""
        if seq == self.base.seq:
            return self.base.ballot if seq else None
        return self.entries[seq - self.first_seq].ballot if self._holds(seq) else None

    def entry(self, seq: int) -> Entry:
        """Return the entry at a sequence.

        Raises:
            IndexError: the sequence is not in the log.
        """
        if not self._holds(seq):
            raise IndexError(
                f"sequence {seq} is outside the log, {self.first_seq} to {self.last_seq}"
            )
        return self.entries[seq - self.first_seq]

    def _holds(self, seq: int) -> bool:
        return self.first_seq <= seq <= self.last_seq
