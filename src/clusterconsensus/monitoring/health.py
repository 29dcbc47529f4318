"""Derives liveness, readiness and a list of problems from a member's status.

The probes, the admin page and the commands all use this module, so they never disagree. Each
finding is one sentence that needs no knowledge of the protocol.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import Role, Standing
from clusterconsensus.runtime.logger import duration
from clusterconsensus.runtime.monitors.clock_monitor import describe_skews
from clusterconsensus.runtime.monitors.quorum_monitor import SILENT_SECONDS
from clusterconsensus.runtime.status import Status

BEHIND_ENTRIES = 10_000
QUOTA_WARNING_PERCENT = 80

SLOW_SECONDS = 1.0
CERTIFICATE_SECONDS = 7 * 86_400.0
CERTIFICATE_PART = 0.2
"""A certificate is due for renewal when its remaining time is below both ``CERTIFICATE_SECONDS``
and this fraction of its lifetime.
"""


class Finding(msgspec.Struct, frozen=True):
    """A problem for an operator. An ``error`` needs action now, a ``warning`` soon."""

    level: Literal["error", "warning"]
    text: str


def why_not_alive(status: Status) -> str:
    """Return why the process must be restarted, or an empty string if it need not be."""
    if status.stopped:
        return f"it has stopped: {status.stopped}"
    return ""


def why_not_ready(status: Status) -> str:
    """Return why a member cannot serve, judging by its local status alone, or an empty string."""
    if reason := why_not_alive(status):
        return reason
    if status.role is Role.REMOVED:
        return "it was removed from its cluster"
    if status.role is Role.UNJOINED and not status.recovering:
        return "it belongs to no cluster yet"
    if status.recovering:
        return "it has lost data and is recovering it from the other members"
    if status.diverged:
        return f"it serves no reads until it is repaired: {status.divergence or 'it has diverged'}"
    if status.master is None:
        return f"no master for {duration(status.master_unchanged_seconds)}"
    return ""


def findings(status: Status) -> list[Finding]:
    """Return a member's problems, the most serious first. A master also reports its followers'."""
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
    if status.divergence and not status.diverged:
        count = f"divergences since its start: {status.divergences}"
        found.append(Finding("warning", f"{name}: had diverged ({count}): {status.divergence}"))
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
    found += _certificate_findings(status)
    if status.role is Role.MASTER:
        found += _follower_findings(status)
    # Corruption is reported until the process exits, even after it was repaired.
    now = "data corruption" if status.recovering else "recovered from data corruption"
    found += [Finding("warning", f"{name}: {now}: {damage}") for damage in status.damage]
    return found


def _certificate_findings(status: Status) -> list[Finding]:
    seconds = status.transport.get("now_certificate_seconds")
    if seconds is None:
        return []
    name, lifetime = status.member.id, status.transport["now_certificate_whole_seconds"]
    if seconds <= 0:
        text = f"{name}: its certificate expired {duration(-seconds)} ago: replace the files"
        return [Finding("error", text)]
    if seconds < min(CERTIFICATE_SECONDS, CERTIFICATE_PART * lifetime):
        return [Finding("warning", f"{name}: its certificate expires in {duration(seconds)}")]
    return []


def _follower_findings(status: Status) -> list[Finding]:
    found: list[Finding] = []
    voters = [seat.id for seat in status.members if seat.standing is Standing.VOTER]
    unreachable = {
        name: silent
        for name, silent in status.followers_seconds.items()
        if silent > SILENT_SECONDS and any(seat.id == name for seat in status.members)
    }
    for name, silent in unreachable.items():
        found.append(Finding("error", f"{name} has not answered the master for {duration(silent)}"))
    reachable = sum(name not in unreachable for name in voters)
    if unreachable and reachable <= majority_size(len(voters)):
        found.append(
            Finding(
                "error",
                f"{reachable} of {len(voters)} voters are left: one more failure will block all "
                "writes",
            )
        )
    for name, entries in status.behind().items():
        if name not in unreachable and entries > BEHIND_ENTRIES:
            lag = f"{entries:,} entries".replace(",", " ")
            found.append(Finding("warning", f"{name} is {lag} behind and is catching up"))
    found += [Finding("warning", text) for text in describe_skews(status.clock_skews, voters)]
    return found
