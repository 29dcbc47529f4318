"""Records a run of the core harness, as text and for a diagram like that of a simulator run.

Most events in the harness take no time, so the recording counts steps instead of seconds.
"""

from dataclasses import dataclass, replace

import msgspec

from clusterconsensus.consensus import effects
from clusterconsensus.consensus.messages import Accept, Message
from clusterconsensus.consensus.types import NO_MEMBER, Incarnation, member_id_of
from clusterconsensus.simulation.report.describe import describe
from clusterconsensus.simulation.report.recording import Fate, MarkKind, Recorder, SpanKind

_decode = msgspec.msgpack.Decoder(Message).decode

UNNUMBERED = -1


@dataclass(frozen=True)
class Packet:
    """A message in flight."""

    source: Incarnation
    data: bytes
    kind: str
    number: int = UNNUMBERED
    """The packet's number in the recording, if one is made."""
    to: Incarnation = NO_MEMBER
    """The recipient. A member with another disk at the same address does not receive it."""


class Notes:
    """An adapter that reports the harness's events to a ``Recorder``.

    Arguments:
        recorder: Receives step numbers as timestamps.
    """

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder
        self._step = 0
        self._arrived: set[int] = set()
        self._commits: dict[str, int] = {}

    def step(self) -> float:
        """Advance the step counter and return it."""
        self._step += 1
        return float(self._step)

    def sent(self, source: str, target: str, packet: Packet, *, again: bool = False) -> Packet:
        """Record that a packet was sent, and return it with its number."""
        message = _decode(packet.data)
        kind = packet.kind
        if isinstance(message, Accept) and not message.entries:
            kind = "heartbeat"
        number = self.recorder.sent(
            self.step(), kind, source, target, describe(message), repeated=again
        )
        return replace(packet, number=number)

    def ended(self, target: str, packet: Packet, fate: Fate) -> None:
        """Record a packet's delivery or loss. A duplicate or forged one is first recorded as
        sent.
        """
        if packet.number in self._arrived or packet.number == UNNUMBERED:
            again = packet.number != UNNUMBERED
            packet = self.sent(member_id_of(packet.source), target, packet, again=again)
        self._arrived.add(packet.number)
        self.recorder.arrived(packet.number, self.step(), fate)

    def mark(self, member: str, kind: MarkKind, text: str = "") -> None:
        """Record an event at a member."""
        self.recorder.mark(self.step(), member, kind, text)

    def started(self, member: str) -> None:
        """Record that a member has started."""
        self.recorder.member(member)
        self.recorder.span_ends(self.step(), member, "down")

    def crashed(self, member: str) -> None:
        """Record that a member has crashed."""
        self.mark(member, "crash")
        kinds: tuple[SpanKind, ...] = ("master", "candidate")
        for kind in kinds:
            self.recorder.span_ends(float(self._step), member, kind)
        self.recorder.span_begins(float(self._step), member, "down")

    def committed(self, member: str, commit: int) -> None:
        """Record a member's commit sequence if it has advanced."""
        if commit > self._commits.get(member, 0):
            self._commits[member] = commit
            self.mark(member, "commit", str(commit))

    def role(self, member: str, effect: effects.RoleChanged) -> None:
        """Record a member's new role."""
        self.recorder.role_changed(self.step(), member, effect)

    def cut(self, source: str, target: str) -> None:
        """Record that the link from ``source`` to ``target`` was cut."""
        self.recorder.cut(self.step(), source, target)

    def healed(self, source: str, target: str) -> None:
        """Record that the link from ``source`` to ``target`` was restored."""
        self.recorder.healed(self.step(), source, target)


class Transcript:
    """The description of a run, line by line."""

    def __init__(self) -> None:
        self.notes: Notes | None = None
        """Records the run for a diagram, if set."""
        self.told: list[str] = []
        self.tells = False
        self.tells_details = True
        """Whether the transcript includes messages and disk writes."""

    def say(self, text: str, *, detail: bool = False) -> None:
        if self.tells and (self.tells_details or not detail):
            self.told.append(text)
        if self.notes is not None:
            self.notes.recorder.say(text)
