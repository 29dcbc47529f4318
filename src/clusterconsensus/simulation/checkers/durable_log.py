"""A minimal reference model of the log on disk, and of how a ``Persist`` changes it.

The core harness and the explorer store their logs in it, and the journal is compared with it.
"""

from itertools import groupby
from operator import attrgetter

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.types import NOWHERE, ZERO, Ballot, Entry, EntryKind, Position


class DurableLog(msgspec.Struct, frozen=True):
    """An immutable log that holds the entries after ``base``."""

    base: Position = NOWHERE
    entries: tuple[Entry, ...] = ()

    @property
    def last_seq(self) -> int:
        return self.base.seq + len(self.entries)

    @property
    def last(self) -> Position:
        """The position of the last entry, or the base if the log is empty."""
        return Position(self.ballot_at(self.last_seq) or ZERO, self.last_seq)

    def entry(self, seq: int) -> Entry | None:
        """Return the entry at ``seq``, or None if it is outside the log."""
        index = seq - self.base.seq - 1
        return self.entries[index] if 0 <= index < len(self.entries) else None

    def ballot_at(self, seq: int) -> Ballot | None:
        """Return the ballot of the entry or the base at ``seq``, or None."""
        if seq == self.base.seq:
            return self.base.ballot
        entry = self.entry(seq)
        return None if entry is None else entry.ballot

    def between(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries from ``first`` to ``last``, or none if ``first`` was compacted."""
        if first <= self.base.seq:
            return ()
        return self.entries[first - self.base.seq - 1 : max(0, last - self.base.seq)]

    @property
    def runs(self) -> list[tuple[int, Ballot]]:
        """The first sequence and the ballot of each run of entries with the same ballot."""
        runs = groupby(self.entries, attrgetter("ballot"))
        return [(next(run).seq, ballot) for ballot, run in runs]

    @property
    def configurations(self) -> list[Entry]:
        """The CONFIG entries."""
        return [entry for entry in self.entries if entry.kind == EntryKind.CONFIG]

    def after(self, batch: Persist) -> DurableLog:
        """Return the log that results from writing a batch."""
        base, entries = self.base, self.entries
        if batch.truncate_from is not None:
            entries = entries[: batch.truncate_from - base.seq - 1]
        if batch.base is not None:
            base, entries = batch.base, ()
        return DurableLog(base, entries + batch.entries)

    def compacted(self, seq: int) -> DurableLog:
        """Return the log without the entries up to ``seq``."""
        ballot = self.ballot_at(seq)
        if seq <= self.base.seq or ballot is None:
            return self
        return DurableLog(Position(ballot, seq), self.entries[seq - self.base.seq :])
