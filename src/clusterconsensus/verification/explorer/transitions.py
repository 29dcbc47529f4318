"""The transitions of one member in the explorer.

A transition depends only on the member's state and the event, so the real core runs once for each
such pair (``Members.step``).

The model omits time. With ``LIMITS``, no decision depends on a clock: any timer may expire at any
point, and no follower counts as being in contact with a master, so only a master itself refuses
with ``STICKY``. A clock advances only when a master sends a heartbeat or steps down. Randomness
only spreads timers, so a constant replaces it.

``normalise`` resets the fields that are irrelevant under these conditions, so that cores with the
same behaviour have the same state. Every other field of the core distinguishes states.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial

import msgspec

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.election import IMMEDIATE_PROBES, Phase
from clusterconsensus.consensus.log import Log, LogError
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.messages import Accepted, Promise, PromisePart
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.replicated_time import ReplicatedTime
from clusterconsensus.consensus.restart import DurableState, restart
from clusterconsensus.consensus.types import (
    NO_MEMBER,
    ZERO,
    Ballot,
    Configuration,
    Entry,
    Incarnation,
    SnapshotId,
    member_id_of,
)
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.simulation.checkers.invariants import rule_of
from clusterconsensus.util.checksum import crc32
from clusterconsensus.verification.cores.cluster import WALL_START
from clusterconsensus.verification.cores.network import encode
from clusterconsensus.verification.explorer import checks
from clusterconsensus.verification.explorer.checks import Observation
from clusterconsensus.verification.explorer.disks import Disk
from clusterconsensus.verification.explorer.freezing import Frozen, freeze, thaw
from clusterconsensus.verification.explorer.member_state import MemberState

LIMITS = Settings(
    election_timeout_seconds=0,
    heartbeat_seconds=1,
    disk_timeout_seconds=1_000_000,
    keep_log_entries=0,
)
"""Settings with an election timeout of 0.

Contact with a master in an earlier iteration does not count, every timer has already expired, and a
master loses its quorum at the first tick after its clock advances. There are no handovers either:
any eligible member may start an election at any point.
"""

CHANCE = 0.5

TICK = events.Tick()
BEAT = events.EndOfTurn(WALL_START)
"""Represents an iteration without events, at the time when a heartbeat is due."""


class Step(msgspec.Struct, frozen=True):
    """The result of one event at one member."""

    after: int
    """The number of the resulting member state."""
    sends: tuple[tuple[int, bytes], ...]
    """The recipient's index and the encoded bytes of each message sent."""
    observations: tuple[Observation, ...]
    """The checks to run against the rest of the cluster, in order."""
    marks: tuple[str, ...] = ()
    """The coverage points that the step reached."""


_decode_head = msgspec.msgpack.Decoder(tuple[int, Configuration]).decode


def _head(snapshot: events.SnapshotStored) -> bytes:
    """Return the bytes of a modelled snapshot, which consists only of its configuration."""
    return encode((snapshot.configuration_seq, snapshot.configuration))


