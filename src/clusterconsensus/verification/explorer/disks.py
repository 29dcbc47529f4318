"""An immutable model of a member's disk: its log, its snapshot and its unsynced writes.

A snapshot is stored atomically. Its contents are not modelled, because the log determines the
applied state. Only the newest snapshot is kept, and the log may be compacted up to it, which is the
most that the protocol allows.
"""

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.events import SnapshotStored
from clusterconsensus.consensus.restart import known_commit
from clusterconsensus.consensus.types import NOWHERE, Ballot
from clusterconsensus.simulation.checkers.durable_log import DurableLog


class Disk(msgspec.Struct, frozen=True):
    """A member's durable state and unsynced writes."""

    promised: Ballot
    log: DurableLog
    commit_hint: int
    pending: tuple[Persist, ...] = ()
    """Unsynced batches, with their ticket numbers cleared."""
    snapshot: SnapshotStored | None = None
    """The newest snapshot, with its header."""
    lost: DurableLog | None = None
    """The log as it was before the corruption, while the member is recovering."""
    runs: int = 0
    """The number of starts during this recovery. Each uses a different nonce."""

    @property
    def snapshot_seq(self) -> int:
        return 0 if self.snapshot is None else self.snapshot.snapshot.seq

    def sync(self, batches: int) -> Disk:
        """Return the disk with this many pending batches made durable and the rest discarded."""
        promised, log, hint = self.promised, self.log, self.commit_hint
        lost, runs = self.lost, self.runs
        for batch in self.pending[:batches]:
            if batch.promised is not None:
                promised = batch.promised
            log = log.after(batch)
            hint = max(hint, batch.commit)
            if batch.recovering is False:
                lost, runs = None, 0
        return Disk(promised, log, hint, (), self.snapshot, lost, runs)

    def written(self) -> DurableLog:
        """Return the log as it will be once all writes are synced."""
        log = self.log
        for batch in self.pending:
            log = log.after(batch)
        return log

    def opened(self) -> Disk:
        """Return the disk after startup, which discards a log that conflicts with the snapshot."""
        log, newest = self.log, self.snapshot
        if newest is not None:
            position = newest.snapshot.position
            if log.ballot_at(position.seq) != position.ballot:
                log = DurableLog(position)
        id = None if newest is None else newest.snapshot
        hint = known_commit(self.commit_hint, log.last_seq, id)
        runs = self.runs + 1 if self.lost is not None else 0
        return msgspec.structs.replace(self, log=log, commit_hint=hint, runs=runs)

    def damaged(self) -> Disk:
        """Return the disk after log corruption: only the snapshot and the promise remain."""
        base = NOWHERE if self.snapshot is None else self.snapshot.snapshot.position
        lost = self.log
        if self.lost is not None and self.lost.last >= lost.last:
            lost = self.lost
        return Disk(self.promised, DurableLog(base), base.seq, (), self.snapshot, lost, self.runs)

    def holds(self, seq: int, ballot: Ballot) -> bool:
        """Return whether this disk counts as a copy of an entry.

        It does if the entry is durable in the log or the snapshot, or if the member lost the entry
        and cannot vote until it has recovered it.
        """
        if self.log.ballot_at(seq) == ballot or seq <= self.snapshot_seq:
            return True
        return self.lost is not None and self.lost.ballot_at(seq) == ballot
