"""An in-memory model of a member's disk, which loses unsynced writes in a crash.

The disk stores ``Persist`` batches atomically and in order. A crash loses all unsynced batches, or
a suffix of them. Snapshots are stored atomically, separately from the log.

``open`` models the recovery that ``runtime.snapshots.restore`` performs on real files.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.log import decode_configuration
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.restart import known_commit
from clusterconsensus.consensus.types import (
    NOWHERE,
    ZERO,
    Configuration,
    Entry,
    Incarnation,
    Position,
    SnapshotId,
)
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.util.checksum import crc32

KEPT_SNAPSHOTS = 2


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The header of a snapshot."""

    position: Position
    configuration_seq: int
    configuration: Configuration
    time: float
    checksum: int


class Content(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a snapshot: header, state, sessions and executed requests."""

    head: Head
    values: msgspec.Raw
    sessions: list[bytes]
    executed: list[tuple[int, int, int, str]]


_decode_content = msgspec.msgpack.Decoder(Content).decode


@dataclass(frozen=True)
class Snapshot:
    """A snapshot file."""

    id: SnapshotId
    data: bytes

    @staticmethod
    def make(content: Content) -> Snapshot:
        data = msgspec.msgpack.encode(content)
        return Snapshot(SnapshotId(content.head.position, len(data), crc32(data)), data)

    @property
    def seq(self) -> int:
        return self.id.seq

    @property
    def content(self) -> Content:
        return _decode_content(self.data)


class ModelDisk:
    """A member's durable state, unsynced writes and snapshots."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.promised = ZERO
        self.log = DurableLog()
        self.commit_hint = 0
        self.recovering = False
        self.acquaintances: tuple[Incarnation, ...] = ()
        """The members in the last configuration of the corrupt log."""
        self.lost: LostLog | None = None
        """The last position and the readable tail of the corrupt log."""
        self.lease_seconds = 0.0
        """How long after a restart the member must honour read leases that it granted."""
        self.pending: deque[Persist] = deque()
        self.snapshots: list[Snapshot] = []
        """Durable snapshots, oldest first."""
        self.arriving: SnapshotId | None = None
        self._chunks = bytearray()

    # -- the log

    @property
    def snapshot(self) -> Snapshot | None:
        """The newest snapshot, if any."""
        return self.snapshots[-1] if self.snapshots else None

    @property
    def snapshot_seq(self) -> int:
        return self.snapshots[-1].seq if self.snapshots else 0

    def sync(self, batches: int | None = None) -> int:
        """Make the oldest batches durable. Return the last one's ticket, or 0 if there are none."""
        ticket = 0
        count = len(self.pending) if batches is None else min(batches, len(self.pending))
        for _ in range(count):
            batch = self.pending.popleft()
            self._take(batch)
            ticket = batch.ticket
        return ticket

    def crash(self, kept: int) -> None:
        """Discard the unsynced batches after the first ``kept``, and any partial snapshot."""
        self.sync(kept)
        self.pending.clear()
        self.drop_chunks()

    def _take(self, batch: Persist) -> None:
        if batch.promised is not None:
            self.promised = batch.promised
        self.log = self.log.after(batch)
        for seq, entry in enumerate(batch.entries, self.log.last_seq - len(batch.entries) + 1):
            if entry.seq != seq:
                raise AssertionError(f"entry {entry} was written after sequence {seq - 1}")
        self.commit_hint = max(self.commit_hint, batch.commit)
        if batch.recovering is not None:
            self.recovering = batch.recovering
            self.lost = None

    def read(self, first: int, last: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return durable entries for a ``Load`` effect, or none if ``first`` was compacted."""
        taken: list[Entry] = []
        size = 0
        for entry in self.log.between(first, last):
            size += len(entry.payload)
            if taken and size > max_bytes:
                break
            taken.append(entry)
        return tuple(taken)

    def compact(self, seq: int, keep: Sequence[SnapshotId]) -> None:
        """Discard entries up to ``seq``, and snapshots except the newest two and ``keep``."""
        if seq > self.snapshot_seq:
            raise AssertionError(
                f"the log is compacted to {seq}, but the snapshot ends at {self.snapshot_seq} (S6)"
            )
        self.log = self.log.compacted(min(seq, self.log.last_seq))
        newest = self.snapshots[-KEPT_SNAPSHOTS:]
        self.snapshots = [held for held in self.snapshots if held in newest or held.id in keep]

    # -- snapshots

    def keep(self, snapshot: Snapshot) -> int:
        """Store a snapshot durably. Return the sequence of the previous one, or 0."""
        others = [held for held in self.snapshots if held.seq != snapshot.seq]
        self.snapshots = sorted([*others, snapshot], key=lambda held: held.seq)
        return max((held.seq for held in others if held.seq < snapshot.seq), default=0)

    def chunk(self, snapshot: SnapshotId, offset: int, max_bytes: int) -> bytes:
        """Return a chunk of a snapshot, or no bytes if the snapshot was deleted."""
        for held in self.snapshots:
            if held.id == snapshot:
                return held.data[offset : offset + max_bytes]
        return b""

    def drop_chunks(self) -> None:
        self.arriving = None
        self._chunks.clear()

    def add_chunk(self, snapshot: SnapshotId, offset: int, chunk: bytes) -> int:
        """Store a chunk of an incoming snapshot, and return the offset expected next."""
        if snapshot != self.arriving:
            self.drop_chunks()
            self.arriving = snapshot
        if offset == len(self._chunks):
            self._chunks += chunk
        return len(self._chunks)

    def complete(self) -> Snapshot | None:
        """Store and return the incoming snapshot if it is complete and its checksum is valid."""
        arriving = self.arriving
        if arriving is None or len(self._chunks) < arriving.size_bytes:
            return None
        data = bytes(self._chunks)
        self.drop_chunks()
        if crc32(data) != arriving.crc or len(data) != arriving.size_bytes:
            return None
        snapshot = Snapshot(arriving, data)
        self.keep(snapshot)
        return snapshot

    # -- startup and corruption

    def open(self) -> int:
        """Reconcile the log with the newest snapshot at startup, and return the known commit."""
        self.pending.clear()
        self.drop_chunks()
        newest = self.snapshot
        covered = newest.seq if newest is not None else 0
        if self.log.base.seq > covered or self.commit_hint > max(covered, self.log.last_seq):
            self.salvage()
        elif newest is not None and self.log.ballot_at(covered) != newest.id.position.ballot:
            # The crash came after the snapshot was stored, but before the log was discarded.
            self.log = DurableLog(newest.id.position)
        id = None if newest is None else newest.id
        self.commit_hint = known_commit(self.commit_hint, self.log.last_seq, id)
        return self.commit_hint

    def salvage(self, readable: int = 0) -> None:
        """Replace a corrupt log with an empty one that starts at the newest snapshot.

        The member keeps its promise and is marked as recovering. The last ``readable`` entries of
        the old log remain readable.
        """
        entries, last = self.log.entries, self.log.last
        tail = entries[len(entries) - readable :]
        if self.commit_hint > last.seq or (self.recovering and self.lost is None):
            self.lost = None  # the log once extended further, so its true end is unknown
        elif self.lost is None or last > self.lost.last:
            self.lost = LostLog(last, tail)
        for entry in self.log.configurations[-1:]:
            self.acquaintances = decode_configuration(entry.payload).everyone
        newest = self.snapshot
        self.log = DurableLog(newest.id.position if newest is not None else NOWHERE)
        self.commit_hint = self.log.base.seq
        self.recovering = True

    def lose_tail(self, count: int) -> None:
        """Remove the last ``count`` entries without leaving any evidence of the loss."""
        entries = self.log.entries
        self.log = DurableLog(self.log.base, entries[: max(0, len(entries) - count)])
