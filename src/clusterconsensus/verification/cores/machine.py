"""What a simulated member applies: the real ``Applier`` with a handful of named numbers, and a
record of what took effect."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from clusterconsensus.consensus.sessions import encode_saved
from clusterconsensus.consensus.types import Configuration, Entry, Position
from clusterconsensus.runtime import outcomes
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.state import Context, Readable
from clusterconsensus.verification.cores.disk import Content, Head, Snapshot

STALE = b"stale"


@dataclass(frozen=True)
class Done:
    """A group that was applied: its outcomes, None for each request of an unknown session."""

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
    """A state and its codec. A change reads ``x=5`` (set), ``x+5`` (add) or ``x!`` (raises); it
    returns the new value."""

    def __init__(self) -> None:
        self.values: dict[str, int] = {}
        self.texts: list[str] = []
        """What was applied since somebody looked."""
        self.skew = 0
        """Added to every result: a state machine that is not deterministic."""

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
    """Applies entries, and hears itself what comes of them."""

    def __init__(self) -> None:
        self.numbers = Numbers()
        super().__init__(self.numbers, self.numbers, self, lambda: 0.0, math.inf)
        self.executed: list[tuple[int, int, int, str]] = []
        """Each change that was executed: sequence, session, number, text."""
        self._known: set[tuple[int, int]] = set()
        """Their sessions and numbers."""
        self._told: list[Done | Opened] = []

    @property
    def values(self) -> dict[str, int]:
        return self.numbers.values

    def apply(self, entry: Entry) -> list[Done | Opened]:
        """Apply the next entry, whole."""
        if entry.seq != self.applied + 1:
            raise AssertionError(f"{entry} applied after {self.applied} (R8)")
        if entry.time < self.time:
            raise AssertionError(f"replicated time goes back at {entry} (R10)")
        self._told = []
        self.run(lambda _: entry, entry.seq)
        return self._told

    def on_group(
        self, seq: int, place: int, session: int, first: int, found: Sequence[bytes | None]
    ) -> None:
        """See ``Listener``. Each request that has an outcome was executed, now or before."""
        requests = [(session, number) for number, held in enumerate(found, first) if held]
        new = [request for request in requests if request not in self._known]
        texts, self.numbers.texts = self.numbers.texts, []
        if len(texts) != len(new):
            raise AssertionError(f"I-15: {seq} executes {texts}, and new are {new}")
        self._known.update(new)
        self.executed += [(seq, *request, text) for request, text in zip(new, texts, strict=True)]
        self._told.append(Done(seq, place, session, first, tuple(map(_shown, found))))

    def on_session(self, seq: int, owner: str, nonce: int, session: int) -> None:
        """See ``Listener``."""
        self._told.append(Opened(seq, owner, nonce, session))

    def on_entry(self, seq: int, changes: list[Any], results: list[bytes]) -> None:
        """See ``Listener``."""

    def save(self, position: Position, configuration: tuple[int, Configuration]) -> Snapshot:
        """A snapshot of what is applied now.

        Arguments:
            position: The last applied entry.
            configuration: The newest configuration at or below it, behind its sequence.
        """
        held = self.capture()
        if position.seq != held.seq:
            raise AssertionError(f"a snapshot of {position}, applied is {held.seq} (S5)")
        assert isinstance(held.state, bytes)
        head = Head(position, *configuration, held.time, held.checksum)
        sessions = list(encode_saved(held.sessions))
        return Snapshot.make(Content(head, msgspec.Raw(held.state), sessions, list(self.executed)))

    def restore(self, snapshot: Snapshot) -> None:
        """Become what a snapshot holds; nothing of before remains (S4)."""
        content = snapshot.content
        head, state = content.head, io.BytesIO(content.values)
        self.begin_install()
        self.end_install(
            self.install(head.position.seq, head.checksum, head.time, content.sessions, state)
        )
        self.executed = list(content.executed)
        self._known = {(session, number) for _, session, number, _ in self.executed}


def _shown(outcome: bytes | None) -> bytes | None:
    """An outcome as clients of bare cores read it."""
    if outcome is None:
        return None
    if outcome == outcomes.STALE:
        return STALE
    return b"error" if outcome.startswith(outcomes.FAILURE) else outcome[1:]
