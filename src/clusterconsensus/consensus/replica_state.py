"""What one member knows, shared by the parts of the core.

The parts (acceptor, election, master, membership, reads) each hold rules; this holds the facts they
speak of, and the few acts that several of them need: sending, persisting, raising the promise,
moving the commit. Safety rests on three of them:

* ``raise_promise`` only ever raises, and every higher ballot ends whatever this member was doing
  under a lower one (I-5).
* ``advance_commit`` never goes back (I-6).
* ``durable_seq`` and ``promised_durable`` move only when the journal reports a sync (D-rules).
"""

from __future__ import annotations

import math
from collections import deque

import msgspec

from clusterconsensus.consensus.effects import (
    Apply,
    ConfigurationChanged,
    Effect,
    Halt,
    Persist,
    RoleChanged,
    Send,
)
from clusterconsensus.consensus.log import Log
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.messages import Message
from clusterconsensus.consensus.replicated_time import ReplicatedTime
from clusterconsensus.consensus.types import (
    NOBODY,
    ZERO,
    Ballot,
    Entry,
    Incarnation,
    Position,
    Role,
    SnapshotId,
    Standing,
)
from clusterconsensus.settings import Settings

FEATURE_LEVEL = 4
"""The feature level of this version. A cluster uses the lowest level among its members.

Level 3 added the level to each entry, and secret session numbers for clients. Level 4 added the
token counter (R11), and the store's atomic operations and limits.
"""
OLDEST_LEVEL = 2
"""What every version knows, and so every member that was not heard yet."""

RECENT_SYNCS = 16
"""Of how many finished syncs the durations are kept."""

MAX_INSTANCE_JUMP = 2**32
"""A ballot further above everything seen is refused: it could exhaust the instances."""


class PendingWrite(msgspec.Struct):
    """One ``Persist`` on its way to the disk."""

    number: int
    since: float
    last_seq: int
    promised: Ballot


