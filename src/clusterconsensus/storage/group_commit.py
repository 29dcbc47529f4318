"""Group commit: from many ``Persist`` units to the bytes of one write, and to its segment.

Everything here is computed before anything is written, so that a unit which does not continue the
log, or a disk without space, is a refusal that leaves no trace. The end of the log is a
``JournalTail``;
encoding turns one tip and some units into the bytes of each write and the tip behind it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from clusterconsensus.consensus.types import Ballot, Position
from clusterconsensus.errors import BrokenInvariantError
from clusterconsensus.storage.index import Extent
from clusterconsensus.storage.records import (
    ANCHOR,
    CLOSED,
    HEADER_BYTES,
    MOST_OWNER_BYTES,
    RECORD_BYTES,
    RECOVERING,
    Encoder,
    ballot_bytes,
    entry_bytes,
    file_seed,
    start_bytes,
    trailer_bytes,
)

if TYPE_CHECKING:
    from clusterconsensus.consensus.effects import Persist

CLOSING_BYTES = 1024
"""Kept free at the end of each segment, so that closing in good order never needs a new one."""


AT_ONCE_BYTES = 1024 * 1024
"""About how much of a write is joined, to be handed to the system at once."""

TRUNCATED = 0
RESET = -1
"""In place of an entry's offset."""


class JournalTail(msgspec.Struct, frozen=True):
    """Where the journal ends: the segment and the offset behind the last batch, that batch's number
    and chain, and what all batches amount to. ``log`` is shared: to change it, copy it."""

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
    """The units of one write and their segment; ``size_bytes`` is 0 for the current one, else how
    large the fresh one must be."""

    __slots__ = ("batches", "segment", "size_bytes")

    def __init__(self, segment: int, size_bytes: int) -> None:
        self.segment = segment
        self.size_bytes = size_bytes
        self.batches: list[Persist] = []


class Write(msgspec.Struct):
    """One write, and what is true once it is durable.

    ``before`` is where the log ended if the write opens its segment. ``changes`` holds, for each
    entry, its sequence and its record's offset; with TRUNCATED the log ends before the sequence,
    with RESET it is empty, and begins behind the sequence.
    """

    segment: int
    offset: int
    pieces: list[bytes]
    after: JournalTail
    before: Position | None
    changes: list[tuple[int, int]]

    @property
    def size_bytes(self) -> int:
        return self.after.used_bytes - self.offset

    def joined(self) -> Iterator[bytes]:
        """The bytes in few pieces. Large payloads are not copied for it."""
        waiting: list[bytes] = []
        size = 0
        for piece in self.pieces:
            if waiting and size + len(piece) > AT_ONCE_BYTES:
                yield b"".join(waiting)
                waiting, size = [], 0
            waiting.append(piece)
            size += len(piece)
        yield b"".join(waiting)


def plan(
    tip: JournalTail,
    batches: Sequence[Persist],
    room_bytes: int,
    segment_bytes: int,
    ready: Mapping[int, int],
) -> list[PlannedWrite]:
    """Share units out among segments.

    Arguments:
        room_bytes: What is left in the current segment.
        segment_bytes: The usual size of a segment; one for a larger unit is larger.
        ready: The sizes of segments that are already made.
    """
    promised, log = tip.promised, tip.log.copy()
    group = PlannedWrite(tip.segment, 0)
    groups = [group]
    room = room_bytes - CLOSING_BYTES
    if tip.is_blank:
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
            # A segment without a single write is not left behind but made again, larger.
            unused = group is groups[0] and tip.is_blank and not group.batches
            number = group.segment if unused else group.segment + 1
            # One that was made earlier for a larger unit stays as large as it is.
            size_bytes = max(segment_bytes, fixed + size, ready.get(number, 0))
            group = PlannedWrite(number, size_bytes)
            groups.append(group)
            room = size_bytes - fixed
        group.batches.append(batch)
        room -= size
    return groups if groups[0].batches else groups[1:]


def _check_promise(promise: Ballot, before: Ballot) -> None:
    if promise < before:
        raise BrokenInvariantError(f"promise {promise} after {before} (I-5)")
    length = len(promise.owner.encode())
    if length > MOST_OWNER_BYTES:
        raise BrokenInvariantError(
            f"a promise cannot be written: its owner's name has {length} bytes; at most "
            f"{MOST_OWNER_BYTES} are possible"
        )


