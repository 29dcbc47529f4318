"""The core harness's state machine: the real ``Applier`` over a few named integers."""

import io
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from clusterconsensus.calls import outcomes
from clusterconsensus.consensus.sessions import encode_saved
from clusterconsensus.consensus.types import Configuration, Entry, EntryKind, Position
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.state import Context, Readable
from clusterconsensus.verification.cores.disk import Content, Head, Snapshot

STALE = b"stale"


@dataclass(frozen=True)
class Done:
    """The outcomes of an applied request group. They are None if its session is unknown."""

    seq: int
    place: int
    session: int
    first: int
    outcomes: tuple[bytes | None, ...]


@dataclass(frozen=True)
class Opened:
    """A session entry that was applied."""

    seq: int
    owner: str
    nonce: int
    session: int


class Numbers:
    """A state of named integers, and its codec.

    A change is ``x=5`` (set), ``x+5`` (add) or ``x!`` (raise), and returns the new value.
    """

    def __init__(self) -> None:
        self.values: dict[str, int] = {}
        self.texts: list[str] = []
        """The changes applied since ``Machine`` last collected them."""
        self.skew = 0
        """Added to every result, to simulate a nondeterministic state machine."""

    def apply(self, change: str, context: Context) -> int:
        self.texts.append(change)
        name, mark, value = change.partition("=" if "=" in change else "+")
        if not mark:
            raise ValueError(change)
        self.values[name] = int(value) + (self.values.get(name, 0) if mark == "+" else 0)
        return self.values[name] + self.skew

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self.values)

    def install(self, snapshot: Readable) -> None:
        self.values = msgspec.msgpack.decode(snapshot.read())

    def encode_change(self, change: str) -> bytes:
        return change.encode()

    def decode_change(self, data: bytes) -> str:
        return data.decode()

    def encode_result(self, result: int) -> bytes:
        return str(result).encode()

    def decode_result(self, data: bytes) -> int:
        return int(data)


class Machine(Applier):
    """An applier that acts as its own listener and records every executed request."""

    def __init__(self) -> None:
        self.numbers = Numbers()
        super().__init__(self.numbers, self.numbers, self, lambda: 0.0, math.inf)
        self.executed: list[tuple[int, int, int, str]] = []
        """Each change that was executed: sequence, session, number, text."""
        self._known: set[tuple[int, int]] = set()
        """The session and number of each executed request."""
        self._entry_outcomes: list[Done | Opened] = []

    @property
    def values(self) -> dict[str, int]:
        return self.numbers.values

    def apply(self, entry: Entry) -> list[Done | Opened]:
        """Apply the next entry completely, and return its outcomes."""
        if entry.seq != self.applied + 1:
            raise AssertionError(f"{entry} was applied after sequence {self.applied} (R8)")
        if entry.time < self.time and entry.kind != EntryKind.CLOCK_RESET:
            raise AssertionError(f"replicated time goes back at {entry} (R10)")
        self._entry_outcomes = []
        self.run(lambda _: entry, entry.seq)
        return self._entry_outcomes

    def on_group(
        self,
        seq: int,
        place: int,
        session: int,
        first: int,
        found: Sequence[bytes | None],
        offset: int = 0,
    ) -> None:
        """Record a group's outcomes, and check that exactly its new requests were executed."""
        requests = [(session, number) for number, held in enumerate(found, first) if held]
        new = [request for request in requests if request not in self._known]
        texts, self.numbers.texts = self.numbers.texts, []
        if len(texts) != len(new):
            raise AssertionError(
                f"I-15: entry {seq} executed {texts}, but its new requests are {new}"
            )
        self._known.update(new)
        self.executed += [(seq, *request, text) for request, text in zip(new, texts, strict=True)]
        self._entry_outcomes.append(Done(seq, place, session, first, tuple(map(_shown, found))))

    def on_session(self, seq: int, owner: str, nonce: int, session: int) -> None:
        """See ``Listener``."""
        self._entry_outcomes.append(Opened(seq, owner, nonce, session))

    def on_entry(self, seq: int, changes: list[Any], results: list[bytes]) -> None:
        """See ``Listener``."""

    def save(self, position: Position, configuration: tuple[int, Configuration]) -> Snapshot:
        """Return a snapshot of the applied state.

        Arguments:
            position: The last applied entry.
            configuration: The newest configuration at or before ``position``, with its sequence.
        """
        held = self.capture()
        if position.seq != held.seq:
            raise AssertionError(
                f"the snapshot is labelled {position}, but ends at {held.seq} (S5)"
            )
        assert isinstance(held.state, bytes)
        head = Head(position, *configuration, held.time, held.checksum)
        sessions = list(encode_saved(held.sessions))
        return Snapshot.make(Content(head, msgspec.Raw(held.state), sessions, list(self.executed)))

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the entire state with the contents of a snapshot."""
        content = snapshot.content
        head, state = content.head, io.BytesIO(content.values)
        self.begin_install()
        self.end_install(
            self.install(head.position.seq, head.checksum, head.time, content.sessions, state)
        )
        self.executed = list(content.executed)
        self._known = {(session, number) for _, session, number, _ in self.executed}


def _shown(outcome: bytes | None) -> bytes | None:
    """Convert an encoded outcome to the text that the harness's clients report."""
    if outcome is None:
        return None
    if outcome == outcomes.STALE:
        return STALE
    return b"error" if outcome.startswith(outcomes.FAILURE) else outcome[1:]
