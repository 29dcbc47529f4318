"""A member at rest waits for nothing, and nobody waits for it: every table is empty, every counter
of what is under way is back at zero.

Nothing is listed here but the exceptions. ``left_over`` goes through everything that a running
participant is made of, so a new table is judged without a word about it. One that may rightly hold
something at rest is named in ``KEPT``, with its reason.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Container, Iterator
from enum import Enum
from typing import Any

import msgspec

from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.types import Incarnation

PACKAGE = __name__.partition(".")[0]
OUTSIDE = (f"{PACKAGE}.simulation", f"{PACKAGE}.verification")

CONTAINERS = (dict, list, set, deque, tuple)

MEMORY = frozenset(
    (
        "Histogram",  # measured, for ever
        "Index",  # of the journal's files
        "Log",  # what was agreed on
        "CompactionPoints",  # where the journal's files begin
        "Scrubber",  # goes round for ever
        "SessionTable",  # replicated
    )
)
"""Classes whose objects are there to remember, or never rest."""

KEPT = frozenset(
    (
        # made once
        "Driver._answers",
        "Driver._perform",
        "Replica._events",
        "Replica._messages",
        # who is who, and where
        "EnvelopeValidator._addresses",
        "EnvelopeValidator._packed",
        "EnvelopeValidator._trusted",
        "Messenger._routes",
        "Master.progress",
        # what was noticed, up to a limit
        "QuorumMonitor._absences",  # ``behind`` judges those that are there
        "QuorumMonitor._heard_at",  # of a member that has no master, such as a removed one
        "MembershipTracker._told_catch_up_at",
        "DivergenceDetector._agreeing",
        "DivergenceDetector._order",
        "DivergenceDetector._own",
        "LoopMonitor._told",
        "EnvelopeValidator._logged",
        "EnvelopeValidator.dropped",
        "Handover._level_since",
        "SnapshotManager._begun",
        "SnapshotManager.damage",
        "Leadership.elections",
        "ReplicaState.recent_syncs",
        "Master._round_sent_at",
        "Replica._attempts_seen",
        "SnapshotStore.damaged",
        "SubmitQueue._samples",
        # may be asked for again
        "UnknownOutcomes._held",
        # on its way to whoever is away; ``behind`` judges the others
        "Progress._inflight",
        "Progress._inflight_bytes",
        "Promotion._rounds",
        # files
        "Journal._ready",
        "Journal._set_aside",
        "Journal._sizes",
        "Journal._usual_bytes",
        "Journal._segment_bytes",
        "Journal._written_bytes",
        # sizes, not what waits
        "Applier.applied_bytes",
        "Applier.result_bytes",
        "ApplyLoop._look_at_bytes",
        "Messenger._max_reply_bytes",
        "Snapshotter._newest_bytes",
        "Snapshotter._since_bytes",
        "SnapshotStore._max_snapshot_bytes",
        # done when the member ends
        "Participant._ended",
    )
)
"""What may hold something at rest."""

GAUGE = re.compile(r"bytes|count$|installs|pending")
"""Names of numbers that tell how much is under way."""

UNDER_WAY = frozenset(
    (
        "_asked_for",
        "_busy",
        "_incoming",
        "_joining",
        "_next_segment",
        "_new",
        "_preparing",
        "_pull",
        "_reading",
        "_receiving",
        "_running",
        "_turn_due",
        "busy",
        "candidacy",
        "holding",
        "installing",
        "loading",
        "sent",
    )
)
"""Names of what is set only while something goes on."""


def left_over(root: object) -> str:
    """The first thing that a participant holds though it is at rest; empty if there is none."""
    return next(leftovers(root), "")


def behind(master: Replica, up: Container[Incarnation]) -> str:
    """The first follower that is there and that its master does not know to hold everything, or to
    which it still has something on its way; empty if there is none (R3)."""
    last = master.local.log.last_seq
    for name, progress in master.master.progress.items():
        known = (progress.match, progress.next, progress.awaited, progress.probing)
        if name not in up:
            continue
        if known != (last, last + 1, False, False):
            return f"{name} holds {progress.match} of {last}, is sent {progress.next} next"
        if progress._inflight or progress._inflight_bytes:
            return f"{progress._inflight_bytes} bytes are on their way to {name}"
    return ""


def leftovers(root: object) -> Iterator[str]:
    """Everything that waits or is under way in an object and in what it is made of."""
    seen = {id(root)}
    waiting = [root]
    while waiting:
        holder = waiting.pop()
        kind = type(holder).__name__
        for name, value in _attributes(holder):
            if _goes_on(name, value) and f"{kind}.{name}" not in KEPT:
                yield f"{kind}.{name} is {_told(value)}"
            parts = value.values() if isinstance(value, dict) else value
            if not isinstance(value, CONTAINERS):
                parts = (value,)
            for part in parts:
                if _is_made_of(type(part)) and id(part) not in seen:
                    seen.add(id(part))
                    waiting.append(part)


def _goes_on(name: str, value: Any) -> bool:
    if value is None or value is False or value == 0:
        return False
    if isinstance(value, CONTAINERS):
        return not isinstance(value, tuple) and bool(value)
    if isinstance(value, asyncio.Future):
        return not value.done()
    return name in UNDER_WAY or (type(value) in (int, float) and GAUGE.search(name) is not None)


def _attributes(holder: object) -> Iterator[tuple[str, Any]]:
    yield from getattr(holder, "__dict__", {}).items()
    for name in _slots(type(holder)):
        if hasattr(holder, name):
            yield name, getattr(holder, name)


def _slots(kind: type) -> tuple[str, ...]:
    found: list[str] = []
    for each in kind.__mro__:
        slots = vars(each).get("__slots__", ())
        found += (slots,) if isinstance(slots, str) else slots
    return tuple(name for name in found if name not in ("__dict__", "__weakref__"))


def _is_made_of(kind: type) -> bool:
    """Whether objects of a class are parts of a participant that may hold something under way."""
    return (
        kind.__module__.startswith(PACKAGE)
        and not kind.__module__.startswith(OUTSIDE)
        and kind.__name__ not in MEMORY
        and not issubclass(kind, type | Enum | BaseException | msgspec.Struct)
    )


def _told(value: Any) -> str:
    if isinstance(value, dict | list | set | deque):
        return f"not empty: {len(value)} in it, such as {next(iter(value))!r:.80}"
    return f"{value!r:.80}"
