"""Events, as a person is told of them."""

from __future__ import annotations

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
    """One event of one member, at a time in seconds since the Unix epoch."""

    time: float
    member: str
    event: str
    """The name of its class."""
    level: Level
    text: str


def notice(time: float, member: str, event: ParticipantEvent) -> Notice:
    """What to tell of an event."""
    level, text = _told(event)
    return Notice(time=time, member=member, event=type(event).__name__, level=level, text=text)


def _told(event: ParticipantEvent) -> tuple[Level, str]:
    match event:
        case BecameMaster(ballot):
            return "info", f"leads, with ballot {ballot}"
        case LostMaster(reason):
            return "warning", f"leads no more: {reason}"
        case MasterChanged(master):
            return ("info", f"follows {master.id}") if master else ("warning", "hears no master")
        case MembershipChanged(configuration, committed):
            return "info", f"members{'' if committed else ', not committed yet'}: " + _named(
                configuration
            )
        case CatchUp(member, sequence, target):
            return "info", f"{member.id} is at {sequence} of {target}"
        case Removed():
            return "error", "was removed from the cluster"
        case SnapshotTaken(sequence, size):
            return "info", f"took a snapshot at {sequence}, {size} bytes"
        case SnapshotInstalled(sequence):
            return "info", f"got the whole state from the master, at {sequence}"
        case Recovered(sequence):
            return "info", f"is whole again, at {sequence}"
        case Trouble(code, detail):
            return "error", f"{code}: {detail}"
        case Committed(sequence):
            return "info", f"applied {sequence}"


def _named(configuration: Configuration) -> str:
    return ", ".join(
        seat.id if seat.standing is Standing.VOTER else f"{seat.id} ({seat.standing})"
        for seat in configuration.seats
    )