class ReplicaState:
    """The facts about this member.

    Arguments:
        name: This member's incarnation.
        settings: Times and sizes.
        log: What the journal holds.
        promised: The highest ballot promised, from the journal.
        commit: The highest sequence known to be chosen, from the journal; everything up to it is
            applied before the first step.
        checksum: The rolling checksum at ``commit``.
        cluster_id: The cluster this member belongs to, empty while it belongs to none.
        snapshot: The newest snapshot of this member that is durable and whole, if there is one.
        recovering: Whether something that was acknowledged here is lost (W4).
        acquaintances: Who had a seat by what can still be read of a damaged log; the log that took
            its place may name nobody yet.
        lost: What is known of that log while this member is recovering; None if nothing is.
        lease_seconds: For how long an acknowledgement that it gave before this start may bind it.
    """

    def __init__(
        self,
        name: Incarnation,
        settings: Settings,
        log: Log,
        promised: Ballot = ZERO,
        commit: int = 0,
        checksum: int = 0,
        cluster_id: str = "",
        snapshot: SnapshotId | None = None,
        recovering: bool = False,
        acquaintances: tuple[Incarnation, ...] = (),
        lost: LostLog | None = None,
        lease_seconds: float = 0.0,
    ) -> None:
        self.name = name
        self.cluster_id = cluster_id
        self.settings = settings
        self.log = log
        self.promised = promised
        self.promised_durable = promised
        self.commit = commit
        self.apply_asked = commit
        self.applied = commit
        self.checksum = checksum
        self.snapshot = snapshot
        self.recovering = recovering
        self.acquaintances = acquaintances
        self.lost = lost
        self.lease_seconds = lease_seconds
        self.bound_until = -math.inf
        """Until when it may be a part of a lease by what it said before this start (L2)."""
        self.told_removed = False
        """Whether another member said that this one was removed (M8)."""
        self.cluster_level = OLDEST_LEVEL
        """The feature level of the cluster, as the master last told it."""
        self.rules_level = 0
        """The feature level by whose rules changes are applied, as far as this member knows from
        what it applied, or from a time in which it heard everybody (R8)."""
        self.role = self.passive_role()
        self.leads = False
        """Whether this member is master, serving or not yet."""
        self.master: Incarnation = NOBODY
        """Who is heard as master, NOBODY if none."""
        self.master_ballot = ZERO
        """The ballot under which it is heard."""
        self.is_established = False
        """Whether this member leads and an entry of its own ballot is committed (E8)."""
        self.heard_at = -math.inf
        """When a valid accept last arrived."""
        self.max_seen_instance = promised.instance
        self.quarantined = False
        self.now = 0.0
        self.chance = 0.0
        self.wall_seconds = 0.0
        self.time = ReplicatedTime()
        self.effects: list[Effect] = []
        self.tickets: deque[PendingWrite] = deque()
        self.recent_syncs: deque[float] = deque(maxlen=RECENT_SYNCS)
        """How long the latest syncs took, in seconds."""
        self._next_ticket = 1
        self._announced_configuration = (log.configuration_seq, log.configuration_seq <= commit)

    # -- who this member is

    @property
    def standing(self) -> Standing | None:
        """This member's standing in the configuration in force, None without a seat."""
        seat = self.log.seats.get(self.name)
        return None if seat is None else seat.standing

    @property
    def is_voter(self) -> bool:
        return self.name in self.log.voters

    @property
    def removed(self) -> bool:
        """Whether this member was removed from its cluster: a committed configuration says so, or
        somebody who has one (M8)."""
        if self.told_removed:
            return True
        return self.name in self.log.committed_configuration(self.commit)[1].removed

    def hears_master(self) -> bool:
        """Whether a master was heard within E; a master hears itself (E2), and who restarts counts
        as having heard one for as long as that may have a lease (L2)."""
        if self.leads or self.now < self.bound_until:
            return True
        return self.now - self.heard_at < self.settings.election_timeout_seconds

    def keeps_lease(self) -> bool:
        """Whether somebody may hold a lease of which this member is a part (L2)."""
        return self.now < self.bound_until or (self.settings.lease_reads and self.hears_master())

    def election_delay(self) -> float:
        """A random time in [E, 2 E) (E1)."""
        return self.settings.election_timeout_seconds * (1.0 + self.chance)

    # -- acts

    def send(self, to: Incarnation, message: Message) -> None:
        self.effects.append(Send((to,), message))

    def broadcast(self, to: tuple[Incarnation, ...], message: Message) -> None:
        if to:
            self.effects.append(Send(to, message))

    def halt(self, reason: str, *, diverged: bool = False) -> None:
        """Ask the runtime to stop this participant for good."""
        self.effects.append(Halt(reason, diverged))

    def persist(
        self,
        *,
        promised: Ballot | None = None,
        truncate_from: int | None = None,
        entries: tuple[Entry, ...] = (),
        base: Position | None = None,
        recovering: bool | None = None,
    ) -> int:
        """Ask for a durable batch and return its ticket."""
        number = self._next_ticket
        self._next_ticket += 1
        if truncate_from is not None:
            for ticket in self.tickets:
                ticket.last_seq = min(ticket.last_seq, truncate_from - 1)
        if base is not None:
            for ticket in self.tickets:
                ticket.last_seq = 0  # what they bring is given up with the rest of the old log
        self.tickets.append(PendingWrite(number, self.now, self.log.last_seq, self.promised))
        self.effects.append(
            Persist(number, promised, truncate_from, entries, self.commit, base, recovering)
        )
        return number

    def on_persisted(self, number: int) -> None:
        """The journal has synced everything up to a ticket."""
        while self.tickets and self.tickets[0].number <= number:
            ticket = self.tickets.popleft()
            self.recent_syncs.append(self.now - ticket.since)
            self.log.durable_seq = max(self.log.durable_seq, ticket.last_seq)
            self.promised_durable = max(self.promised_durable, ticket.promised)

    def disk_waits_seconds(self) -> float:
        """How long the oldest unfinished sync has taken so far."""
        return self.now - self.tickets[0].since if self.tickets else 0.0

    def see_ballot(self, ballot: Ballot) -> bool:
        """Note a ballot seen somewhere; False if it is absurdly high and must be ignored."""
        if ballot.instance > self.max_seen_instance:
            if ballot.instance > self.max_seen_instance + MAX_INSTANCE_JUMP:
                return False
            self.max_seen_instance = ballot.instance
        return True

    def raise_promise(self, ballot: Ballot) -> None:
        """Promise a higher ballot; the caller persists it and ends its role under a lower one."""
        if ballot <= self.promised:
            raise AssertionError(f"promise {ballot} is not above {self.promised} (I-5)")
        self.promised = ballot
        self.see_ballot(ballot)

    def advance_commit(self, seq: int) -> None:
        """Everything up to ``seq`` is chosen (R5, R6). Never goes back."""
        if seq > self.log.last_seq:
            raise AssertionError(f"commit {seq} beyond the log's end {self.log.last_seq} (R6)")
        self.commit = max(self.commit, seq)

    def change_role(self, role: Role, ballot: Ballot, master: Incarnation, reason: str) -> None:
        """Take a role and tell the world, if anything in it is new.

        ``ballot`` is the master's, or the one this member stands for.
        """
        changed = role is not self.role or master != self.master
        if master:
            changed = changed or ballot != self.master_ballot
            self.master_ballot = ballot
        self.role, self.master = role, master
        self.leads = role is Role.MASTER or role is Role.PENDING_MASTER
        if changed:
            self.effects.append(RoleChanged(role, ballot, master, reason))

    def passive_role(self) -> Role:
        """What this member is while it neither leads nor stands for election."""
        standing = self.standing
        if self.removed:
            return Role.REMOVED
        if standing is None:
            leaving = self.name in self.log.configuration.removed
            return Role.LEARNER if leaving else Role.UNJOINED
        return Role.FOLLOWER if standing is Standing.VOTER else Role.LEARNER

    def finish_turn(self) -> None:
        """What every role does at the end of a turn: apply, announce, forget."""
        if not self.leads:
            self.time.follow(self.log.last_time, self.now)
        ready = min(self.commit, self.log.durable_seq)  # D5
        if ready > self.apply_asked:
            self.apply_asked = ready
            self.effects.append(Apply(ready))
        seq = self.log.configuration_seq
        configuration = (seq, seq <= self.commit)
        if configuration != self._announced_configuration:
            self._announced_configuration = configuration
            self.effects.append(ConfigurationChanged(*configuration))
            if self.role in (Role.UNJOINED, Role.LEARNER, Role.FOLLOWER, Role.REMOVED):
                self.change_role(
                    self.passive_role(), self.master_ballot, self.master, "configuration changed"
                )
        if self.log.cached_bytes > self.settings.log_cache_bytes:
            self.log.evict(min(self.applied, self.log.durable_seq), self.settings.log_cache_bytes)
