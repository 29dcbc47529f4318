"""Runs several real replicas in one thread, on virtual time, with faults injected by the caller.

The caller triggers every step: it delivers, drops or duplicates the messages queued on each link,
runs a member's driver iteration (``turn``), and advances time. ``settle`` and ``run`` do all of
this without faults. ``InvariantChecker`` verifies the invariants after every iteration.
"""

import math
from collections.abc import Callable, Iterable, Sequence

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.log import encode_configuration
from clusterconsensus.consensus.types import (
    NO_MEMBER,
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    Role,
    Seat,
    SnapshotId,
    Standing,
    incarnation,
    member_id_of,
)
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.simulation.checkers.invariants import BrokenError, InvariantChecker, rule_of
from clusterconsensus.simulation.report.describe import (
    describe,
    describe_entry,
    describe_seats,
)
from clusterconsensus.simulation.report.recording import Fate
from clusterconsensus.verification.cores.clients import Clients
from clusterconsensus.verification.cores.machine import Done, Machine
from clusterconsensus.verification.cores.member import Member
from clusterconsensus.verification.cores.network import Network, decode, encode
from clusterconsensus.verification.cores.recorder import Packet, Transcript

CLUSTER_ID = "c1"
WALL_START = 1_700_000_000.0

MAX_LOCAL_ITERATIONS = 10_000
"""Iterations that a member may run without a message or time passing; more indicate a livelock."""


def founding_entry(voters: Sequence[tuple[str, str]]) -> Entry:
    """Return a cluster's first entry, for the id and disk id of each voter. The first wrote it."""
    seats = sorted(Seat(id, disk_id, id, Standing.VOTER) for id, disk_id in voters)
    payload = encode_configuration(Configuration(tuple(seats), 0, None))
    return Entry.make(1, Ballot(1, incarnation(*voters[0])), EntryKind.CONFIG, WALL_START, payload)


