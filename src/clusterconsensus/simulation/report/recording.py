"""The recording of a simulated run, for later inspection.

A ``Recording`` is plain data that survives a JSON round trip, and ``report.render`` turns it into a
page. A ``Recorder`` collects it during the run. The recorder is called for every event, so it only
appends, formats texts lazily, and keeps only the latest events of each kind. The recording states
how many events were dropped, and from which time it is complete.

This module does not depend on the simulated members, network or disks; callers report all events.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Literal

import msgspec
from msgspec import structs

from clusterconsensus.consensus.effects import RoleChanged
from clusterconsensus.consensus.types import Role

Axis = Literal["seconds", "steps"]
FindingKind = Literal["safety", "liveness", "crash"]
Fate = Literal["delivered", "lost", "cut", "garbled", "stale", "under way"]
MarkKind = Literal[
    "start",
    "crash",
    "pause",
    "resume",
    "promise",
    "candidate",
    "master",
    "lost_master",
    "persist",
    "durable",
    "commit",
    "apply",
    "cut_log",
    "adopt",
    "config",
    "disk",
    "halt",
    "fault",
    "violation",
    "note",
]
SpanKind = Literal["down", "paused", "frozen", "master", "candidate", "slow_disk", "hung_disk"]


class Finding(msgspec.Struct, kw_only=True):
    """The violation in a run. ``rule`` is a protocol rule, such as ``I-4`` or ``X4``."""

    rule: str
    kind: FindingKind
    text: str
    at: float
    members: list[str] = []


class Sent(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A recorded message. ``arrived_at`` is None if it never reached its target."""

    id: int
    kind: str
    """The message type in lower case, such as ``accept``. An ``accept`` without entries is a
    ``heartbeat``, and its response a ``heartbeat_reply``.
    """
    source: str
    target: str
    sent_at: float
    arrived_at: float | None = None
    fate: Fate = "delivered"
    text: str = ""
    repeated: bool = False
    """Whether the message is a duplicate that the network created."""


class Mark(msgspec.Struct, kw_only=True, omit_defaults=True):
    """An instantaneous event on one member. For ``commit`` and ``apply``, the text starts with the
    sequence.
    """

    at: float
    member: str
    kind: MarkKind
    text: str = ""