def _check_beginning(batch: Persist, commit: int) -> None:
    """Whether a unit may truncate or reset the log as it does."""
    if batch.truncate_from is not None:
        if batch.base is not None:
            raise BrokenInvariantError(
                f"one unit cuts the log off from {batch.truncate_from} on and gives it up at "
                f"{batch.base}"
            )
        if batch.truncate_from <= commit:
            raise BrokenInvariantError(
                f"the log is cut off from {batch.truncate_from} on, though {commit} is "
                "known to be chosen (I-7)"
            )
    elif batch.base is not None and batch.base.seq < commit:
        raise BrokenInvariantError(
            f"the log is given up at {batch.base}, though {commit} is known to be chosen (I-7)"
        )


def encode(tip: JournalTail, groups: Sequence[PlannedWrite], disk_id: str) -> list[Write]:
    """The bytes of each group.

    Raises:
        BrokenInvariantError: the units do not continue the log; naming the rule (I-5, I-7, I-9).
    """
    writes: list[Write] = []
    for group in groups:
        if group.size_bytes:
            tip = msgspec.structs.replace(tip, segment=group.segment, used_bytes=HEADER_BYTES)
        write = encode_write(tip, group.batches, disk_id)
        writes.append(write)
        tip = write.after
    return writes


def encode_write(tip: JournalTail, batches: Sequence[Persist], disk_id: str) -> Write:
    """The bytes of units that go to the tip's segment. Raises as ``encode``."""
    promised, log, commit, recovering = tip.promised, tip.log.copy(), tip.commit, tip.recovering
    encoder = _encoder(tip, disk_id)
    changes: list[tuple[int, int]] = []
    for batch in batches:
        if batch.promised is not None and batch.promised != promised:
            _check_promise(batch.promised, promised)
            promised = batch.promised
            encoder.promise(promised)
        _check_beginning(batch, commit)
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
                raise BrokenInvariantError(f"entry {entry.seq} after {log.last_seq} (I-9)")
            changes.append((entry.seq, encoder.offset))
            log.add(entry.seq, entry.ballot)
            encoder.entry(entry)
        if batch.recovering is not None and batch.recovering != recovering:
            recovering = batch.recovering
            encoder.recovery(recovering)
        last_seq = log.last_seq
        # What a base covers is chosen.
        commit = max(commit, log.base.seq)
        # A hint may run ahead of the log only until the missing entries come: kept within it, a
        # hint beyond the log is always a sign of damage (C-7).
        commit = max(commit, min(batch.commit, last_seq))
        encoder.trailer(last_seq, commit, promised)
    return _finish(tip, encoder, promised, log, commit, recovering, changes)


def encode_closing(tip: JournalTail, commit: int, disk_id: str) -> Write:
    """The bytes of the batch that notes an orderly end."""
    commit = max(tip.commit, min(commit, tip.last_seq))
    encoder = _encoder(tip, disk_id)
    encoder.trailer(tip.last_seq, commit, tip.promised, CLOSED)
    return _finish(tip, encoder, tip.promised, tip.log, commit, tip.recovering, [])


def encode_anchor(number: int, promised: Ballot, base: Position, disk_id: str) -> bytes:
    """What a segment begins with at which a new journal begins, recovering from damage (W4)."""
    encoder = Encoder(file_seed(disk_id, number), HEADER_BYTES, 0, 0, base.seq)
    encoder.start(promised, base, ANCHOR)
    encoder.base(base)
    encoder.recovery(True)
    encoder.trailer(base.seq, base.seq, promised)
    return b"".join(encoder.pieces)


def _encoder(tip: JournalTail, disk_id: str) -> Encoder:
    seed = file_seed(disk_id, tip.segment)
    encoder = Encoder(seed, tip.used_bytes, tip.batch, tip.chain, tip.last_seq)
    if tip.is_blank:
        encoder.start(tip.promised, tip.log.last, RECOVERING if tip.recovering else 0)
    return encoder


def _finish(
    tip: JournalTail,
    encoder: Encoder,
    promised: Ballot,
    log: Extent,
    commit: int,
    recovering: bool,
    changes: list[tuple[int, int]],
) -> Write:
    after = JournalTail(
        tip.segment,
        encoder.offset,
        encoder.number,
        encoder.chain,
        promised,
        log,
        commit,
        recovering,
    )
    before = tip.log.last if tip.is_blank else None
    return Write(tip.segment, tip.used_bytes, encoder.pieces, after, before, changes)
