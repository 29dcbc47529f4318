"""The checker's view of one member, and the state it tracks for each process of that member.

A member has snapshots and a log, which may start after a *base* entry. Entries up to the base are
no longer in the journal, but count as durable if a durable snapshot covers them.
"""

import re
from collections import deque
from collections.abc import Callable
from typing import Protocol

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.log import LogError
from clusterconsensus.consensus.log import decode_configuration as decode_configuration
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Configuration,
    EntryKind,
    Incarnation,
    Role,
)
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.simulation.checkers.durable_view import DurableView

type Voters = tuple[int, tuple[Incarnation, ...]]
"""The sequence of a configuration, and its voters."""


def plain(found: tuple[int, Configuration]) -> tuple[int, Configuration]:
    """Return a configuration without the cluster's initial state, which snapshots omit."""
    return found[0], msgspec.structs.replace(found[1], initial=None)


class BrokenError(AssertionError):
    """An invariant was violated.

    Arguments:
        rule: The invariant's number.
        text: A description of the violation.
        operations: The numbers of the clients' calls that show the violation.
    """

    def __init__(self, rule: str, text: str, *operations: int) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
        self.text = text
        self.operations = operations


def rule_of(text: str) -> tuple[str, str]:
    """Return the rule that a text cites, as in "... (I-7)", or else "halt", and the text itself."""
    found = _RULE.search(text)
    return (found[1] if found else "halt"), text


_RULE = re.compile(r"\(([A-Z]-?\d+)[,)]")


class Observed(Protocol):
    """One member as the checker sees it. ``str()`` returns the member's short name."""

    @property
    def name(self) -> Incarnation: ...

    @property
    def is_up(self) -> bool: ...

    @property
    def running(self) -> Replica: ...

    @property
    def local(self) -> ReplicaState: ...

    @property
    def durable_promise(self) -> Ballot:
        """The promise that would survive a power failure now."""
        ...

    @property
    def durable_log(self) -> DurableLog | DurableView:
        """The log that would survive a power failure now. The ballot of its base may be unknown."""
        ...

    @property
    def durable_snapshot(self) -> int:
        """The last sequence in the newest valid durable snapshot, or 0 if there is none."""
        ...

    @property
    def recovering(self) -> bool:
        """Whether the disk marks the member as recovering, and so without a vote."""
        ...


class Seen:
    """The last observed state of one process of a member."""

    def __init__(self, member: Observed) -> None:
        local = member.local
        log = local.log
        self.promised = local.promised
        self.commit = local.commit
        self.commit_before = local.commit
        """The commit index before the driver iteration whose effects are being performed."""
        self.role = Role.UNJOINED
        self.snapshot = local.snapshot
        self.durable = log.durable_seq, log.ballot_at(log.durable_seq)
        """The last entry that the member considers durable."""
        self.stamp = log.last_time
        self.stamp_since = local.now
        """The local time since which ``stamp`` has been the timestamp of the last entry."""
        self.stamp_before = 0.0, local.now
        """The values of ``stamp`` and ``stamp_since`` before the current instant."""
        self.held_back = False
        """Whether the member was holding back changes for a handover after its last iteration."""
        self.base = self.log_base = log.base
        """The base of ``written``, and the last observed base of the core's log."""
        self.written = [
            log.ballot_at(seq) or ZERO for seq in range(log.base.seq + 1, log.last_seq + 1)
        ]
        """The ballot of each written entry after the base, whether durable or not."""
        self.voters: list[Voters] = []
        """The voters of each known configuration, in sequence order."""
        self.cuts: list[tuple[int, int]] = []
        """Truncations that may not be durable yet, as write ticket and first removed sequence."""
        self.leaves_recovery = False
        """Whether the member has requested the write that ends its recovery."""
        self._ends: deque[tuple[float, int]] = deque()
        """Samples of time and last sequence, taken while this master promotes a member."""
        at = log.last_seq
        while at > 0:
            try:
                at, configuration = log.committed_configuration(at)
            except LogError:
                break  # earlier configurations have been compacted away
            self.voters.insert(0, (at, configuration.voters))
            at -= 1

    @property
    def voters_in_force(self) -> tuple[Incarnation, ...]:
        """The voters of the latest configuration in the log, committed or not."""
        return self.voters[-1][1] if self.voters else ()

    @property
    def last_seq(self) -> int:
        """The last sequence written, whether durable or not."""
        return self.base.seq + len(self.written)

    def follow(self, batch: Persist, chosen_at: Callable[[int], Voters]) -> None:
        """Track the configurations in a write. Each takes effect as soon as it is in the log.

        Arguments:
            chosen_at: Returns the newest committed configuration at or below a sequence, which is
                the one that a snapshot contains.
        """
        cut = batch.truncate_from
        while cut is not None and self.voters and self.voters[-1][0] >= cut:
            self.voters.pop()
        if batch.base is not None:
            self.voters = [chosen_at(batch.base.seq)]
        for entry in batch.entries:
            if entry.kind == EntryKind.CONFIG:
                self.voters.append((entry.seq, decode_configuration(entry.payload).voters))

    def follow_end(self, local: ReplicaState) -> None:
        """Record a master's last sequence, with its local time."""
        if not self._ends or self._ends[-1][1] != local.log.last_seq:
            self._ends.append((local.now, local.log.last_seq))

    def cut_off(self, last_seq: int) -> None:
        """Limit the recorded log ends to ``last_seq`` after a truncation."""
        self._ends = deque((at, min(end, last_seq)) for at, end in self._ends)

    def end_before(self, local: ReplicaState) -> int:
        """Return the last sequence of the log two election timeouts ago, or 0 if unknown."""
        ends, since = self._ends, local.now - 2 * local.settings.election_timeout_seconds
        while len(ends) > 1 and ends[1][0] <= since:
            ends.popleft()
        return ends[0][1] if ends and ends[0][0] <= since else 0

    def ballot_at(self, seq: int) -> Ballot:
        """Return the ballot of a written entry or of the base, or ZERO if there is none."""
        if self.base.seq < seq <= self.last_seq:
            return self.written[seq - self.base.seq - 1]
        return self.base.ballot if seq == self.base.seq else ZERO