class Span(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A period that a member spent in one state. ``ends`` is None if the run ended first."""

    member: str
    kind: SpanKind
    begins: float
    ends: float | None = None
    text: str = ""
    """The ballot, for ``master`` and ``candidate``."""


class InjectedAction(msgspec.Struct, kw_only=True):
    """An external action on the cluster, such as an injected fault."""

    at: float
    text: str


class Cut(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A period in which one direction of a link was cut. ``ends`` is None if the run ended
    first.
    """

    source: str
    target: str
    begins: float
    ends: float | None = None


class ClientCall(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One call of a client. ``returned`` is None if the call got no response."""

    number: int
    client: str
    member: str
    call: str
    invoked: float
    returned: float | None = None
    outcome: str = "waits"
    """One of ``ok``, ``not applied``, ``unknown`` and ``waits``."""
    result: str = ""
    wrong: bool = False
    """Whether this call is evidence of the violation."""
    operation: int = 0
    """The number by which a violation's text names the call; 0 if it has none."""


class Recording(msgspec.Struct, kw_only=True):
    """The recorded events of one run, in chronological order."""

    title: str
    command: str
    """The shell command that replays the run."""
    seed: int | None
    faults: list[str]
    """The faults in the run's plan."""
    members: list[str]
    """The member ids, in the diagram's order from the top."""
    clients: list[str]
    begins: float
    ends: float
    axis: Axis = "seconds"
    violation: Finding | None = None
    messages: list[Sent] = []
    marks: list[Mark] = []
    spans: list[Span] = []
    world: list[InjectedAction] = []
    cuts: list[Cut] = []
    operations: list[ClientCall] = []
    log: list[str] = []
    dropped: dict[str, int] = {}
    """The number of older events that were dropped, by field name."""
    complete_from: float | None = None
    """The time of the latest dropped event, or None if none was dropped."""


Text = str | Callable[[], str]
"""A text, or a function that produces it on demand."""


class Latest[T]:
    """A buffer of the last ``limit`` items, which are numbered from 0 in order of appending.

    It may briefly hold twice as many, because dropping items in bulk keeps appends cheap.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.items: list[tuple[float, T, Text]] = []
        """The time, value and text of each item."""
        self.dropped = 0
        self.dropped_until = -math.inf

    @property
    def next(self) -> int:
        """The number of the next item."""
        return self.dropped + len(self.items)

    def append(self, at: float, item: T, text: Text = "") -> None:
        if len(self.items) >= 2 * self.limit:
            self.trim()
        self.items.append((at, item, text))

    def get(self, number: int) -> T | None:
        """Return an item by number, or None if it was dropped."""
        index = number - self.dropped
        return self.items[index][1] if 0 <= index < len(self.items) else None

    def trim(self) -> None:
        excess = len(self.items) - self.limit
        if excess > 0:
            self.dropped_until = self.items[excess - 1][0]
            self.dropped += excess
            del self.items[:excess]

    def kept(self) -> list[T]:
        self.trim()
        return [item for _, item, _ in self.items]


class Recorder:
    """A collector of a run's events. Times are virtual seconds or steps, and must not decrease.

    Arguments:
        title: A short title for the run.
        command: The shell command that replays the run.
        seed: The run's seed, if it has one.
        faults: The faults in the run's plan.
        members: The member ids in diagram order. Other members are added as they appear.
        axis: Whether times are seconds or numbered steps.
        max_messages: The number of most recent messages to keep.
        max_others: The number of most recent events to keep of each other kind.
    """

    def __init__(
        self,
        *,
        title: str = "",
        command: str = "",
        seed: int | None = None,
        faults: Sequence[str] = (),
        members: Sequence[str] = (),
        axis: Axis = "seconds",
        max_messages: int = 20_000,
        max_others: int = 20_000,
    ) -> None:
        if max_messages < 1 or max_others < 1:
            raise ValueError("max_messages and max_others must be at least 1")
        self.title = title
        self.command = command
        self.seed = seed
        self.faults = list(faults)
        self.axis: Axis = axis
        self.violation: Finding | None = None
        # A dict is an ordered set here.
        self._members = dict.fromkeys(members)
        self._clients: dict[str, None] = {}
        self._messages: Latest[Sent] = Latest(max_messages)
        self._marks: Latest[Mark] = Latest(max_others)
        self._spans: Latest[Span] = Latest(max_others)
        self._world: Latest[InjectedAction] = Latest(max_others)
        self._cuts: Latest[Cut] = Latest(max_others)
        self._operations: Latest[ClientCall] = Latest(max_others)
        self._log: Latest[str] = Latest(max_others)
        self._open_spans: dict[tuple[str, SpanKind], Span] = {}
        self._open_cuts: dict[tuple[str, str], Cut] = {}
        self._begins: float | None = None
        self._latest = 0.0

    def member(self, member_id: str) -> None:
        """Add a member's line at the bottom of the diagram."""
        self._members.setdefault(member_id)

    def sent(
        self,
        at: float,
        kind: str,
        source: str,
        target: str,
        text: Text = "",
        *,
        repeated: bool = False,
    ) -> int:
        """Record that a message was sent. Return the number to pass to ``arrived``."""
        self._note(at)
        number = self._messages.next
        message = Sent(
            id=number,
            kind=kind,
            source=source,
            target=target,
            sent_at=at,
            fate="under way",
            repeated=repeated,
        )
        self._messages.append(at, message, text)
        return number

    def arrived(self, number: int, at: float, fate: Fate = "delivered") -> None:
        """Record a message's fate. A lost or cut message has no arrival time."""
        self._note(at)
        message = self._messages.get(number)
        if message is not None:
            message.fate = fate
            if fate not in ("lost", "cut", "under way"):
                message.arrived_at = at

    def mark(self, at: float, member: str, kind: MarkKind, text: Text = "") -> None:
        """Record an instantaneous event on a member."""
        self._note(at)
        self._marks.append(at, Mark(at=at, member=member, kind=kind), text)

    def span_begins(self, at: float, member: str, kind: SpanKind, text: str = "") -> None:
        """Record that a member entered a state, ending any open span of the same kind."""
        self.span_ends(at, member, kind)
        span = Span(member=member, kind=kind, begins=at, text=text)
        self._open_spans[member, kind] = span
        self._spans.append(at, span)

    def span_ends(self, at: float, member: str, kind: SpanKind) -> None:
        """Record that a member left a state. Do nothing if it was not in that state."""
        self._note(at)
        span = self._open_spans.pop((member, kind), None)
        if span is not None:
            span.ends = at

    def role_changed(self, at: float, member: str, effect: RoleChanged) -> None:
        """Record a member's new role, as spans and a mark."""
        spans: tuple[tuple[SpanKind, bool], ...] = (
            ("master", effect.role in (Role.MASTER, Role.PENDING_MASTER)),
            ("candidate", effect.role is Role.CANDIDATE),
        )
        for kind, holds in spans:
            if holds:
                self.span_begins(at, member, kind, str(effect.ballot))
            else:
                self.span_ends(at, member, kind)
        if effect.role is Role.MASTER:
            self.mark(at, member, "master", f"{effect.ballot}: {effect.reason}")
        elif effect.role is Role.CANDIDATE:
            self.mark(at, member, "candidate", f"{effect.ballot}: {effect.reason}")

    def cut(self, at: float, source: str, target: str) -> None:
        """Record that one direction of a link was cut."""
        self._note(at)
        if (source, target) not in self._open_cuts:
            cut = Cut(source=source, target=target, begins=at)
            self._open_cuts[source, target] = cut
            self._cuts.append(at, cut)

    def healed(self, at: float, source: str, target: str) -> None:
        """Record that one direction of a link was restored. Do nothing if it was not cut."""
        self._note(at)
        cut = self._open_cuts.pop((source, target), None)
        if cut is not None:
            cut.ends = at

    def did(self, at: float, text: str) -> None:
        """Record an external action, such as a partition or a crash."""
        self._note(at)
        self._world.append(at, InjectedAction(at=at, text=text))

    def invoked(self, at: float, client: str, member: str, call: str, operation: int = 0) -> int:
        """Record the invocation of a client's call. Return the number to pass to ``returned``."""
        self._note(at)
        self._clients.setdefault(client)
        number = self._operations.next
        record = ClientCall(
            number=number, client=client, member=member, call=call, invoked=at, operation=operation
        )
        self._operations.append(at, record)
        return number

    def returned(self, number: int, at: float, outcome: str, result: str = "") -> None:
        """Record the response to a call. See ``ClientCall`` for the values of ``outcome``."""
        self._note(at)
        record = self._operations.get(number)
        if record is not None:
            record.returned, record.outcome, record.result = at, outcome, result

    def is_wrong(self, number: int) -> None:
        """Mark a call as evidence of the violation."""
        record = self._operations.get(number)
        if record is not None:
            record.wrong = True

    def say(self, line: str) -> None:
        """Append a line to the run's log."""
        self._log.append(self._latest, line)

    def violated(
        self, at: float, rule: str, kind: FindingKind, text: str, members: Sequence[str] = ()
    ) -> None:
        """Record a violation. Only the first is kept, because later ones are its consequences."""
        self._note(at)
        if self.violation is None:
            self.violation = Finding(rule=rule, kind=kind, text=text, at=at, members=list(members))

    def recording(self, ends: float | None = None) -> Recording:
        """Return the recording so far. ``ends`` defaults to the time of the last event.

        Later events do not change the returned object.
        """
        messages = _with_texts(self._messages)
        marks = _with_texts(self._marks)
        spans = [structs.replace(span) for span in self._spans.kept()]
        members = dict(self._members)
        for message in messages:
            members.setdefault(message.source)
            members.setdefault(message.target)
        for mark in marks:
            members.setdefault(mark.member)
        for span in spans:
            members.setdefault(span.member)
        recording = Recording(
            title=self.title,
            command=self.command,
            seed=self.seed,
            faults=list(self.faults),
            members=list(members),
            clients=list(self._clients),
            begins=self._latest if self._begins is None else self._begins,
            ends=self._latest if ends is None else ends,
            axis=self.axis,
            violation=self.violation,
            messages=messages,
            marks=marks,
            spans=spans,
            world=self._world.kept(),
            cuts=[structs.replace(cut) for cut in self._cuts.kept()],
            operations=[structs.replace(record) for record in self._operations.kept()],
            log=self._log.kept(),
        )
        limited: dict[str, Latest[Any]] = {
            "messages": self._messages,
            "marks": self._marks,
            "spans": self._spans,
            "world": self._world,
            "cuts": self._cuts,
            "operations": self._operations,
            "log": self._log,
        }
        forgotten = {name: latest for name, latest in limited.items() if latest.dropped}
        if forgotten:
            recording.dropped = {name: latest.dropped for name, latest in forgotten.items()}
            recording.complete_from = max(latest.dropped_until for latest in forgotten.values())
        return recording

    def _note(self, at: float) -> None:
        if self._begins is None:
            self._begins = at
        self._latest = at


def _with_texts[M: (Sent, Mark)](latest: Latest[M]) -> list[M]:
    latest.trim()
    return [
        structs.replace(item, text=text if isinstance(text, str) else text())
        for _, item, text in latest.items
    ]
