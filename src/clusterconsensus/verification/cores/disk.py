"""The disk of a simulated member: it forgets what was not synced. It keeps whole ``Persist``
batches in order; a crash loses the batches that no sync has covered, all of them or from some point
on. Snapshots lie beside the log: one is there as a whole or not at all.

What a start makes of all this is told by ``open``, which does what ``runtime.restore`` does with
real files.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from clusterconsensus.checksum import crc32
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
from clusterconsensus.verification.durable_log import DurableLog

KEPT_SNAPSHOTS = 2


class Head(msgspec.Struct, frozen=True, array_like=True):
    """What stands at the head of a snapshot."""

    position: Position
    configuration_seq: int
    configuration: Configuration
    time: float
    checksum: int


class Content(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot: its head, and what the state machine and its sessions were."""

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
    """What is durable, what was written and not synced, and the snapshots."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.promised = ZERO
        self.log = DurableLog()
        self.commit_hint = 0
        self.recovering = False
        self.acquaintances: tuple[Incarnation, ...] = ()
        """Who had a seat by the log that was damaged."""
        self.lost: LostLog | None = None
        """How that log ended."""
        self.lease_seconds = 0.0
        """For how long what it acknowledged may bind it after a restart."""
        self.pending: deque[Persist] = deque()
        self.snapshots: list[Snapshot] = []
        """The durable ones, oldest first."""
        self.arriving: SnapshotId | None = None
        self._pieces = bytearray()

    # -- the log

    @property
    def snapshot(self) -> Snapshot | None:
        """The newest one."""
        return self.snapshots[-1] if self.snapshots else None

    @property
    def snapshot_seq(self) -> int:
        return self.snapshots[-1].seq if self.snapshots else 0

    def sync(self, batches: int | None = None) -> int:
        """Make the oldest batches durable; returns the ticket of the last one, 0 for none."""
        ticket = 0
        count = len(self.pending) if batches is None else min(batches, len(self.pending))
        for _ in range(count):
            batch = self.pending.popleft()
            self._take(batch)
            ticket = batch.ticket
        return ticket

    def crash(self, kept: int) -> None:
        """Lose the unsynced batches but the first ``kept``, and an unfinished snapshot."""
        self.sync(kept)
        self.pending.clear()
        self.drop_pieces()

    def _take(self, batch: Persist) -> None:
        if batch.promised is not None:
            self.promised = batch.promised
        self.log = self.log.after(batch)
        for seq, entry in enumerate(batch.entries, self.log.last_seq - len(batch.entries) + 1):
            if entry.seq != seq:
                raise AssertionError(f"entry {entry} written behind {seq - 1}")
        self.commit_hint = max(self.commit_hint, batch.commit)
        if batch.recovering is not None:
            self.recovering = batch.recovering
            self.lost = None

    def read(self, first: int, last: int, max_bytes: int) -> tuple[Entry, ...]:
        """Entries that are durable, as ``Load`` asks for them; none if the first is gone."""
        taken: list[Entry] = []
        size = 0
        for entry in self.log.between(first, last):
            size += len(entry.payload)
            if taken and size > max_bytes:
                break
            taken.append(entry)
        return tuple(taken)

    def compact(self, seq: int, keep: Sequence[SnapshotId]) -> None:
        """Forget entries up to a sequence, and snapshots but the newest two and these (S6)."""
        if seq > self.snapshot_seq:
            raise AssertionError(
                f"{seq} is forgotten, the snapshot covers {self.snapshot_seq} (S6)"
            )
        self.log = self.log.compacted(min(seq, self.log.last_seq))
        newest = self.snapshots[-KEPT_SNAPSHOTS:]
        self.snapshots = [held for held in self.snapshots if held in newest or held.id in keep]

    # -- snapshots

    def keep(self, snapshot: Snapshot) -> int:
        """A snapshot is durable; returns what the newest one before it covers, 0 for none."""
        others = [held for held in self.snapshots if held.seq != snapshot.seq]
        self.snapshots = sorted([*others, snapshot], key=lambda held: held.seq)
        return max((held.seq for held in others if held.seq < snapshot.seq), default=0)

    def piece(self, snapshot: SnapshotId, offset: int, max_bytes: int) -> bytes:
        """A piece of a snapshot, nothing if it is gone."""
        for held in self.snapshots:
            if held.id == snapshot:
                return held.data[offset : offset + max_bytes]
        return b""

    def drop_pieces(self) -> None:
        self.arriving = None
        self._pieces.clear()

    def add_piece(self, snapshot: SnapshotId, offset: int, piece: bytes) -> int:
        """Keep a piece of a snapshot that comes; returns which offset is wanted next."""
        if snapshot != self.arriving:
            self.drop_pieces()
            self.arriving = snapshot
        if offset == len(self._pieces):
            self._pieces += piece
        return len(self._pieces)

    def complete(self) -> Snapshot | None:
        """If all pieces are there: the snapshot is checked, made durable and given its name."""
        arriving = self.arriving
        if arriving is None or len(self._pieces) < arriving.size_bytes:
            return None
        data = bytes(self._pieces)
        self.drop_pieces()
        if crc32(data) != arriving.crc or len(data) != arriving.size_bytes:
            return None
        snapshot = Snapshot(arriving, data)
        self.keep(snapshot)
        return snapshot

    # -- starts and damage

    def open(self) -> int:
        """What a start finds, brought into agreement; returns the commit to begin with."""
        self.pending.clear()
        self.drop_pieces()
        newest = self.snapshot
        covered = newest.seq if newest is not None else 0
        if self.log.base.seq > covered or self.commit_hint > max(covered, self.log.last_seq):
            self.salvage()
        elif newest is not None and self.log.ballot_at(covered) != newest.id.position.ballot:
            # The snapshot became durable and the crash came before the log gave way to it (S4).
            self.log = DurableLog(newest.id.position)
        id = None if newest is None else newest.id
        self.commit_hint = known_commit(self.commit_hint, self.log.last_seq, id)
        return self.commit_hint

    def salvage(self, readable: int = 0) -> None:
        """The log is lost: it begins anew at the newest snapshot, with the promise and without a
        vote (W4). The last ``readable`` entries are whole."""
        entries, last = self.log.entries, self.log.last
        tail = entries[len(entries) - readable :]
        if self.commit_hint > last.seq or (self.recovering and self.lost is None):
            self.lost = None  # more is known to be chosen, or was acknowledged: nobody knows what
        elif self.lost is None or last > self.lost.last:
            self.lost = LostLog(last, tail)
        for entry in self.log.configurations[-1:]:
            self.acquaintances = decode_configuration(entry.payload).everyone
        newest = self.snapshot
        self.log = DurableLog(newest.id.position if newest is not None else NOWHERE)
        self.commit_hint = self.log.base.seq
        self.recovering = True

    def lose_tail(self, count: int) -> None:
        """The last entries are gone, and no record tells of them any more."""
        entries = self.log.entries
        self.log = DurableLog(self.log.base, entries[: max(0, len(entries) - count)])
