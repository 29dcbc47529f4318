"""Everything observed in a cluster: entries, promises, commits and acknowledgements.

This module also checks events outside the consensus cores: applied requests, responses to clients,
and read leases.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn

from clusterconsensus.consensus.replicated_time import SLOWEST_TIME
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    Position,
    Role,
)
from clusterconsensus.simulation.checkers.member_view import (
    Observed,
    Voters,
    decode_configuration,
)


class GlobalHistory:
    """The global history of one cluster.

    Arguments:
        members: The cluster's live table of members, by incarnation. It may grow.
        fail: Called with a violated rule and a description. It must raise.
    """

    def __init__(
        self, members: Mapping[Incarnation, Observed], fail: Callable[[str, str], NoReturn]
    ) -> None:
        self.fail = fail
        self.members = members
        self.masters: dict[Ballot, Incarnation] = {}
        self.entries: dict[tuple[int, Ballot], tuple[int, Ballot, float]] = {}
        """The checksum, preceding ballot and time of every entry ever written."""
        self.chosen: dict[int, Entry] = {}
        self.chosen_in: list[tuple[Ballot, int]] = []
        """Each advance of the global commit index, as ballot and sequence, in sequence order."""
        self.configurations: list[tuple[int, Configuration]] = []
        """Every committed configuration, in sequence order."""
        self.removed: dict[Incarnation, tuple[int, Ballot]] = {}
        """For each removed member, the sequence and ballot that committed its removal."""
        self.checksums: dict[int, int] = {}
        self.executed: dict[tuple[int, int], int] = {}
        """The sequence at which each request took effect, by session and request number."""
        self.never: set[tuple[int, int]] = set()
        """Requests that were reported to a client as not applied."""
        self.floor = 0
        """The highest sequence that was acknowledged to a client or read by one."""
        self.promises: dict[Incarnation, Ballot] = {}
        """The highest ballot that each member has acted in."""
        self.granted: dict[Ballot, set[Incarnation]] = {}
        """The members that promised each ballot."""
        self.acknowledged: dict[Incarnation, dict[Ballot, Position]] = {}
        """The highest position that each member acknowledged in each ballot."""
        self.intact: set[tuple[Incarnation, Ballot]] = set()
        """Pairs of member and ballot in which the member acknowledged while not recovering."""
        self.asked: dict[Ballot, Position] = {}
        """For each ballot, the last log position that its candidate announced."""
        self.leases: dict[Incarnation, float] = {}
        self.slowest_time = SLOWEST_TIME
        """The minimum rate of replicated time while it is ahead of the wall clocks."""

    def found(self, entry: Entry) -> None:
        """Record an entry that is already committed when the cluster is created."""
        self.chosen[entry.seq] = entry
        before = ZERO if entry.seq == 1 else self.chosen[entry.seq - 1].ballot
        self.entries[(entry.seq, entry.ballot)] = (entry.crc, before, entry.time)
        self.chosen_in.append((entry.ballot, entry.seq))
        if entry.kind == EntryKind.CONFIG:
            self.configurations.append((entry.seq, decode_configuration(entry.payload)))

    def is_chosen(self, position: Position) -> bool:
        """Return whether the entry at a position is committed. Sequence 0 always is."""
        if not position.seq:
            return True
        chosen = self.chosen.get(position.seq)
        return chosen is not None and chosen.ballot == position.ballot

    def configuration_at(self, seq: int) -> tuple[int, Configuration]:
        """Return the newest committed configuration at or below ``seq``, with its sequence."""
        for at, configuration in reversed(self.configurations):
            if at <= seq:
                return at, configuration
        return 0, Configuration()

    def chosen_voters(self, seq: int) -> Voters:
        at, configuration = self.configuration_at(seq)
        return at, configuration.voters

    def holders(self, voters: Sequence[Incarnation], seq: int, ballot: Ballot) -> list[Incarnation]:
        """Return the voters that hold an entry durably, in the log or in a snapshot.

        Voters that acknowledged and then lost the entry count too, because they cannot vote until
        they have recovered it.
        """
        members = self.members
        return [
            name
            for name in voters
            if name in members
            and (self.holds(members[name], seq, ballot) or self._had(members[name], seq, ballot))
        ]

    def _had(self, member: Observed, seq: int, ballot: Ballot) -> bool:
        acknowledged = self.acknowledged.get(member.name, {}).get(ballot)
        return member.recovering and acknowledged is not None and acknowledged.seq >= seq

    def holds(self, member: Observed, seq: int, ballot: Ballot) -> bool:
        if seq <= member.durable_snapshot and self.is_chosen(Position(ballot, seq)):
            return True
        return member.durable_log.ballot_at(seq) == ballot

    # -- applied entries, responses and leases

    def on_executed(self, seq: int, session: int, number: int, text: str) -> None:
        """Check a request that took effect on a member."""
        if self.executed.setdefault((session, number), seq) != seq:
            self.fail("I-15", f"{text} took effect a second time at {seq}")
        if (session, number) in self.never:
            self.fail("X4", f"{text} took effect at {seq}, but was reported as not applied")

    def on_applied(self, member: Observed, seq: int, checksum: int) -> None:
        """Check a member's checksum after it applied entries or installed a snapshot (I-14)."""
        if self.checksums.setdefault(seq, checksum) != checksum:
            self.fail("I-13", f"{member} has a different checksum at {seq}")

    def on_acknowledged(self, seq: int) -> None:
        """Check that an entry acknowledged to a client, or read by one, is committed (I-17)."""
        if seq not in self.chosen:
            self.fail("I-17", f"{seq} was acknowledged but is not committed")
        self.floor = max(self.floor, seq)

    def on_lease(self, member: Observed, now: float, until: float) -> None:
        """Check that no other member holds a read lease while this one serves. Called after each
        driver iteration and clock change.

        Arguments:
            now: True time, in seconds.
            until: True time at which the lease expires at the member's current clock rate; at most
                ``now`` if it has no lease.
        """
        if until <= now:
            self.leases.pop(member.name, None)
            if member.local.role is not Role.MASTER:
                return
        for name, end in self.leases.items():
            other = self.members[name]
            if name == member.name or end <= now or not other.is_up:
                continue
            if until <= now and member.running.master.ballot < other.running.master.ballot:
                continue  # a deposed master without a lease cannot confirm any read
            self.fail("I-18", f"{member} serves while {other} has a lease")
        if until > now:
            self.leases[member.name] = until