class Members:
    """The interned states of all members, and the real cores that compute their transitions.

    Arguments:
        names: The members of the cluster, by index.
        founding: The initial log of every disk. All its entries are committed.
    """

    def __init__(self, names: Sequence[Incarnation], founding: tuple[Entry, ...]) -> None:
        self.names = tuple(names)
        self.moments: list[MemberState] = []
        self._places = {name: place for place, name in enumerate(names)}
        self._numbers: dict[tuple[Frozen, Disk, Ballot], int] = {}
        self._replicas = [
            Replica(ReplicaState(name, LIMITS, Log(), founding[-1].ballot)) for name in names
        ]
        first = Disk(founding[-1].ballot, DurableLog(entries=founding), len(founding))
        self.first: tuple[int, ...] = tuple(
            self._begin(place, first, first.promised).after for place in range(len(names))
        )

    def step(self, number: int, happened: events.Event) -> Step:
        """Process one event at a member, followed by the local events that it causes.

        Arguments:
            number: The number of the member's state.
            happened: An event, or ``BEAT``.
        """
        turn = self._thaw(number)
        if happened is BEAT:
            turn.run((), LIMITS.heartbeat_seconds)
        elif happened is TICK and self.moments[number].leads:
            turn.run((TICK,), LIMITS.heartbeat_seconds)
        else:
            turn.run((happened,), 0.0)
        return self._end(turn)

    def sync(self, number: int) -> Step:
        """Make all pending writes of a member durable."""
        turn = self._thaw(number)
        turn.disk = turn.disk.sync(len(turn.disk.pending))
        turn.run((events.Persisted(turn.replica.local.tickets[-1].number),), 0.0)
        return self._end(turn)

    def keep(self, number: int) -> Step:
        """Take a snapshot of a member's applied state, and compact its log up to it."""
        turn = self._thaw(number)
        local = turn.replica.local
        head = local.log.committed_configuration(local.applied)
        data = encode(head)
        taken = SnapshotId(local.log.position(local.applied), len(data), crc32(data))
        snapshot = events.SnapshotStored(taken, *head, 0.0)
        turn.disk = msgspec.structs.replace(turn.disk, snapshot=snapshot)
        turn.run((events.SnapshotTaken(taken, taken.seq),), 0.0)
        turn.marks.append("snapshots")
        return self._end(turn)

    def damage(self, number: int) -> Step:
        """Crash a member, corrupt its log, and restart it in recovery."""
        member_state = self.moments[number]
        return self._begin(
            member_state.place, member_state.disk.sync(0).damaged(), member_state.said
        )

    def restart(self, number: int, kept: int) -> Step:
        """Crash and restart a member. Only the first ``kept`` unsynced batches survive."""
        member_state = self.moments[number]
        lost = len(member_state.disk.pending) - kept
        step = self._begin(member_state.place, member_state.disk.sync(kept), member_state.said)
        marks = ("restarts", "restarts that lost writes") if lost else ("restarts",)
        return msgspec.structs.replace(step, marks=marks)

    def _thaw(self, number: int) -> _Turn:
        member_state = self.moments[number]
        replica = thaw(member_state.frozen, self._replicas[member_state.place])
        return _Turn(member_state.place, member_state, replica)

    def _begin(self, place: int, disk: Disk, said: Ballot) -> Step:
        """Start from a disk, as a participant does."""
        disk = disk.opened()
        commit = disk.commit_hint
        log = disk.log
        newest = disk.snapshot
        configuration = (0, Configuration())
        if newest is not None:
            configuration = (newest.configuration_seq, newest.configuration)
        lost = disk.lost
        start = partial(
            restart,
            self.names[place],
            "",
            LIMITS,
            DurableState(
                promised=disk.promised,
                base=log.base,
                runs=log.runs,
                configurations=log.configurations,
                snapshot=None if newest is None else newest.snapshot,
                configuration=configuration,
                recovering=lost is not None,
                lost=None if lost is None else LostLog(lost.last, lost.entries[-1:]),
            ),
            commit,
            time=max((entry.time for entry in log.entries), default=0.0),
        )
        who = member_id_of(self.names[place])
        observations = checks.start(who, commit, disk.promised, said)
        try:
            replica = start(log.between(commit + 1, log.last_seq))
        except LogError as error:
            observations.append(checks.Broken("halt", f"{who} halts: {error}"))
            replica = start(())
        replica.local.time = ReplicatedTime(slowest=0.0)
        replica.start(0.0, CHANCE / (1 + disk.runs))
        after = self._intern(place, replica, disk, said)
        return Step(after, (), tuple(observations))

    def _end(self, turn: _Turn) -> Step:
        after = self._intern(turn.place, turn.replica, turn.disk, turn.said)
        sends = tuple((self._places[name], data) for names, data in turn.sends for name in names)
        return Step(after, sends, tuple(turn.observations), tuple(turn.marks))

    def _intern(self, place: int, replica: Replica, disk: Disk, said: Ballot) -> int:
        normalise(replica)
        frozen = freeze(replica)
        key = (frozen, disk, said)
        number = self._numbers.get(key)
        if number is None:
            number = self._numbers[key] = len(self.moments)
            self.moments.append(MemberState(number, place, frozen, disk, said, replica))
        return number