class Cluster:
    """The driver of all members: it feeds events to their cores, and performs the effects.

    Arguments:
        settings: The settings of every member.
        chance: Returns a random number in [0, 1).
    """

    def __init__(
        self, settings: Settings | None = None, chance: Callable[[], float] | None = None
    ) -> None:
        self.settings = settings or Settings()
        self.chance = chance or (lambda: 0.5)
        self.now = 0.0
        self.time_stands = False
        """Whether replicated time pauses until a lagging wall clock has caught up."""
        self.members: dict[Incarnation, Member] = {}
        self.by_id: dict[str, Member] = {}
        self.ghost = InvariantChecker(self.members)
        self.transcript = Transcript()
        self.network = Network(self.members, self.transcript)
        self.clients = Clients(self.network, self.ghost, self.turn)

    def post(self, member: Member, event: events.Event) -> None:
        """Queue an event for the member's next iteration."""
        member.inbox.append(event)

    # -- member lifecycle

    def add_machine(self, member_id: str) -> Member:
        """Create a member with an empty disk and no cluster."""
        member = Member(member_id, len(self.members) + 1, self.settings)
        self.members[member.name] = member
        self.by_id[member_id] = member
        return member

    def found(self, ids: Sequence[str]) -> None:
        """Start a cluster of these voters, as if the first had created it and added the others."""
        made = [self.add_machine(member_id) for member_id in ids]
        entry = founding_entry([(member.id, member.disk_id) for member in made])
        self.ghost.history.found(entry)
        for member in made:
            member.store.cluster_id = CLUSTER_ID
            member.store.promised = entry.ballot
            member.store.log = DurableLog(entries=(entry,))
            member.store.commit_hint = 1
            self.start(member)

    def wipe(self, member: Member) -> Member:
        """Replace a member's disk with an empty one: a new incarnation with the same id."""
        if member.is_up:
            self.crash(member)
        fresh = Member(member.id, len(self.members) + 1, self.settings)
        self.members[fresh.name] = self.by_id[member.id] = fresh
        self.start(fresh)
        return fresh

    def start(self, member: Member) -> None:
        if self.transcript.notes is not None:
            self.transcript.notes.started(member.id)
        member.start(self.now, self.chance(), time_stands=self.time_stands)
        self.ghost.on_start(member)
        self._report_executed(member.machine, 0)
        if member.machine.applied:
            self._report_applied(member)

    def crash(self, member: Member, kept: int = 0) -> None:
        """Crash a member. Only the first ``kept`` unsynced batches survive."""
        client = member.client
        for number in tuple(client.calls):
            client.end(number, "unknown")
        member.replica = None
        member.store.crash(kept)
        member.inbox.clear()
        member.loads.clear()
        member.crash_at_persist = 0
        if self.transcript.notes is not None:
            self.transcript.notes.crashed(member.id)
        self.transcript.say(f"{member} crashes")

    def restart(self, member: Member) -> None:
        self.start(member)
        local = member.local
        recovering = ", recovering from data loss" if local.recovering else ""
        self.transcript.say(
            f"{member} starts: promised {local.promised}, last {local.log.last}, "
            f"commit {local.commit}{recovering}"
        )

    # -- driver iterations

    def turn(self, member: Member, happened: Iterable[events.Event] = ()) -> None:
        """Run one driver iteration of a member, on its inbox followed by these events."""
        if member.replica is None:
            return
        inbox = [*member.inbox, *happened]
        member.inbox.clear()
        now = self.now + member.clock_offset
        todo: list[effects.Effect] = []
        step = member.replica.step
        for event in inbox:
            todo += step(event, now, self.chance())
        wall = WALL_START + self.now + member.wall_skew
        settled = bool(inbox) and member.replica.settled and now < member.replica.deadline
        ending = step(events.EndOfTurn(wall), now, self.chance())
        if settled and ending:
            raise AssertionError(f"R7: {member} reported no pending work, but produced {ending}")
        todo += ending
        self.ghost.on_turn(member, todo)
        self.report_lease(member)
        if self.transcript.notes is not None:
            self.transcript.notes.committed(member.id, member.local.commit)
        for effect in todo:
            self._perform(member, effect)
            if not member.is_up:
                return  # the member crashed between two effects
        self._apply(member)

    def _perform(self, member: Member, effect: effects.Effect) -> None:
        if isinstance(effect, effects.Persist):
            self._persist(member, effect)
        elif isinstance(effect, effects.Send):
            self.ghost.messages.on_send(member, effect.message)
            data = encode(effect.message)
            kind = type(effect.message).__name__.lower()
            for name in effect.to:
                target = self.members.get(name)
                if target is not None:
                    self.network.send(member, target, Packet(member.name, data, kind))
        elif isinstance(effect, effects.Contact):
            target = self.by_id.get(effect.to.address)
            if target is not None:
                self.network.send(
                    member, target, Packet(member.name, encode(effect.message), "identify")
                )
        elif isinstance(effect, effects.Load):
            entries = member.store.read(effect.first, effect.last, effect.max_bytes)
            member.loads.append(events.Loaded(effect.purpose, effect.first, entries))
        elif isinstance(effect, effects.LoadChunk):
            chunk = member.store.chunk(effect.snapshot, effect.offset, effect.max_bytes)
            member.loads.append(
                events.ChunkLoaded(effect.to, effect.snapshot, effect.offset, chunk)
            )
        elif isinstance(effect, effects.StoreChunk):
            wanted = member.store.add_chunk(effect.snapshot, effect.offset, effect.chunk)
            if wanted < effect.snapshot.size_bytes:
                member.loads.append(events.ChunkStored(effect.snapshot, wanted))
            elif not member.holds_disk:
                self.store_snapshot(member)
        elif isinstance(effect, effects.Install):
            member.asked_install = effect.snapshot
        elif isinstance(effect, effects.Compact):
            self._compact(member, effect)
        elif isinstance(effect, effects.Apply):
            member.asked_apply = effect.seq
            if member.holds_apply:
                self.transcript.say(f"{member} knows that {effect.seq} is committed")
        elif isinstance(effect, effects.Halt):
            if self.transcript.notes is not None:
                self.transcript.notes.mark(member.id, "halt", effect.reason)
            self.transcript.say(f"{member} halts: {effect.reason}")
            raise BrokenError(*rule_of(f"{member} halts: {effect.reason}"))
        elif isinstance(effect, effects.RoleChanged):
            self._on_role(member, effect)
        else:
            self._notify_client(member, effect)

    def _notify_client(self, member: Member, effect: effects.Effect) -> None:
        if isinstance(effect, effects.SubmitRefused):
            self.clients.on_submit_reply(
                member, messages.SubmitReply(effect.attempt, effect.refusal)
            )
        elif isinstance(effect, effects.ReadReady):
            self.clients.on_read_tell(member, effect.nonce, True, effect.seq)
        elif isinstance(effect, effects.ReadRefused):
            self.clients.on_read_tell(member, effect.nonce, False, 0)
        elif isinstance(effect, effects.MembershipDone):
            self.clients.on_changed(member, effect.nonce, effect.refusal)
        elif isinstance(effect, effects.ElectionEnded):
            self.transcript.say(f"client of {member}: election: {effect.refusal or 'won'}")
        elif isinstance(effect, effects.ConfigurationChanged):
            text = describe_seats(member.local.log.configuration)
            state = "chosen" if effect.committed else "in force"
            self.transcript.say(f"{member} has members {text}, {state}")
        elif isinstance(effect, effects.FoundRegressed):
            self.transcript.say(
                f"{member} learns that it has lost acknowledged entries up to {effect.seq}"
            )
        elif isinstance(effect, effects.Recovered):
            self.transcript.say(f"{member} has recovered up to the master's sequence {effect.seq}")
        elif isinstance(effect, effects.Diverged):
            member.diverged = True
            self.transcript.say(f"{member} has diverged: {effect.reason}")

    def _on_role(self, member: Member, effect: effects.RoleChanged) -> None:
        if self.transcript.notes is not None:
            self.transcript.notes.role(member.id, effect)
        whom = ""
        if effect.master and effect.role in (Role.FOLLOWER, Role.LEARNER, Role.UNJOINED):
            whom = f" of {member_id_of(effect.master)}"
        self.transcript.say(f"{member} is {effect.role}{whom} in {effect.ballot}: {effect.reason}")

    def _persist(self, member: Member, batch: effects.Persist) -> None:
        self.ghost.on_persist(member, batch)
        if self.transcript.notes is not None:
            self.transcript.notes.mark(member.id, "persist", _describe_batch(batch))
        self.transcript.say(f"{member} writes {_describe_batch(batch)}", detail=True)
        member.store.pending.append(batch)
        if member.crash_at_persist:
            member.crash_at_persist -= 1
            if not member.crash_at_persist:
                self.crash(member, len(member.store.pending) if member.crash_keeps else 0)
                return
        if not member.holds_disk:
            self.sync(member)

    def _compact(self, member: Member, effect: effects.Compact) -> None:
        before = member.store.log.base.seq
        member.store.compact(effect.seq, effect.keep)
        if member.store.log.base.seq > before:
            self.transcript.say(f"{member} compacts its log up to {member.store.log.base}")

    def sync(self, member: Member, batches: int | None = None) -> bool:
        """Make this many batches durable (by default, all) and notify the member.

        A fully received snapshot becomes durable too, even if some batches remain unsynced.
        """
        ticket = member.store.sync(batches)
        if ticket and self.transcript.notes is not None:
            self.transcript.notes.mark(member.id, "durable")
        if ticket:
            self.post(member, events.Persisted(ticket))
        return self.store_snapshot(member) or ticket > 0

    # -- snapshots

    def begin_snapshot(self, member: Member) -> bool:
        """Capture a member's state. Return False if nothing was applied since its last snapshot."""
        if not member.begin_snapshot():
            return False
        self.transcript.say(f"{member} takes a snapshot at {member.machine.applied}", detail=True)
        return True

    def finish_snapshot(self, member: Member, *, alone: bool = False) -> None:
        """Make the captured snapshot durable, and notify the core unless a newer one exists.

        With ``alone``, the log may be compacted up to this snapshot instead of the previous one.
        """
        taken, member.taking = member.taking, None
        if taken is None:
            return
        older_seq = member.store.keep(taken)
        self.transcript.say(f"{member} has a snapshot of {taken.id.position}")
        if member.store.snapshot is taken:
            self.post(member, events.SnapshotTaken(taken.id, taken.seq if alone else older_seq))

    def store_snapshot(self, member: Member) -> bool:
        """Make a fully received snapshot durable. Return False if there is none."""
        snapshot = member.store.complete()
        if snapshot is None:
            return False
        head = snapshot.content.head
        self.transcript.say(f"{member} stores a snapshot of {snapshot.id.position}")
        member.loads.append(
            events.SnapshotStored(
                snapshot.id, head.configuration_seq, head.configuration, head.time
            )
        )
        return True

    def report_lease(self, member: Member) -> None:
        """Report to the checker until when, in true time, a member relies on a read lease."""
        local, reads = member.local, member.running.master.reads
        now = self.now + member.clock_offset
        # The core detects a clock that went backwards before it uses the lease.
        holds = now >= local.now and reads.has_lease(now)
        until = reads.lease_ends - member.clock_offset if holds else self.now
        self.ghost.history.on_lease(member, self.now, until)

    def _apply(self, member: Member) -> None:
        if not member.holds_apply:
            self.apply(member)

    def apply(self, member: Member) -> bool:
        """Apply all entries that the core has requested. Return False if there are none."""
        machine = member.machine
        if member.asked_install is not None:
            self._install(member, member.asked_install)
        elif machine.applied >= member.asked_apply:
            return False
        while machine.applied < member.asked_apply:
            entry = member.local.log.entry(machine.applied + 1)
            done = len(machine.executed)
            told = machine.apply(entry)
            self._report_executed(machine, done)
            self._report_applied(member)
            for item in told:
                if isinstance(item, Done):
                    self.clients.on_done(member, item)
                else:
                    self.clients.on_opened(member, item)
            member.running.master.origins.pop(entry.seq, None)
            results = [each for item in told if isinstance(item, Done) for each in item.outcomes]
            text = describe_entry(entry, results)
            if self.transcript.notes is not None:
                self.transcript.notes.mark(member.id, "apply", f"{entry.seq} {text}")
            self.transcript.say(f"{member} applies {text}")
        self.post(member, events.Applied(machine.applied, machine.checksum))
        self.clients.serve_reads(member)
        return True

    def _install(self, member: Member, wanted: SnapshotId) -> None:
        """Replace the state and the sessions with a snapshot from the member's disk."""
        member.asked_install = None
        snapshot = next(held for held in member.store.snapshots if held.id == wanted)
        machine = member.machine
        machine.restore(snapshot)
        member.asked_apply = max(member.asked_apply, machine.applied)
        self._report_executed(machine, 0)
        self._report_applied(member)
        if self.transcript.notes is not None:
            self.transcript.notes.mark(member.id, "apply", f"snapshot of {wanted.position}")
        self.transcript.say(f"{member} installs the snapshot of {wanted.position}")

    def _report_executed(self, machine: Machine, first: int) -> None:
        """Tell the checker of the requests in ``machine.executed`` from index ``first`` on."""
        for executed in machine.executed[first:]:
            self.ghost.history.on_executed(*executed)

    def _report_applied(self, member: Member) -> None:
        machine = member.machine
        if machine.numbers.skew == 0:
            self.ghost.history.on_applied(member, machine.applied, machine.checksum)

    # -- incoming packets

    def deliver(self, source: str, target: str, place: int = 0, *, keep: bool = False) -> bool:
        """Deliver the packet at index ``place`` of a link. ``keep`` leaves a copy in flight."""
        waiting = self.network.links.get((source, target), [])
        if place >= len(waiting):
            return False
        packet = waiting[place] if keep else waiting.pop(place)
        self.receive(self.by_id[target], packet)
        return True

    def receive(self, member: Member, packet: Packet) -> None:
        """Pass a packet to a member, which handles it immediately."""
        if self.transcript.notes is not None:
            is_for = packet.to in (NO_MEMBER, member.name)
            fate: Fate = "delivered" if member.replica is not None and is_for else "lost"
            self.transcript.notes.ended(member.id, packet, fate)
        if member.replica is None or packet.to not in (NO_MEMBER, member.name):
            return
        message = decode(packet.data)
        self.transcript.say(
            f"{member_id_of(packet.source)} -> {member}  {describe(message)}", detail=True
        )
        follows = isinstance(message, messages.Accept | messages.StartParticipation)
        if follows and not member.store.cluster_id:
            member.store.cluster_id = member.local.cluster_id = CLUSTER_ID
        elif isinstance(message, messages.Identify):
            reply = encode(messages.Identity(message.nonce, member.store.cluster_id))
            target = self.members[packet.source]
            self.network.send(member, target, Packet(member.name, reply, "identity"))
        elif isinstance(message, messages.SubmitReply):
            self.clients.on_submit_reply(member, message)
        elif isinstance(message, messages.SessionOpened):
            self.clients.on_session(member, message.nonce, message.session)
        elif isinstance(message, messages.ReadTell):
            self.clients.on_read_tell(member, message.nonce, message.granted, message.seq)
        elif isinstance(message, messages.MembershipReply):
            self.clients.on_changed(member, message.nonce, message.refusal)
        else:
            self.turn(member, [events.Received(packet.source, message)])

    # -- time

    def tick_due(self, member: Member) -> bool:
        """Tick a member if its deadline has passed, and return whether it was ticked."""
        if member.replica is None or self.now + member.clock_offset < member.running.deadline:
            return False
        self.turn(member, [events.Tick()])
        return True

    def work(self, member: Member) -> bool:
        """Process a member's local events (syncs, loads, applies). Return whether it had any."""
        for turns in range(MAX_LOCAL_ITERATIONS):
            if member.replica is None or not (member.inbox or member.loads):
                return turns > 0
            if member.loads:
                member.inbox.append(member.loads.popleft())
            self.turn(member)
        raise AssertionError(f"I-22: {member} never becomes idle")

    def settle(self, ids: Iterable[str] | None = None, limit: int = 20_000) -> None:
        """Deliver messages and process events until these members (by default, all) are idle."""
        chosen = sorted(self.by_id) if ids is None else sorted(ids)
        for _ in range(limit):
            busy = False
            for member_id in chosen:
                busy = self.work(self.by_id[member_id]) or busy
            for source in chosen:
                for target in chosen:
                    for _ in range(len(self.network.links.get((source, target), ()))):
                        busy = self.deliver(source, target) or busy
            if not busy:
                return
        raise AssertionError(f"the cluster is not idle after {limit} rounds")

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance time with instant message delivery. Return True as soon as ``until`` holds."""
        end = self.now + seconds
        while True:
            self.settle()
            if until is not None and until():
                return True
            soonest = min(
                (
                    member.running.deadline - member.clock_offset
                    for member in self.by_id.values()
                    if member.is_up
                ),
                default=math.inf,
            )
            # A deadline in the past would be a bug: the last tick should have advanced it.
            if soonest > end:
                self.now = end
                return until is None
            self.now = max(self.now + 0.001, soonest)
            for member_id in sorted(self.by_id):
                self.tick_due(self.by_id[member_id])


def _describe_batch(batch: effects.Persist) -> str:
    parts: list[str] = []
    if batch.promised is not None:
        parts.append(f"promise {batch.promised}")
    if batch.truncate_from is not None:
        parts.append(f"truncation from {batch.truncate_from}")
    if batch.base is not None:
        parts.append(f"empty log after {batch.base}")
    parts.extend(describe_entry(entry) for entry in batch.entries)
    if batch.recovering is not None:
        parts.append("recovering" if batch.recovering else "recovered")
    return ", ".join(parts)
