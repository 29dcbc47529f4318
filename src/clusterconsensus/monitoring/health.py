"""What a status means: whether a member lives, whether it can serve, and what somebody should know.

One place for it, so that probes, the page and the commands never disagree. Each finding is one
sentence that a person understands without having read the protocol.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import Role, Standing
from clusterconsensus.runtime.logger import duration
from clusterconsensus.runtime.monitors.quorum_monitor import SILENT_SECONDS
from clusterconsensus.runtime.status import Status

BEHIND_ENTRIES = 10_000
QUOTA_WARNING_PERCENT = 80

SLOW_SECONDS = 1.0
CERTIFICATE_SECONDS = 7 * 86_400.0
CERTIFICATE_PART = 0.2
"""A certificate that has less left than this, and than this part of its time, should have been
renewed."""


class Finding(msgspec.Struct, frozen=True):
    """Something that somebody should know: an ``error`` needs a person now, a ``warning`` soon."""

    level: Literal["error", "warning"]
    text: str


def why_not_alive(status: Status) -> str:
    """What only a new start of the process can end; empty if there is nothing."""
    if status.stopped:
        return f"it has stopped: {status.stopped}"
    if status.diverged:
        return "its state differs from the majority's"
    return ""


def why_not_ready(status: Status) -> str:
    """What keeps a member from serving, as far as it can tell without asking anybody; empty if
    there is nothing."""
    if trouble := why_not_alive(status):
        return trouble
    if status.role is Role.REMOVED:
        return "it was removed from its cluster"
    if status.role is Role.UNJOINED and not status.recovering:
        return "it belongs to no cluster yet"
    if status.recovering:
        return "it has lost data and gets it back from the others"
    if status.master is None:
        return f"no master for {duration(status.master_unchanged_seconds)}"
    return ""


def findings(status: Status) -> list[Finding]:
    """What one member knows of trouble, the worst first; of the others, if it leads."""
    found: list[Finding] = []
    name = status.member.id
    serious = status.role is not Role.UNJOINED and not status.recovering
    if why := why_not_ready(status):
        if status.obstacle:
            is_new = status.role is Role.UNJOINED and not status.recovering
            why = status.obstacle if is_new else f"{why}: {status.obstacle}"
        found.append(Finding("error" if serious else "warning", f"{name}: {why}"))
    if status.rival and status.rival != status.obstacle:
        found.append(Finding("error", f"{name}: {status.rival}"))
    if status.disk_full:
        found.append(Finding("error", f"{name}: its disk is full"))
    if status.out_of_files:
        limit = "raise the limit (ulimit -n, LimitNOFILE)"
        found.append(Finding("error", f"{name}: its process has too many open files: {limit}"))
    if status.sync_seconds > SLOW_SECONDS:
        waits = duration(status.sync_seconds)
        found.append(Finding("error", f"{name}: its disk has not finished a write for {waits}"))
    if status.snapshot_trouble:
        why = f"no snapshot can be taken, and its log grows: {status.snapshot_trouble}"
        found.append(Finding("error", f"{name}: {why}"))
    if (percent := status.store.get("quota_used_percent", 0)) > QUOTA_WARNING_PERCENT:
        found.append(Finding("warning", f"{name}: the store uses {percent} % of its quota"))
    found += _of_certificate(status)
    if status.role is Role.MASTER:
        found += _of_others(status)
    # What was found is told until the process ends, also when it is mended.
    now = "damaged" if status.recovering else "whole again, and was damaged since its start"
    found += [Finding("warning", f"{name}: {now}: {damage}") for damage in status.damage]
    return found


def _of_certificate(status: Status) -> list[Finding]:
    seconds = status.transport.get("now_certificate_seconds")
    if seconds is None:
        return []
    name, whole = status.member.id, status.transport["now_certificate_whole_seconds"]
    if seconds <= 0:
        text = f"{name}: its certificate has expired {duration(-seconds)} ago: replace the files"
        return [Finding("error", text)]
    if seconds < min(CERTIFICATE_SECONDS, CERTIFICATE_PART * whole):
        return [Finding("warning", f"{name}: its certificate expires in {duration(seconds)}")]
    return []


def _of_others(status: Status) -> list[Finding]:
    found: list[Finding] = []
    voters = [seat.id for seat in status.members if seat.standing is Standing.VOTER]
    away = {
        name: silent
        for name, silent in status.followers_seconds.items()
        if silent > SILENT_SECONDS and any(seat.id == name for seat in status.members)
    }
    for name, silent in away.items():
        found.append(Finding("error", f"{name} has not answered the master for {duration(silent)}"))
    living = sum(name not in away for name in voters)
    if away and living <= majority_size(len(voters)):
        found.append(
            Finding(
                "error",
                f"{living} of {len(voters)} voters are left: if one more goes, nothing can be "
                "changed",
            )
        )
    for name, entries in status.behind().items():
        if name not in away and entries > BEHIND_ENTRIES:
            lacks = f"{entries:,} entries".replace(",", " ")
            found.append(Finding("warning", f"{name} lacks {lacks}, and is catching up"))
    return found
