"""Describes participant events in text for operators."""

from typing import Literal

import msgspec

from clusterconsensus.consensus.types import Configuration, Standing
from clusterconsensus.runtime.status import (
    BecameMaster,
    CatchUp,
    Committed,
    LostMaster,
    MasterChanged,
    MembershipChanged,
    ParticipantEvent,
    Recovered,
    Removed,
    SnapshotInstalled,
    SnapshotTaken,
    Trouble,
)

Level = Literal["error", "warning", "info"]


class Notice(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one member's event, with its Unix time."""

    time: float
    member: str
    event: str
    """The name of the event's class."""
    level: Level
    text: str


def notice(time: float, member: str, event: ParticipantEvent) -> Notice:
    """Return the notice that describes an event."""
    level, text = _describe(event)
    return Notice(time=time, member=member, event=type(event).__name__, level=level, text=text)


def _describe(event: ParticipantEvent) -> tuple[Level, str]:
    match event:
        case BecameMaster(ballot):
            return "info", f"became master with ballot {ballot}"
        case LostMaster(reason):
            return "warning", f"is no longer master: {reason}"
        case MasterChanged(master):
            return ("info", f"follows {master.id}") if master else ("warning", "has no master")
        case MembershipChanged(configuration, committed):
            return "info", f"members{'' if committed else ', not committed yet'}: " + _member_list(
                configuration
            )
        case CatchUp(member, sequence, target):
            return "info", f"{member.id} has caught up to sequence {sequence} of {target}"
        case Removed():
            return "error", "was removed from the cluster"
        case SnapshotTaken(sequence, size):
            return "info", f"took a snapshot at sequence {sequence}, {size} bytes"
        case SnapshotInstalled(sequence):
            return "info", f"installed a snapshot from the master at sequence {sequence}"
        case Recovered(sequence):
            return "info", f"has recovered its lost data, up to sequence {sequence}"
        case Trouble(code, detail):
            return "error", f"{code}: {detail}"
        case Committed(sequence):
            return "info", f"applied sequence {sequence}"


def _member_list(configuration: Configuration) -> str:
    return ", ".join(
        seat.id if seat.standing is Standing.VOTER else f"{seat.id} ({seat.standing})"
        for seat in configuration.seats
    )
