"""The store as the committed log defines it, regardless of what any member has applied."""

import contextlib

from clusterconsensus.errors import ConsensusError
from clusterconsensus.simulation.checkers.instrumented_state import HEAD_BYTES
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.operations import KeyValue
from clusterconsensus.store.replicated.history import Revision


class Reference:
    """A copy of the store that is never stale and keeps every revision."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._state = StoreState()
        self._applied = 0
        self._time = 0.0
        self._revisions: dict[int, Revision] = {}

    def state(self) -> StoreState:
        """Apply the newly committed changes, and return the state."""
        checker, codec, state = self._cluster.ghost, self._cluster.codec, self._state
        while self._applied < len(checker.order):
            data, context = checker.change(self._applied)
            self._applied += 1
            self._time = context.time
            before = state.space.revision
            with contextlib.suppress(ConsensusError):  # rejected on every member
                state.apply(codec.decode_change(data[HEAD_BYTES:]), context)
            if state.space.revision > before:
                self._revisions[state.space.revision] = state.space.history[-1]
        return state

    def time(self) -> float:
        """Return the replicated time of the latest committed change."""
        self.state()
        return self._time

    def keys(self, prefix: bytes) -> list[KeyValue]:
        """Return the keys with a prefix, oldest first."""
        found = self.state().space.keys.values(prefix, prefix + b"\xff")
        return sorted(found, key=lambda kv: kv.create_revision)

    def next_revision(self, prefix: bytes, after: int) -> Revision | None:
        """Return the first revision after ``after`` that changed keys with a prefix."""
        for number in range(after + 1, self.state().space.revision + 1):
            _, events = self._revisions[number]
            if matching := tuple(event for event in events if event.kv.key.startswith(prefix)):
                return number, matching
        return None