class _Turn:
    """The driver iterations that one event causes at one member."""

    def __init__(self, place: int, member_state: MemberState, replica: Replica) -> None:
        self.place = place
        self.who = member_id_of(replica.local.name)
        self.replica = replica
        self.disk = member_state.disk
        self.log = member_state.log
        self.said = member_state.said
        self.commit_before = 0
        self.sends: list[tuple[tuple[Incarnation, ...], bytes]] = []
        self.observations: list[Observation] = []
        self.marks: list[str] = []
        self._adopts = False

    def run(self, happened: Iterable[events.Event], now: float) -> None:
        """Process the events, then iterate until the member has no local work left."""
        inbox: deque[events.Event] = deque(happened)
        loads: deque[events.Event] = deque()
        while True:
            todo = self._turn(inbox, now)
            inbox.clear()
            for effect in todo:
                self._perform(effect, inbox, loads)
            if loads:
                inbox.append(loads.popleft())
            if not inbox:
                return

    def _turn(self, inbox: Iterable[events.Event], now: float) -> list[effects.Effect]:
        replica = self.replica
        local = replica.local
        promised, commit, role = local.promised, local.commit, local.role
        self.commit_before = commit
        todo: list[effects.Effect] = []
        for event in inbox:
            if isinstance(event, events.Received):
                self._adopts = isinstance(event.message, Promise | PromisePart)
            todo += replica.step(event, now, CHANCE)
        wall = WALL_START + 0.5 * (self.place + 1)
        todo += replica.step(events.EndOfTurn(wall), now, CHANCE)
        self.observations += checks.forgets(self.who, replica, self.disk)
        self.observations += checks.turn(self.who, replica, promised, commit, role)
        if local.leads and role is not local.role:
            self.marks.append(f"{local.role}s")
        if local.commit > commit:
            self.marks.append("commits")
        return todo

    def _perform(
        self, effect: effects.Effect, inbox: deque[events.Event], loads: deque[events.Event]
    ) -> None:
        if isinstance(effect, effects.Persist):
            self._persist(effect)
        elif isinstance(effect, effects.Send):
            message = effect.message
            found = checks.send(self.who, message, self.disk, self.said)
            self.observations += found
            self.said = max(self.said, checks.acts_in(message))
            if isinstance(message, Accepted):
                # These fields only serve divergence detection and affect no log.
                message = msgspec.structs.replace(message, applied=0, checksum=0)
            self.sends.append((effect.to, encode(message)))
        elif isinstance(effect, effects.Load):
            entries = self.disk.log.between(effect.first, effect.last)
            loads.append(events.Loaded(effect.purpose, effect.first, entries))
            self.marks.append("loads")
        elif isinstance(effect, effects.LoadChunk):
            newest = self.disk.snapshot
            kept = newest is not None and newest.snapshot == effect.snapshot
            chunk = _head(newest) if kept and newest is not None else b""
            loads.append(events.ChunkLoaded(effect.to, effect.snapshot, effect.offset, chunk))
        elif isinstance(effect, effects.StoreChunk):
            loads.append(self._store(effect))
        elif isinstance(effect, effects.Install):
            inbox.append(events.Applied(effect.snapshot.seq, 0))
            self.marks.append("snapshots installed")
        elif isinstance(effect, effects.Compact):
            self.disk = msgspec.structs.replace(self.disk, log=self.disk.log.compacted(effect.seq))
            self.log = self.log.compacted(effect.seq)
        elif isinstance(effect, effects.Recovered):
            self.marks.append("members recovered")
        elif isinstance(effect, effects.Apply):
            inbox.append(events.Applied(effect.seq, 0))
        elif isinstance(effect, effects.Halt):
            rule, text = rule_of(f"{self.who} halts: {effect.reason}")
            self.observations.append(checks.Broken(rule, text))

    def _store(self, effect: effects.StoreChunk) -> events.Event:
        """Store a received snapshot, which is a single chunk that holds its header."""
        snapshot = effect.snapshot
        stored = events.SnapshotStored(snapshot, *_decode_head(effect.chunk), 0.0)
        if snapshot.seq > self.disk.snapshot_seq:
            self.disk = msgspec.structs.replace(self.disk, snapshot=stored)
        return stored

    def _persist(self, effect: effects.Persist) -> None:
        entries = effect.entries
        found = checks.persist(self.who, effect, self.log, self.commit_before, self.disk)
        self.observations += found
        if effect.truncate_from is not None:
            self.marks.append("truncations")
        if entries and self._adopts and entries[0].ballot < self.replica.local.promised:
            self.marks.append("adoptions")
        batch = msgspec.structs.replace(effect, ticket=0)
        self.disk = msgspec.structs.replace(self.disk, pending=(*self.disk.pending, batch))
        self.log = self.log.after(batch)


