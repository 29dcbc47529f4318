"""The observer of every effect that the members' consensus cores produce.

It passes each effect to the invariant checker and the recorder, counts rare paths, and calls the
fault injector's hooks.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Protocol

from clusterconsensus.consensus import effects, events, messages
from clusterconsensus.consensus.effects import Effect
from clusterconsensus.consensus.types import ZERO, Ballot, Entry, EntryKind, Incarnation, Role
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.checkers.invariants import rule_of
from clusterconsensus.simulation.checkers.snapshots import read_snapshot
from clusterconsensus.simulation.checkers.state_invariants import ClusterChecker
from clusterconsensus.simulation.incarnation import DIRECTORY, MemberIncarnation
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.report.recording import MarkKind, Recorder
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.loop import World


class ObservedCluster(Protocol):
    """The cluster, as its observer uses it. ``Cluster`` describes the attributes."""

    world: World
    settings: Settings
    machines: dict[str, Machine]
    ghost: ClusterChecker
    sometimes: Counter[str]
    trace: Trace
    recorder: Recorder | None
    on_configuration: Callable[[Machine], None] | None
    on_accepts: Callable[[Machine], None] | None
    on_install: Callable[[Machine], None] | None

    def tell(self, machine_id: str, kind: MarkKind, text: str) -> None: ...


class EffectObserver:
    """The observer of the effects of all members of one cluster.

    Arguments:
        cluster: The cluster to observe.
    """

    def __init__(self, cluster: ObservedCluster) -> None:
        self.cluster = cluster
        self.masterships: list[tuple[float, str]] = []
        """The start time and member id of each mastership."""
        self._bases: dict[Incarnation, int] = {}
        self._snapshots: dict[Incarnation, int] = {}
        self._chunks: dict[tuple[Incarnation, str], tuple[Ballot, float]] = {}
        self._transfers: dict[Ballot, None] = {}

    def on_effects(self, incarnation: MemberIncarnation, found: Sequence[Effect]) -> None:
        """Handle the effects of one driver iteration, before they are performed."""
        cluster, checker = self.cluster, self.cluster.ghost
        if cluster.recorder is not None:
            self._mark(cluster.recorder, incarnation, found)
        for effect in found:
            if isinstance(effect, effects.Send):
                checker.messages.on_send(incarnation, effect.message)
                self._on_message(incarnation, effect)
            elif isinstance(effect, effects.Persist):
                self._on_persist(incarnation, effect)
                checker.on_persist(incarnation, effect)
            elif isinstance(effect, effects.RoleChanged):
                self._on_role(incarnation, effect)
            elif isinstance(effect, effects.Install):
                cluster.sometimes["snapshot installed"] += 1
                cluster.tell(incarnation.id, "note", f"installs the snapshot {effect.snapshot}")
                if cluster.on_install is not None:
                    cluster.on_install(self.cluster.machines[incarnation.id])
            elif isinstance(effect, effects.Compact):
                if effect.seq > self._bases.get(incarnation.name, 0):
                    self._bases[incarnation.name] = effect.seq
                    cluster.sometimes["log compacted"] += 1
            elif isinstance(effect, effects.Recovered):
                cluster.sometimes["recovering left"] += not self.cluster.machines[
                    incarnation.id
                ].in_doubt
                cluster.tell(incarnation.id, "note", f"has recovered up to {effect.seq}")
            elif isinstance(effect, effects.Load):
                cluster.sometimes["entries read back from the journal"] += 1
            elif isinstance(effect, effects.CompareSuccessor):
                self._check_outside_parts(incarnation, "a comparison", effect.seq)
            elif isinstance(effect, effects.Diverged):
                checker.fail("I-13", f"{incarnation} has diverged: {effect.reason}")
            elif isinstance(effect, effects.Halt):
                rule, text = rule_of(effect.reason)
                checker.fail(rule, f"{incarnation} halted: {text}")

    def on_executed(self, incarnation: MemberIncarnation, event: events.Executed) -> None:
        """Count and record a run, before its master gets the record."""
        request = incarnation.running.master.execution.request
        if request is None:
            return
        totals = list(accumulate(group.count for group in request.groups))
        self.cluster.sometimes["run ended early"] += event.count < totals[-1]
        self.cluster.sometimes["group split"] += event.count not in totals
        text = f"{event.count} of {totals[-1]} requests; their record has {len(event.record)} bytes"
        self.cluster.tell(incarnation.id, "note", f"ran {text}")

    def _check_outside_parts(self, incarnation: MemberIncarnation, what: str, seq: int) -> None:
        log = incarnation.local.log

        def entry_at(seq: int) -> Entry | None:
            return log.entry(seq) if seq <= log.last_seq and log.is_cached(seq) else None

        self.cluster.ghost.runs.check_outside_parts(f"{what} by {incarnation}", entry_at, seq)

    def _mark(
        self, recorder: Recorder, incarnation: MemberIncarnation, found: Sequence[Effect]
    ) -> None:
        """Record the log changes of one driver iteration for the report."""
        now = self.cluster.world.now
        machine_id = incarnation.id
        for effect in found:
            if isinstance(effect, effects.Apply):
                recorder.mark(now, machine_id, "commit", f"{effect.seq} is committed")
            elif isinstance(effect, effects.ConfigurationChanged):
                state = "chosen" if effect.committed else "not yet committed"
                seats = incarnation.local.log.configuration.seats
                names = " ".join(f"{seat.id} ({seat.standing})" for seat in seats)
                recorder.mark(now, machine_id, "config", f"members {names}, {state}")
            elif isinstance(effect, effects.Persist):
                if effect.promised is not None:
                    recorder.mark(now, machine_id, "promise", str(effect.promised))
                if effect.truncate_from is not None:
                    text = f"the log is truncated from {effect.truncate_from}"
                    recorder.mark(now, machine_id, "cut_log", text)

    def _on_message(self, incarnation: MemberIncarnation, effect: effects.Send) -> None:
        sometimes, message = self.cluster.sometimes, effect.message
        if isinstance(message, messages.Accept):
            if message.entries and self.cluster.on_accepts is not None:
                self.cluster.on_accepts(self.cluster.machines[incarnation.id])
        elif isinstance(message, messages.Accepted):
            if not incarnation.belongs:
                self._check_identity(incarnation)
        elif isinstance(message, messages.Reject):
            sometimes[f"accept refused: {message.refusal.name.lower()}"] += 1
        elif isinstance(message, messages.Promise):
            sometimes["promise with entries"] += bool(message.suffix)
        elif isinstance(message, messages.PromisePull):
            sometimes["promise pulled"] += 1
        elif isinstance(message, messages.Prepare):
            if message.transfer_from != ZERO:
                self._transfers[message.ballot] = None
        elif isinstance(message, messages.CompareState):
            self._check_outside_parts(incarnation, "a comparison", message.seq)
        elif isinstance(message, messages.TransferMaster):
            self._check_outside_parts(incarnation, "a handover", message.last_seq)
        elif isinstance(message, messages.StartParticipation):
            self._on_chunk(effect.to[0], message)

    def _on_chunk(self, to: Incarnation, message: messages.StartParticipation) -> None:
        """Count a snapshot chunk that resumes a transfer after a failover or a long pause."""
        key = (to, str(message.snapshot))
        ballot, at = self._chunks.get(key, (message.ballot, self.cluster.world.now))
        late = self.cluster.world.now - at > self.cluster.settings.election_timeout_seconds
        if message.offset and (ballot != message.ballot or late):
            self.cluster.sometimes["transfer resumed after a cut"] += 1
        self._chunks[key] = (message.ballot, self.cluster.world.now)

    def on_snapshot(
        self, incarnation: MemberIncarnation, event: events.SnapshotTaken | events.SnapshotStored
    ) -> None:
        """Check a snapshot that a member reports as durable."""
        taken = isinstance(event, events.SnapshotTaken)
        if event.snapshot.seq <= self._snapshots.get(incarnation.name, 0):
            return  # already reported
        self._snapshots[incarnation.name] = event.snapshot.seq
        self.cluster.sometimes["snapshot taken" if taken else "snapshot received"] += 1
        name = f"snapshot {event.snapshot}"
        self.cluster.tell(incarnation.id, "note", f"{'took' if taken else 'received'} the {name}")
        machine = self.cluster.machines[incarnation.id]
        path = f"{DIRECTORY}/snapshot-{event.snapshot.seq:020}.snap"
        content = machine.disk.durable_names.get(path)
        found = None if content is None else read_snapshot(path, content)
        if found is None and machine.was_damaged:
            return  # a fault corrupted the file before the process reported it
        if found is None:
            self.cluster.ghost.fail(
                "D7", f"the {name} of {incarnation} is incomplete or corrupt on disk"
            )
        if found.head.position != event.snapshot.position:
            self.cluster.ghost.fail(
                "S5", f"the {name} of {incarnation} has the position {found.head.position} on disk"
            )
        self.cluster.ghost.on_snapshot(machine.id, found)

    def _check_identity(self, incarnation: MemberIncarnation) -> None:
        """Check that a member's cluster id is durable before its first acknowledgement (D9)."""
        incarnation.belongs = True
        identity = bytes(
            self.cluster.machines[incarnation.id].disk.content(f"{DIRECTORY}/identity").durable
        )
        if incarnation.local.cluster_id.encode() not in identity:
            self.cluster.ghost.fail(
                "D9", f"{incarnation} acknowledged entries before its identity was durable"
            )

    def _on_persist(self, incarnation: MemberIncarnation, batch: effects.Persist) -> None:
        if batch.truncate_from is not None:
            self.cluster.sometimes["log cut off"] += 1
        if not batch.entries:
            return
        local = incarnation.local
        changes_members = any(entry.kind == EntryKind.CONFIG for entry in batch.entries)
        # A candidate may adopt entries and win in one iteration. Adopted entries have older
        # ballots.
        own = batch.entries[0].ballot == incarnation.running.master.ballot
        if local.role is Role.CANDIDATE or (local.leads and not own):
            self.cluster.sometimes["adoption"] += 1
            self.cluster.sometimes["adoption of a configuration"] += changes_members
        elif changes_members and local.leads and self.cluster.on_configuration is not None:
            self.cluster.on_configuration(self.cluster.machines[incarnation.id])

    def _on_role(self, incarnation: MemberIncarnation, effect: effects.RoleChanged) -> None:
        self.cluster.sometimes[f"role {effect.role}"] += 1
        now = self.cluster.world.now
        self.cluster.trace.note(now, f"{incarnation} {effect.role} {effect.ballot} {effect.reason}")
        run = incarnation.running.master.execution.request
        local = incarnation.local
        if run is not None and not (local.leads and local.promised == run.ballot):
            self.cluster.ghost.fail("O3", f"{incarnation} keeps a run after {run.ballot} has ended")
        if effect.role is Role.MASTER:
            self.cluster.sometimes["mastership"] += 1
            self.masterships.append((now, incarnation.id))
            if effect.ballot in self._transfers:
                self.cluster.sometimes["handed over"] += 1
        if effect.role is Role.REMOVED and incarnation.name not in self.cluster.ghost.removed:
            self.cluster.ghost.fail("M8", f"{incarnation} considers itself removed, but was not")
        if effect.reason.startswith("no majority answered within"):
            self.cluster.sometimes["stepped down without a majority"] += 1
        elif effect.reason.startswith("the disk finished no sync"):
            self.cluster.sometimes["stepped down for a hung disk"] += 1
        recorder = self.cluster.recorder
        if recorder is None:
            return
        machine_id = incarnation.id
        recorder.say(
            f"{now:11.6f}  {machine_id}  {effect.role} in {effect.ballot}: {effect.reason}"
        )
        recorder.role_changed(now, machine_id, effect)
