"""The state of one member in the explorer.

A ``MemberState`` describes a member between two events: its frozen core, its disk, and the highest
promise that it has revealed in a message. States are interned, so equal states are one object with
one number.
"""

from clusterconsensus.consensus.election import Phase
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.types import (
    Ballot,
)
from clusterconsensus.verification.explorer.disks import Disk
from clusterconsensus.verification.explorer.freezing import Frozen


class MemberState:
    """The state of a member between two events. ``number`` is its index among all such states."""

    __slots__ = (
        "ballot",
        "can_beat",
        "can_keep",
        "can_stand",
        "disk",
        "frozen",
        "leads",
        "log",
        "number",
        "place",
        "probes",
        "said",
        "stands",
    )

    def __init__(
        self, number: int, place: int, frozen: Frozen, disk: Disk, said: Ballot, replica: Replica
    ) -> None:
        self.number = number
        self.place = place
        self.frozen = frozen
        self.disk = disk
        self.said = said
        """The highest promise that the member has revealed in a message."""
        self.log = disk.written()
        self.leads = replica.local.leads
        self.ballot = replica.master.ballot
        self.can_beat = self.leads and replica.master.started
        candidacy = replica.election.candidacy
        self.stands = candidacy is not None
        self.probes = candidacy is not None and candidacy.phase is Phase.PROBING
        self.can_stand = not self.leads and not self.probes
        self.can_keep = replica.local.applied > disk.snapshot_seq
        """Whether the member has applied entries since its last snapshot."""