def normalise(replica: Replica) -> None:
    """Reset irrelevant fields: times, counters, and state used only by flow control or reads."""
    local = replica.local
    election = replica.election
    master = replica.master
    # An unchanged heartbeat needs no iteration, whatever was applied since the last one.
    replica.settled = True
    # Times: every iteration starts at 0, or at the next heartbeat for a master's timer.
    local.now = local.random_value = local.wall_read_at = 0.0
    local.clocks.keep(())  # all wall clocks agree
    local.last_contact_at = local.bound_until = -math.inf
    local.time._stamp = local.time._time = local.log.last_time
    local.time._stamp_at = local.time._at = 0.0
    if election.deadline < math.inf:
        election.deadline = 0.0
    if master.deadline < math.inf:
        master._heartbeat_at = LIMITS.heartbeat_seconds if master.started else 0.0
    master._round_sent_at.clear()  # forgotten rounds count as sent long ago
    master.notices.reset()  # no bursts: a deferred notice acts like a delayed or lost one
    master.batching.reset()  # no waits: a deferred batch acts like delayed submits
    local.recent_syncs.clear()
    # Tickets: keep only which batches are unsynced, and whether the NOOP is among them.
    base = local.tickets[0].number - 1 if local.tickets else local._next_ticket - 1
    local._next_ticket -= base
    for ticket in local.tickets:
        ticket.number -= base
        ticket.since = 0.0
    master._noop_ticket = max(0, master._noop_ticket - base)
    # Candidacy: the timer has always expired, and refusals are only reported to the application.
    candidacy = election.candidacy
    election._failed_prepares = 0
    if candidacy is None or candidacy.phase is not Phase.PROBING:
        election._probes_left = IMMEDIATE_PROBES
    if candidacy is not None:
        candidacy.progress_at = 0.0
        candidacy.refusals.clear()
    # Recovery: a recovering member queries in every iteration; other members never do.
    recovery = replica.recovery
    recovery._ask_at = -math.inf
    recovery._ticket = max(0, recovery._ticket - base) if local.recovering else 0
    if not local.recovering:
        recovery._nonce = recovery.target_seq = 0
        recovery._ballot = ZERO
    # Snapshots: chunks are resent with the next heartbeat, not in every iteration.
    for sending in master.catch_up.sending.values():
        sending.progress_at = sending.acked_at = 0.0
        sending.send_at = LIMITS.heartbeat_seconds if sending.next > sending.acked else 0.0
    receiver = replica.receiver
    if receiver.snapshot is None:
        receiver._source = NO_MEMBER
        receiver._ballot = ZERO
    # Handovers and leases depend on time, which is not modelled.
    handover = replica.membership.handover
    handover._ballot = ZERO
    handover._calm_until = math.inf
    master.reads._lease_off = False
    master.reads.lease_ends = -math.inf
    # Master: drop waiting callers, send windows (never full here), rounds (used only by reads) and
    # divergence detection, which log agreement makes redundant here.
    if not local.leads:
        master.ballot = ZERO
        master._round = master._noop_seq = master._noop_ticket = 0
    master.origins.clear()
    master.divergence.clear()
    master._answers = 0
    for progress in master.progress.values():
        progress.round = progress.answer = 0
        progress.contact_at = 0.0
        progress.near_at = -math.inf
        progress.inflight.clear()
        progress.inflight_bytes = 0
