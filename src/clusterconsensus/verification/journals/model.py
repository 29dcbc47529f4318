"""A minimal reference model of a journal's contents after a sequence of operations.

The checks compare the real journal with this model. The entries are synthetic: each payload repeats
a byte that is derived from the entry's sequence.
"""

from collections.abc import Sequence
from copy import copy

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.log import encode_configuration
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Position,
    Seat,
    Standing,
    incarnation,
)
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.storage.journal import Journal

DISK_ID = "0123456789abcdef0123456789abcdef"
DIRECTORY = "/var/member"
SEGMENT_BYTES = 8192
"""Small, so that a few entries need several segments."""


def ballot(instance: int, member_id: str = "a") -> Ballot:
    """Return a ballot of a member whose disk is ``DISK_ID``."""
    return Ballot(instance, incarnation(member_id, DISK_ID))


def entry(
    seq: int, instance: int = 1, payload: bytes = b"", kind: EntryKind = EntryKind.CHANGES
) -> Entry:
    """Return an entry created by the master of ballot ``instance``."""
    return Entry.make(seq, ballot(instance), kind, 1000.0 + seq, payload)


def entries(first: int, count: int, instance: int = 1, size_bytes: int = 10) -> tuple[Entry, ...]:
    """Return ``count`` entries of equal size, starting at sequence ``first``."""
    return tuple(
        entry(seq, instance, bytes([seq % 251 + 1]) * size_bytes)
        for seq in range(first, first + count)
    )


def configuration(seq: int, instance: int = 1) -> Entry:
    """Return a configuration entry with a single member."""
    seat = Seat("a", DISK_ID, "127.0.0.1:1", Standing.VOTER)
    return entry(
        seq, instance, encode_configuration(Configuration((seat,), seq - 1)), EntryKind.CONFIG
    )


class Forgotten(msgspec.Struct, frozen=True):
    """A compaction: the log now starts after ``base``."""

    base: Position


class Salvaged(msgspec.Struct, frozen=True):
    """A reset of a corrupt journal: the log is now empty and starts after ``base``."""

    base: Position


Operation = Persist | Forgotten | Salvaged
"""An operation on a journal."""


class Expected:
    """The log, promise and commit that a journal is expected to hold.

    Arguments:
        deeds: The operations since the journal was created.
    """

    def __init__(self, operations: Sequence[Operation] = ()) -> None:
        self.promised = ZERO
        self.log = DurableLog()
        self.commit = 0
        self.recovering = False
        for operation in operations:
            self.take(operation)

    def take(self, operation: Operation) -> None:
        """Apply one operation to the model."""
        if isinstance(operation, Forgotten):
            self.log = self.log.compacted(operation.base.seq)
            self.commit = max(self.commit, operation.base.seq)
            return
        if isinstance(operation, Salvaged):
            self.log, self.recovering = DurableLog(operation.base), True
            self.commit = operation.base.seq
            return
        if operation.promised is not None:
            self.promised = operation.promised
        self.log = self.log.after(operation)
        if operation.recovering is not None:
            self.recovering = operation.recovering
        self.commit = max(self.commit, self.log.base.seq, min(operation.commit, self.log.last_seq))

    def copy(self) -> Expected:
        """Return an independent copy."""
        return copy(self)

    def compacted(self, seq: int) -> list[Forgotten]:
        """Return every base that a partial or complete compaction up to ``seq`` may leave."""
        return [
            Forgotten(Position(held.ballot, held.seq))
            for held in self.log.entries
            if held.seq <= seq
        ]

    def matches(self, journal: Journal) -> bool:
        """Return whether a freshly opened journal has exactly the expected contents."""
        recovered = journal.recovered
        return (
            recovered.promised == self.promised
            and recovered.base == journal.base == self.log.base
            and recovered.recovering == self.recovering
            and recovered.last_seq == self.log.last_seq
            and recovered.runs == self.log.runs
            and [kept.seq for kept in recovered.configurations]
            == [kept.seq for kept in self.log.configurations]
            and read_all(journal) == [*self.log.entries]
        )


def read_all(journal: Journal, max_bytes: int = 4000) -> list[Entry]:
    """Return all entries of a journal, read in chunks of about ``max_bytes``."""
    found: list[Entry] = []
    first = journal.base.seq + 1
    while more := journal.read(first, 1 << 60, max_bytes):
        found += more
        first = more[-1].seq + 1
    return found
