"""Group commit: assigns ``Persist`` batches to segments and encodes one write per segment.

Everything is computed before the first write, so an invalid batch or a full disk fails without side
effects. Encoding takes the end of the journal (``JournalTail``) and the batches, and returns the
bytes of each write with the resulting tail.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from clusterconsensus.consensus.types import Ballot, Position
from clusterconsensus.errors import BrokenInvariantError
from clusterconsensus.storage.index import Extent
from clusterconsensus.storage.records import (
    ANCHOR,
    CLOSED,
    HEADER_BYTES,
    MAX_OWNER_BYTES,
    RECORD_BYTES,
    RECOVERING,
    Encoder,
    ballot_bytes,
    entry_bytes,
    file_seed,
    start_bytes,
    trailer_bytes,
)
lazy from clusterconsensus.consensus.effects import Persist

CLOSING_BYTES = 1024
"""Space reserved at the end of each segment, so that a clean close never needs a new segment."""


JOINED_BYTES = 1024 * 1024
"""The approximate size up to which buffers are joined for one system call."""

TRUNCATED = 0
RESET = -1
"""Like TRUNCATED, a marker used instead of an offset in ``Write.changes``."""


class JournalTail(msgspec.Struct, frozen=True):
    """The end of the journal: the write position and the state after the last batch.

    ``batch`` and ``chain`` are that batch's number and chained checksum. ``log`` is shared and must
    be copied before it is modified.
    """

    segment: int
    used_bytes: int
    batch: int
    chain: int
    promised: Ballot
    log: Extent
    commit: int
    recovering: bool

    @property
    def last_seq(self) -> int:
        return self.log.last_seq

    @property
    def is_blank(self) -> bool:
        """Whether the segment holds no batch yet."""
        return self.used_bytes == HEADER_BYTES


class PlannedWrite:
    """The batches of one write and their target segment.

    ``size_bytes`` is the required size of a new segment, or 0 for the current segment.
    """

    __slots__ = ("batches", "segment", "size_bytes")

    def __init__(self, segment: int, size_bytes: int) -> None:
        self.segment = segment
        self.size_bytes = size_bytes
        self.batches: list[Persist] = []


class Write(msgspec.Struct):
    """An encoded journal write, with the state changes to apply once it is durable.

    ``before`` is the previous end of the log, if this is the segment's first write. ``changes``
    holds ``(sequence, record offset)`` for each entry. The offset TRUNCATED means that the log now
    ends before the sequence; RESET means that it is empty and starts after the sequence.
    """

    segment: int
    offset: int
    chunks: list[bytes]
    after: JournalTail
    before: Position | None
    changes: list[tuple[int, int]]

    @property
    def size_bytes(self) -> int:
        return self.after.used_bytes - self.offset

    def joined(self) -> Iterator[bytes]:
        """Yield the bytes to write, joining small buffers without copying large payloads."""
        pending: list[bytes] = []
        size = 0
        for chunk in self.chunks:
            if pending and size + len(chunk) > JOINED_BYTES:
                yield b"".join(pending)
                pending = []
                size = 0
            pending.append(chunk)
            size += len(chunk)
        yield b"".join(pending)


def plan(
    tail: JournalTail,
    batches: Sequence[Persist],
    room_bytes: int,
    segment_bytes: int,
    ready: Mapping[int, int],
) -> list[PlannedWrite]:
    """Distribute batches over the current and new segments, with one write per segment.

    Arguments:
        room_bytes: The space left in the current segment.
        segment_bytes: The size of a new segment, unless a batch needs more.
        ready: The sizes of preallocated segments, by number.
    """
    promised = tail.promised
    log = tail.log.copy()
    group = PlannedWrite(tail.segment, 0)
    groups = [group]
    room = room_bytes - CLOSING_BYTES
    if tail.is_blank:
        room -= start_bytes(promised, log.last.ballot)
    for batch in batches:
        start = start_bytes(promised, log.last.ballot)
        size = 0
        if batch.promised is not None:
            promised = batch.promised
            size += ballot_bytes(promised)
        if batch.truncate_from is not None:
            log.truncate(batch.truncate_from)
            size += RECORD_BYTES
        if batch.base is not None:
            log.reset(batch.base)
            size += ballot_bytes(batch.base.ballot)
        for entry in batch.entries:
            log.add(entry.seq, entry.ballot)
            size += entry_bytes(entry)
        size += RECORD_BYTES * (batch.recovering is not None) + trailer_bytes(promised)
        if size > room:
            fixed = HEADER_BYTES + start + CLOSING_BYTES
            # If the current segment is still empty, recreate it larger instead of skipping it.
            unused = group is groups[0] and tail.is_blank and not group.batches
            number = group.segment if unused else group.segment + 1
            # A segment preallocated for a larger batch keeps its size.
            size_bytes = max(segment_bytes, fixed + size, ready.get(number, 0))
            group = PlannedWrite(number, size_bytes)
            groups.append(group)
            room = size_bytes - fixed
        group.batches.append(batch)
        room -= size
    return groups if groups[0].batches else groups[1:]


def _check_promise(promise: Ballot, before: Ballot) -> None:
    if promise < before:
        raise BrokenInvariantError(
            f"promises must not decrease: got promise {promise} after {before} (I-5)"
        )
    length = len(promise.owner.encode())
    if length > MAX_OWNER_BYTES:
        raise BrokenInvariantError(
            f"a promise cannot be written: its owner's name has {length} bytes; at most "
            f"{MAX_OWNER_BYTES} are possible"
        )


def _check_truncation(batch: Persist, commit: int) -> None:
    """Raise ``BrokenInvariantError`` if a batch truncates or resets the log illegally."""
    if batch.truncate_from is not None:
        if batch.base is not None:
            raise BrokenInvariantError(
                f"one batch must not both truncate the log from {batch.truncate_from} and reset "
                f"it to {batch.base}"
            )
        if batch.truncate_from <= commit:
            raise BrokenInvariantError(
                f"cannot truncate the log from {batch.truncate_from}: sequence {commit} is "
                "committed (I-7)"
            )
    elif batch.base is not None and batch.base.seq < commit:
        raise BrokenInvariantError(
            f"cannot reset the log to {batch.base}: sequence {commit} is committed (I-7)"
        )


def encode(tail: JournalTail, groups: Sequence[PlannedWrite], disk_id: str) -> list[Write]:
    """Encode the planned writes, in order.

    Raises:
        BrokenInvariantError: the batches are not a valid continuation of the log.
    """
    writes: list[Write] = []
    for group in groups:
        if group.size_bytes:
            tail = msgspec.structs.replace(tail, segment=group.segment, used_bytes=HEADER_BYTES)
        write = encode_write(tail, group.batches, disk_id)
        writes.append(write)
        tail = write.after
    return writes


def encode_write(tail: JournalTail, batches: Sequence[Persist], disk_id: str) -> Write:
    """Encode batches as one write to the current segment. Raises the errors of ``encode``."""
    promised = tail.promised
    log = tail.log.copy()
    commit = tail.commit
    recovering = tail.recovering
    encoder = _encoder(tail, disk_id)
    changes: list[tuple[int, int]] = []
    for batch in batches:
        if batch.promised is not None and batch.promised != promised:
            _check_promise(batch.promised, promised)
            promised = batch.promised
            encoder.promise(promised)
        _check_truncation(batch, commit)
        if batch.truncate_from is not None and batch.truncate_from <= log.last_seq:
            log.truncate(batch.truncate_from)
            changes.append((batch.truncate_from, TRUNCATED))
            encoder.truncate(batch.truncate_from)
        if batch.base is not None:
            log.reset(batch.base)
            changes.append((batch.base.seq, RESET))
            encoder.base(batch.base)
        for entry in batch.entries:
            if entry.seq != log.last_seq + 1:
                raise BrokenInvariantError(
                    f"entries must be consecutive: got entry {entry.seq} after {log.last_seq} (I-9)"
                )
            changes.append((entry.seq, encoder.offset))
            log.add(entry.seq, entry.ballot)
            encoder.entry(entry)
        if batch.recovering is not None and batch.recovering != recovering:
            recovering = batch.recovering
            encoder.recovery(recovering)
        last_seq = log.last_seq
        # Everything up to the base is committed.
        commit = max(commit, log.base.seq)
        # The commit index can be ahead of the local log. Clamp it, so that a stored hint beyond the
        # end of the log always indicates corruption.
        commit = max(commit, min(batch.commit, last_seq))
        encoder.trailer(last_seq, commit, promised)
    return _finish(tail, encoder, promised, log, commit, recovering, changes)


def encode_closing(tail: JournalTail, commit: int, disk_id: str) -> Write:
    """Encode the batch that marks a clean close."""
    commit = max(tail.commit, min(commit, tail.last_seq))
    encoder = _encoder(tail, disk_id)
    encoder.trailer(tail.last_seq, commit, tail.promised, CLOSED)
    return _finish(tail, encoder, tail.promised, tail.log, commit, tail.recovering, [])


def encode_anchor(number: int, promised: Ballot, base: Position, disk_id: str) -> bytes:
    """Encode the first batch of a new journal that replaces a corrupt one."""
    encoder = Encoder(file_seed(disk_id, number), HEADER_BYTES, 0, 0, base.seq)
    encoder.start(promised, base, ANCHOR)
    encoder.base(base)
    encoder.recovery(True)
    encoder.trailer(base.seq, base.seq, promised)
    return b"".join(encoder.chunks)


def _encoder(tail: JournalTail, disk_id: str) -> Encoder:
    seed = file_seed(disk_id, tail.segment)
    encoder = Encoder(seed, tail.used_bytes, tail.batch, tail.chain, tail.last_seq)
    if tail.is_blank:
        encoder.start(tail.promised, tail.log.last, RECOVERING if tail.recovering else 0)
    return encoder


def _finish(
    tail: JournalTail,
    encoder: Encoder,
    promised: Ballot,
    log: Extent,
    commit: int,
    recovering: bool,
    changes: list[tuple[int, int]],
) -> Write:
    after = JournalTail(
        tail.segment,
        encoder.offset,
        encoder.number,
        encoder.chain,
        promised,
        log,
        commit,
        recovering,
    )
    before = tail.log.last if tail.is_blank else None
    return Write(tail.segment, tail.used_bytes, encoder.chunks, after, before, changes)
