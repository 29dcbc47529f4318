"""What a running member consists of, and how its parts reach each other."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from clusterconsensus.consensus import events
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.types import Incarnation, Member
from clusterconsensus.errors import DiskFullError, RemovedError
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.envelope import EnvelopeValidator
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.logger import MemberLog
from clusterconsensus.runtime.messenger import Messenger
from clusterconsensus.runtime.replay.recorder import Recorder
from clusterconsensus.runtime.status import ParticipantEvent
from clusterconsensus.runtime.worker import Worker
from clusterconsensus.settings import Settings
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.snapshot_store import SnapshotStore
from clusterconsensus.transport.base import Transport


@dataclass(frozen=True)
class MemberComponents:
    """What ``startup`` makes from a directory, and a driver ties together."""

    cluster: str
    member: Member
    settings: Settings
    environment: Environment
    transport: Transport
    journal: Journal
    replica: Replica
    applier: Applier
    envelopes: EnvelopeValidator
    directory: str
    store: SnapshotStore
    older_seq: int
    """What the snapshot before the newest one covers, 0 if there is none."""
    damage: tuple[str, ...]
    """What the start found damaged."""
    writer: Worker
    reader: Worker
    archiver: Worker
    """Writes snapshots."""
    logger: MemberLog
    expected: tuple[Member, ...]
    """The list of members that this one was given, sorted by id; empty if there is none."""
    join: Callable[[str], None]
    """Makes the id of the cluster that took this member in durable; blocks."""
    found: Callable[[str], None]
    """Makes the id of the cluster that is founded here durable; blocks."""
    note_alone: Callable[[bool], None]
    """Makes durable whether this member is the only voter; blocks."""
    founding: Callable[[], bool]
    """Whether this member's cluster, if it has one, was founded here."""
    recorder: Recorder | None = None
    """Records checkpoints for the replay check; None for the library's own states."""


class Host(Protocol):
    """The running member, as its parts see it: the ``Driver``."""

    parts: MemberComponents
    settings: Settings
    messenger: Messenger
    leader: Incarnation | None
    """Whom requests are sent to: ITSELF if this member leads, None if nobody does."""
    shortage: DiskFullError | None
    """What a write is waiting for: space, or open files."""
    first_number: int
    """From where requests are numbered: another one in each run of a member, so that a late answer
    to an earlier run fits no request of this one (C-25)."""

    def clock(self) -> float:
        """Monotonic seconds."""

    def enter(self, event: events.Event, /) -> None:
        """Put an event into the core's inbox, for whichever turn is next."""

    def post(self, event: events.Event) -> None:
        """The same, and ask for a turn."""

    def wake(self) -> None:
        """Ask for a turn."""

    def publish(self, event: ParticipantEvent) -> None:
        """Tell the application."""

    def fail(self, error: Exception) -> None:
        """Stop for good: the member cannot go on with this."""

    def note_shortage(self, error: DiskFullError | None) -> None:
        """Something waits for space, or for open files; or (None) nothing does any more."""

    def why_no_master(self) -> str:
        """Why nobody leads, as far as it is known; empty otherwise."""

    def follow(self, leader: Incarnation | None) -> None:
        """Requests are sent to this one from now on."""

    def on_installed(self) -> None:
        """The state is that of a snapshot now."""

    def on_removed(self, error: RemovedError) -> None:
        """This member belongs to its cluster no more: whoever waits here is told."""
