"""Early detection of nondeterministic state machines (R9).

Every member keeps a rolling checksum of the applied changes and their results. Followers report it
with each acknowledgement, and the master compares checksums at equal sequences. A follower that
differs from the majority is quarantined; a master that differs halts. In a tie (two voters) the
master wins, because clients have seen its results.
"""

from __future__ import annotations

from collections import deque

from clusterconsensus.consensus.messages import Accepted, Quarantine
from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import Ballot, Incarnation

CHECKSUMS_KEPT = 8_192
"""How many of its latest checksums a master keeps to compare followers with."""


CAUSES = (
    "its state machine is not deterministic or its snapshots lack something, a query changed the "
    "state, or members run different versions of the program"
)


class DivergenceDetector:
    """The master's comparison of its own checksums with those of its followers."""

    def __init__(self, local: ReplicaState) -> None:
        self._local = local
        self._own: dict[int, int] = {}
        self._order: deque[int] = deque()
        self._agreeing: dict[Incarnation, int] = {}
        """The last sequence at which each follower's checksum matched."""
        self._differing: dict[Incarnation, Quarantine] = {}
        self.diverged: dict[Incarnation, None] = {}
        """The quarantined members whose checksums have not matched since."""

    def clear(self) -> None:
        self._own.clear()
        self._order.clear()
        self._agreeing.clear()
        self._differing.clear()
        self.diverged.clear()

    def on_applied(self, seq: int, checksum: int) -> None:
        """Record the master's own checksum at ``seq``."""
        if seq not in self._own:
            self._order.append(seq)
        self._own[seq] = checksum
        if len(self._order) > CHECKSUMS_KEPT:
            del self._own[self._order.popleft()]

    def on_accepted(self, source: Incarnation, ballot: Ballot, message: Accepted) -> None:
        """Compare a follower's checksum with the master's at the same sequence."""
        own = self._own.get(message.applied)
        if own is None:
            return
        if own == message.checksum:
            self._agreeing[source] = max(message.applied, self._agreeing.get(source, 0))
            self._differing.pop(source, None)
            self.diverged.pop(source, None)
        else:
            self._agreeing.pop(source, None)
            self._differing[source] = Quarantine(ballot, message.applied, own, message.checksum)

    def knows(self, source: Incarnation, message: Accepted) -> bool:
        """Return whether a follower is repeating a checksum that has already matched."""
        return (
            self._agreeing.get(source) == message.applied
            and self._own.get(message.applied) == message.checksum
        )

    @property
    def found_differences(self) -> bool:
        """Whether a checksum mismatch awaits a decision."""
        return bool(self._differing)

    def decide(self, reachable: frozenset[Incarnation]) -> None:
        """Once all reachable voters have reported, quarantine the differing members or halt."""
        local = self._local
        voters = local.log.voters
        # The checksum is cumulative: a match at or after a sequence implies a match at it.
        since = min(finding.seq for finding in self._differing.values())
        agreeing = {name for name, seq in self._agreeing.items() if seq >= since}
        reported = agreeing | self._differing.keys()
        if any(voter in reachable and voter not in reported for voter in voters):
            return
        against = [voter for voter in voters if voter in self._differing]
        if len(against) >= majority_size(len(voters)):
            finding = self._differing[against[0]]
            local.halt(
                f"the state of this member differs from the majority's at sequence {finding.seq}: "
                + CAUSES,
                diverged=True,
            )
            return
        for name in sorted(self._differing):
            local.send(name, self._differing[name])
            self.diverged[name] = None
        self._differing.clear()
        self._agreeing.clear()
