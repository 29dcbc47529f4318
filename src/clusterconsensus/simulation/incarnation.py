"""Member incarnations as the checker sees them, and the record of corruption on their disks.

A machine outlives its incarnations: after its disk is wiped, it runs a new one.
"""

from collections.abc import Callable

from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import (
    Ballot,
    Configuration,
    EntryKind,
    Incarnation,
    member_id_of,
)
from clusterconsensus.simulation.checkers.durable_view import DurableView
from clusterconsensus.simulation.checkers.invariants import decode_configuration

DIRECTORY = "/data"
"""Each member's directory on its own disk."""


class Damage:
    """The files that a fault has corrupted and that are not yet repaired."""

    def __init__(self, starts: int) -> None:
        self.starts = starts
        """The machine's start count at the time of the corruption."""
        self.paths: dict[str, None] = {}


class MemberIncarnation:
    """One incarnation of a member: its durable state and, while it runs, its consensus core.

    Arguments:
        name: The incarnation's name.
        newest_snapshot: Returns the sequence of the newest snapshot on its disk.
    """

    def __init__(self, name: Incarnation, newest_snapshot: Callable[[], int]) -> None:
        self.name = name
        self.id = member_id_of(name)
        """The id of its member, and of its machine."""
        self._newest_snapshot = newest_snapshot
        self.replica: Replica | None = None
        self.durable_log = DurableView(DIRECTORY, name.partition("@")[2])
        self.belongs = False
        """Whether it has acknowledged an entry, so that its cluster id must be durable."""

    def __str__(self) -> str:
        return self.id

    @property
    def is_up(self) -> bool:
        return self.replica is not None

    @property
    def running(self) -> Replica:
        assert self.replica is not None
        return self.replica

    @property
    def local(self) -> ReplicaState:
        return self.running.local

    @property
    def durable_promise(self) -> Ballot:
        return self.durable_log.promised

    @property
    def durable_snapshot(self) -> int:
        return self._newest_snapshot()

    @property
    def recovering(self) -> bool:
        return self.durable_log.recovering

    def configuration(self) -> Configuration:
        """Return the latest configuration in the log, committed or not, or an empty one."""
        if self.replica is not None:
            return self.replica.local.log.configuration
        for entry in reversed(self.durable_log.entries):
            if entry.kind == EntryKind.CONFIG:
                return decode_configuration(entry.payload)
        return Configuration()
