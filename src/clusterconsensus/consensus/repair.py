"""The master's side of a repair: a fresh snapshot for each quarantined follower (V5).

The master first appends a NOOP. A snapshot that covers it is newer than anything the follower has
applied or saved, so installing it never moves the follower backwards. It also shows the state as it
is in the master's memory now, which an older file may not. ``catchup`` sends the snapshot.
"""

from collections.abc import Callable

from clusterconsensus.consensus.catchup import SnapshotSender
from clusterconsensus.consensus.effects import TakeSnapshot
from clusterconsensus.consensus.messages import Condition
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import Incarnation


class Repairs:
    """The repairs that wait for their snapshot."""

    def __init__(self, local: ReplicaState, sender: SnapshotSender) -> None:
        self._local = local
        self._sender = sender
        self.waiting: dict[Incarnation, int] = {}
        """The sequence that each follower's snapshot must cover; 0 until the NOOP is appended."""

    def request(self, name: Incarnation) -> None:
        """Repair a follower, unless a snapshot for it is already being taken or sent."""
        if name not in self._sender.sending:
            self.waiting.setdefault(name, 0)

    def is_running(self, name: Incarnation) -> bool:
        """Return whether a snapshot for the follower is being taken or sent."""
        return name in self.waiting or name in self._sender.sending

    def append(self, append_noop: Callable[[], int]) -> None:
        """Append one NOOP for all new requests, and have a snapshot taken after it."""
        new = [name for name, seq in self.waiting.items() if not seq]
        if new:
            seq = append_noop()
            self.waiting.update(dict.fromkeys(new, seq))
            self._local.effects.append(TakeSnapshot(seq))

    def send(self, followers: dict[Incarnation, Progress]) -> None:
        """Start the transfers whose snapshot is durable, and drop requests that are obsolete."""
        snapshot = self._local.snapshot
        for name, seq in tuple(self.waiting.items()):
            if name not in followers or followers[name].copy.condition < Condition.DIVERGED:
                del self.waiting[name]
            elif snapshot is not None and 0 < seq <= snapshot.seq:
                del self.waiting[name]
                self._sender.need(name)
