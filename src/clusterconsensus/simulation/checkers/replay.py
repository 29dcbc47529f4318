"""What a member would hold that has applied the chosen log from its beginning, in one go: that was
never stopped, never behind, and never sent a snapshot.

Whatever way a real member came to a sequence, it must hold the same there: the state, the sessions
with what they remember, the rolling checksum, the replicated time (I-13, I-14).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from clusterconsensus.consensus.sessions import SavedSession, encode_saved
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.simulation.checkers.state_invariants import (
    APPLIED_BYTES,
    InstrumentedState,
    digest,
)
from clusterconsensus.state import Codec, State, whole

if TYPE_CHECKING:
    from clusterconsensus.participant import Participant
    from clusterconsensus.simulation.checkers.state_invariants import ClusterChecker


class Memory(NamedTuple):
    """What is held at a sequence beside the state. Of the sessions a digest is kept."""

    seq: int
    checksum: int
    time: float
    sessions: tuple[int, int]


def memory(seq: int, checksum: int, time: float, sessions: Sequence[SavedSession]) -> Memory:
    """What is held, from the sessions themselves."""
    return Memory(seq, checksum, time, digest(b"".join(encode_saved(sessions))))


def memory_of(participant: Participant[Any]) -> Memory:
    """What a running member holds at the moment; it must be at rest."""
    driver = participant._driver
    assert driver is not None
    taken = driver.parts.applier.capture()
    return memory(taken.seq, taken.checksum, taken.time, taken.sessions)


class Replay:
    """The member that never had any trouble.

    Arguments:
        make_state: Makes a fresh state.
        codec: Decodes changes, encodes results.
    """

    def __init__(self, make_state: Callable[[], State], codec: Codec) -> None:
        self._make_state = make_state
        self._codec = codec
        self._applier: Applier | None = None
        self._known: dict[int, tuple[Memory, int, tuple[int, int]]] = {}
        """By sequence: what is held, after how many changes, and the state's digest."""

    def at(self, ghost: ClusterChecker, seq: int) -> tuple[Memory, int, tuple[int, int]]:
        """What is held at a sequence, after how many changes, and a digest of the state."""
        known = self._known.get(seq)
        if known is None:
            known = self._known[seq] = self._apply(ghost, seq)
        return known

    def _apply(self, ghost: ClusterChecker, seq: int) -> tuple[Memory, int, tuple[int, int]]:
        applier = self._applier
        if applier is None or applier.applied > seq:
            copy = InstrumentedState(
                _Quiet(ghost), "a fresh copy", self._make_state(), self._codec, _rest
            )
            applier = self._applier = Applier(copy, copy, _Nobody(), lambda: 0.0, 1.0)
        applier.run(ghost.chosen.__getitem__, seq)
        taken = applier.capture()
        state = whole(taken.state)
        applied = int.from_bytes(state[:APPLIED_BYTES], "big")
        held = memory(taken.seq, taken.checksum, taken.time, taken.sessions)
        return held, applied, digest(state[APPLIED_BYTES:])


def _rest(seconds: float) -> None:
    pass


class _Quiet:
    """Holds the copy to the chosen order, and takes no notice of what it makes of it."""

    def __init__(self, ghost: ClusterChecker) -> None:
        self.on_apply = ghost.on_apply

    def on_result(self, member: str, place: int, result: bytes) -> None:
        pass

    def on_content(self, member: str, applied: int, content: bytes) -> None:
        pass


class _Nobody:
    """Waits for nothing that is applied."""

    def on_group(self, *told: Any) -> None:
        pass

    def on_session(self, *told: Any) -> None:
        pass

    def on_entry(self, *told: Any) -> None:
        pass
