"""What is replicated, seen from all members at once: who applied what, and what came of it.

``ClusterChecker`` adds to the invariants over cores what only a whole cluster can show. From the
chosen log it works out by itself, in the plainest way, which change takes effect at which place,
and holds every member's state machine to it: the same changes, each once, in that order (I-15),
with the same results (I-13).

For this each member's state and codec are wrapped in a ``InstrumentedState``. The codec puts the
number of
the client's operation in front of each encoded change and takes it off again, so that any change of
any user can be recognised wherever it turns up. A snapshot begins with the number of changes that
are in it, so it is known of every copy, wherever it came from, what it claims to hold; and a fresh
state machine of the ghost's own, to which the chosen changes are applied one after another, tells
what it should hold (I-14).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from clusterconsensus.checksum import crc32
from clusterconsensus.codec import result_encoder
from clusterconsensus.consensus.sessions import (
    CloseSessions,
    SessionTable,
    decode_groups,
    decode_requests,
    decode_session_order,
)
from clusterconsensus.consensus.tokens import NO_TOKENS, decode_floor
from clusterconsensus.consensus.types import (
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    member_id_of,
)
from clusterconsensus.runtime.status import EventHandler
from clusterconsensus.simulation.checkers.invariants import (
    BrokenError,
    InvariantChecker,
    Observed,
    decode_configuration,
)
from clusterconsensus.simulation.checkers.member_view import plain
from clusterconsensus.state import Codec, Context, Readable, State, whole

if TYPE_CHECKING:
    from clusterconsensus.simulation.checkers.replay import Memory, Replay
    from clusterconsensus.simulation.checkers.snapshots import ValidSnapshot

HEAD_BYTES = 6
"""What the witness puts in front of a change: the operation's number and the change's place in
it."""

APPLIED_BYTES = 8
"""What it puts in front of a snapshot: the number of changes in it."""


def digest(content: bytes) -> tuple[int, int]:
    """The length and the checksum of something."""
    return len(content), crc32(content)


def operation_of(data: bytes) -> int:
    """The number of the operation that an encoded change belongs to."""
    return int.from_bytes(data[:4], "big")


class ClusterChecker(InvariantChecker):
    """The invariants over a cluster of whole participants.

    Arguments:
        members: The cluster's table of members.
        failed: Is told of the first broken invariant; members swallow what is raised in them.
    """

    def __init__(
        self, members: Mapping[Incarnation, Observed], failed: Callable[[BrokenError], None]
    ) -> None:
        super().__init__(members)
        self._failed = failed
        self.order: list[tuple[int, int, bytes]] = []
        """Every change that takes effect: its sequence, its index in the entry, itself encoded."""
        self.places: dict[int, int] = {}
        """By the number of an operation: where in ``order`` its (first) change stands."""
        self.results: list[bytes | None] = []
        """What came of each, as whoever applied it first found."""
        self.refused: set[int] = set()
        """Operations of which a client was told that they are not applied and never will be."""
        self.sometimes: Counter[str] = Counter()
        self.replay: Replay | None = None
        """What the state should be after each change; None judges no snapshots."""
        self._contexts: list[Context] = []
        self._tokens = NO_TOKENS
        self._sessions = SessionTable()
        self._done: dict[tuple[int, int], Ballot] = {}

    def fail(self, rule: str, text: str) -> NoReturn:
        error = BrokenError(rule, text)
        self._failed(error)
        raise error

    # -- what the chosen log says

    @property
    def configuration(self) -> Configuration:
        """The latest chosen configuration; an empty one before there is any."""
        return self.configurations[-1][1] if self.configurations else Configuration()

    def on_chosen(self, entry: Entry) -> None:
        if entry.kind == EntryKind.CONFIG:
            self._on_chosen_configuration(entry)
        elif entry.kind == EntryKind.SESSION:
            order = decode_session_order(entry.payload)
            if isinstance(order, CloseSessions):
                self._sessions.close(order)
                self.sometimes["sessions closed"] += 1
            else:
                self._sessions.open(entry.seq, order, entry.time)
        elif entry.kind == EntryKind.CHANGES:
            self._on_changes(entry)
        elif entry.kind == EntryKind.RESTORE:
            self._tokens = self._tokens.after_restore(entry.seq, decode_floor(entry.payload))

    def _on_chosen_configuration(self, entry: Entry) -> None:
        before, after = self.configuration, decode_configuration(entry.payload)
        for name in after.removed:
            if name in before.removed:
                continue
            if after.seat_of_id(member_id_of(name)) is None:
                self.sometimes["member removed"] += 1
            else:
                self.sometimes["replaced"] += 1

    def _on_changes(self, entry: Entry) -> None:
        index = level = token = 0
        sequence = entry.seq + self._tokens.sequence_offset
        for group in decode_groups(entry.payload):
            level, token = group.level, self._tokens.first(entry.seq, group.level)
            if group.acked_below > group.first:
                text = f"request {group.first} again and has all outcomes below {group.acked_below}"
                self.fail("X1", f"the owner of session {group.session} asks for {text}")
            session = self._sessions.get(group.session)
            if session is None:
                self.sometimes["request of a closed session"] += 1
                continue
            session.acked_below = max(session.acked_below, group.acked_below)
            session.last_time = entry.time
            for number, request in enumerate(decode_requests(group.body), group.first):
                before = self._done.get((group.session, number))
                if before is not None:
                    self.sometimes["repeated request"] += 1
                    if before != entry.ballot:
                        self.sometimes["repeated request after a fail-over"] += 1
                elif number >= session.acked_below:
                    self._done[group.session, number] = entry.ballot
                    batch = [request] if isinstance(request, bytes) else request
                    for position, data in enumerate(batch):
                        self._on_change(entry.seq, index, data)
                        self._on_context(
                            Context(
                                sequence,
                                index,
                                entry.time,
                                group.session,
                                token + index,
                                group.level,
                                position,
                            )
                        )
                        index += 1
        self._tokens = self._tokens.after_changes(token + index, level)

    def _on_context(self, context: Context) -> None:
        if self._contexts and context.token <= self._contexts[-1].token:
            self.fail("R11", f"token {context.token} follows {self._contexts[-1].token}")
        self._contexts.append(context)

    def _on_change(self, seq: int, index: int, data: bytes) -> None:
        operation = operation_of(data)
        if operation and operation in self.places and not data[4] + data[5]:
            self.fail("I-15", f"operation {operation} takes effect at {seq} and before")
        if operation in self.refused:
            self.fail("X4", f"operation {operation} was not applied, and takes effect at {seq}")
        self.places.setdefault(operation, len(self.order))
        self.order.append((seq, index, data))
        self.results.append(None)

    # -- snapshots

    def count_up_to(self, seq: int) -> int:
        """How many changes take effect up to a sequence."""
        return bisect_left(self.order, (seq + 1,))

    def change(self, place: int) -> tuple[bytes, Context]:
        """The change that takes effect as the ``place``-th, encoded, and what it is told."""
        return self.order[place][2], self._contexts[place]

    def on_snapshot(self, member: str, found: ValidSnapshot) -> None:
        """A snapshot of a member is on its disk: it is what its label says, whole (I-14, S5)."""
        head = found.head
        seq = head.position.seq
        if not self.is_chosen(head.position):
            self.fail("S5", f"a snapshot of {member} is of {head.position}, which is not chosen")
        named, right = (head.configuration_seq, head.configuration), self.configuration_at(seq)
        if named != plain(right):
            self.fail("S5", f"a snapshot of {member} at {seq} names {named}; chosen was {right}")
        expected = self.count_up_to(seq)
        if found.applied != expected:
            self.fail(
                "I-14",
                f"a snapshot of {member} holds {found.applied} changes; up to {seq} it should be "
                f"{expected}",
            )
        self.on_content(member, found.applied, found.state)
        self.on_memory(f"a snapshot of {member}", found.memory)

    def on_memory(self, whose: str, held: Memory) -> None:
        """What is held at a sequence beside the state (I-14): the rolling checksum, the replicated
        time and the sessions."""
        if self.replay is None:
            return
        expected, _, _ = self.replay.at(self, held.seq)
        for name, found, right in zip(held._fields, held, expected, strict=True):
            if found != right:
                self.fail(
                    "I-14",
                    f"{whose} at {held.seq} has the {name} {found}; who applies the log from its "
                    f"beginning has {right}",
                )

    def on_content(self, member: str, applied: int, content: bytes) -> None:
        """What a copy of the state holds after so many changes (I-14)."""
        if applied > len(self.order):
            self.fail("I-14", f"{member} holds {applied} changes, {len(self.order)} are chosen")
        if self.replay is None:
            return
        seq = self.order[applied - 1][0] if applied else 0
        if self.replay.at(self, seq)[1:] != (applied, digest(content)):
            self.fail(
                "I-14",
                f"the copy of {member} after {applied} changes is not what these changes make of a "
                "fresh state",
            )

    # -- what members and clients say

    def on_apply(self, member: str, place: int, data: bytes, context: Context) -> None:
        """A member applies something as its ``place``-th change, and tells it where and when."""
        found = context.sequence, context.index, data
        if place >= len(self.order):
            self.fail("I-10", f"{member} applies sequence {found[0]} before it is chosen")
        logged = self._contexts[place]
        expected = logged.sequence, logged.index, self.order[place][2]
        if found != expected:
            self.fail(
                "I-15",
                f"{member} applies operation {operation_of(found[2])} at {found[:2]}; next is "
                f"operation {operation_of(expected[2])} at {expected[:2]}",
            )
        told, right = (context.time, context.session), (logged.time, logged.session)
        if told != right:
            self.fail(
                "R8",
                f"{member} tells the change at {found[:2]} the time and session {told}; the log "
                f"has {right}",
            )
        if context.token != logged.token:
            self.fail("R11", f"{member} issued token {context.token}, not {logged.token}")

    def on_result(self, member: str, place: int, result: bytes) -> None:
        """What came of it there."""
        known = self.results[place]
        if known is None:
            self.results[place] = result
        elif known != result:
            seq, index, data = self.order[place]
            self.fail(
                "I-13",
                f"the state machine is not deterministic: change {index} of sequence {seq} "
                f"(operation {operation_of(data)}) gives {result!r} on {member}, and gave "
                f"{known!r} elsewhere",
            )

    def on_answer(self, operation: int, result: bytes | None) -> None:
        """A client is told that its operation was applied (I-17), and (of a single change) what
        came of it, encoded."""
        place = self.places.get(operation)
        if place is None:
            self.fail("I-17", f"operation {operation} is acknowledged and not chosen")
        self.floor = max(self.floor, self.order[place][0])
        if result is not None and self.results[place] not in (None, result):
            self.fail("I-13", f"operation {operation} gave {self.results[place]!r}, not {result!r}")

    def on_refusal(self, operation: int) -> None:
        """A client is told that its operation was not applied and never will be (X4)."""
        self.refused.add(operation)
        if operation in self.places:
            seq = self.order[self.places[operation]][0]
            self.fail("X4", f"operation {operation} was applied at {seq}, and called not applied")


class ApplyObserver(Protocol):
    """Who is told what a copy of the state is given, and what it makes of it."""

    def on_apply(self, member: str, place: int, data: bytes, context: Context) -> None: ...

    def on_result(self, member: str, place: int, result: bytes) -> None: ...

    def on_content(self, member: str, applied: int, content: bytes) -> None: ...


class InstrumentedState:
    """One run of one member's state and codec, as they are given to its participant.

    Arguments:
        ghost: Whom to tell.
        member: Whose they are.
        state, codec: The user's.
        spend: Keeps the machine busy for so many seconds.
    """

    def __init__(
        self,
        ghost: ApplyObserver,
        member: str,
        state: State,
        codec: Codec,
        spend: Callable[[float], None],
    ) -> None:
        self._ghost = ghost
        self._member = member
        self.state = state
        self.codec = codec
        self._encode_canonical = result_encoder(codec)
        self._spend = spend
        self.apply_seconds = 0.0
        """How long each ``apply`` keeps the machine busy."""
        self.operation = 0
        """Whose change is encoded next; 0 if nobody said."""
        self.applied = 0
        """How many changes this run has applied."""
        self._encoded = 0
        self._data = b""
        self._place = -1

    def call(self, operation: int) -> None:
        """The next changes that are encoded belong to this operation."""
        self.operation = operation
        self._encoded = 0

    # -- Codec

    def encode_change(self, change: Any) -> bytes:
        data = self.codec.encode_change(change)
        head = self.operation.to_bytes(4, "big") + self._encoded.to_bytes(2, "big")
        self._encoded += 1
        return head + data

    def decode_change(self, data: bytes) -> Any:
        self._data = data
        return self.codec.decode_change(data[HEAD_BYTES:])

    def encode_result(self, result: Any) -> bytes:
        return self._told(self.codec.encode_result(result))

    def encode_canonical_result(self, result: Any) -> bytes:
        return self._told(self._encode_canonical(result))

    def _told(self, data: bytes) -> bytes:
        place, self._place = self._place, -1
        if place >= 0:
            self._ghost.on_result(self._member, place, data)
        return data

    def decode_result(self, data: bytes) -> Any:
        return self.codec.decode_result(data)

    # -- State

    def apply(self, change: Any, context: Context) -> Any:
        if self.apply_seconds:
            self._spend(self.apply_seconds)
        place = self.applied
        self._ghost.on_apply(self._member, place, self._data, context)
        self.applied = place + 1
        self._place = -1
        try:
            result = self.state.apply(change, context)
        except Exception as error:
            name = type(error).__name__.encode("utf-8", "backslashreplace")
            self._ghost.on_result(self._member, place, b"raises " + name)
            raise
        self._place = place
        return result

    def query(self, question: Any) -> Any:
        """Answer a client that is no member."""
        return self.state.query(question)  # type: ignore[attr-defined]  # such states are asked

    def snapshot(self) -> bytes | Iterable[bytes]:
        """The number of changes in it, and then the state's own."""
        head = self.applied.to_bytes(APPLIED_BYTES, "big")
        snapshot = self.state.snapshot()
        return head + snapshot if isinstance(snapshot, bytes) else chain((head,), snapshot)

    def install(self, snapshot: Readable) -> None:
        applied = int.from_bytes(snapshot.read(APPLIED_BYTES), "big")
        self.state.install(snapshot)
        self.applied = applied
        self._place = -1
        self._ghost.on_content(self._member, applied, whole(self.state.snapshot()))


class Listener(EventHandler):
    """One run of one member's event handler: masterships come and go in turns."""

    def __init__(self, ghost: ClusterChecker, member: str) -> None:
        self._ghost = ghost
        self._member = member
        self.leads = False
        """Whether the application was told that it leads."""

    def on_become_master(self) -> None:
        if self.leads:
            self._ghost.fail("E8", f"{self._member} is told twice that it leads")
        self.leads = True

    def on_lose_master(self) -> None:
        if not self.leads:
            self._ghost.fail("E9", f"{self._member} is told that it lost what it never had")
        self.leads = False
