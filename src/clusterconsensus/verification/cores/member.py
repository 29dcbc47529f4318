"""A member in the core harness: a core, a disk (``store``), a state machine and a client.

This module contains no protocol logic.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from clusterconsensus.consensus.events import Event
from clusterconsensus.consensus.messages import Group
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.replicated_time import ReplicatedTime
from clusterconsensus.consensus.restart import DurableState, restart
from clusterconsensus.consensus.sessions import encode_requests
from clusterconsensus.consensus.types import (
    NO_MEMBER,
    Ballot,
    Configuration,
    Incarnation,
    Role,
    SnapshotId,
    incarnation,
)
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.checkers.durable_log import DurableLog
from clusterconsensus.verification.cores.disk import ModelDisk, Snapshot
from clusterconsensus.verification.cores.machine import Machine


@dataclass
class SubmitCall:
    """A change that the client has submitted."""

    number: int
    text: str
    open_attempts: set[int] = field(default_factory=set)
    """Attempts that were not refused. Any of them may have applied the change."""
    outcome: str = ""
    """Empty while pending; then the result, ``not applied`` or ``unknown``."""


@dataclass
class ReadCall:
    """A read. It must observe all entries up to ``floor``, which were acknowledged before it."""

    nonce: int
    floor: int
    wanted: int | None = None
    """The sequence that must be applied first, or None until the master has responded."""
    outcome: str = ""
    """Empty while pending; then ``refused`` or the values read."""


class Client:
    """The client of one member. A restart replaces it."""

    def __init__(self, nonce: int) -> None:
        self.nonce = nonce
        self.session = 0
        self.calls: dict[int, SubmitCall] = {}
        self.ended: dict[int, SubmitCall] = {}
        self.reads: dict[int, ReadCall] = {}
        self.next_number = 1
        self.next_nonce = nonce * 1_000
        self.attempts: dict[int, tuple[int, ...]] = {}
        self.asked: dict[int, str] = {}
        """A description of each pending membership request, by request number."""
        self.answer = ""
        """The result of the last membership request: ``ok``, or the reason for its refusal."""

    def new_call(self, text: str) -> SubmitCall:
        call = SubmitCall(self.next_number, text)
        self.next_number += 1
        self.calls[call.number] = call
        return call

    def new_nonce(self) -> int:
        self.next_nonce += 1
        return self.next_nonce

    def group(self, numbers: Sequence[int], attempt: int) -> Group:
        """Return consecutive requests as a group, and record the new attempt."""
        acked_below = min(self.calls, default=self.next_number)
        for number in numbers:
            self.calls[number].open_attempts.add(attempt)
        self.attempts[attempt] = tuple(numbers)
        body = encode_requests([self.calls[number].text.encode() for number in numbers])
        return Group(self.session, acked_below, numbers[0], len(numbers), body)

    def end(self, number: int, outcome: str) -> SubmitCall | None:
        call = self.calls.pop(number, None)
        if call is not None:
            call.outcome = outcome
            self.ended[number] = call
        return call


class Member:
    """One member of a simulated cluster, running or crashed."""

    def __init__(self, member_id: str, place: int, settings: Settings) -> None:
        self.id = member_id
        self.disk_id = f"d{place}"
        self.name = incarnation(member_id, self.disk_id)
        self.settings = settings
        self.clock_offset = 1_000.0 * place
        self.wall_skew = 0.5 * place
        self.store = ModelDisk()
        self.inbox: deque[Event] = deque()
        self.machine = Machine()
        self.client = Client(0)
        self.starts = 0
        self.replica: Replica | None = None
        self.diverged = False
        self.holds_disk = False
        self.holds_apply = False
        self.crash_at_persist = 0
        self.crash_keeps = False
        self.asked_apply = 0
        self.asked_install: SnapshotId | None = None
        self.taking: Snapshot | None = None
        """A snapshot that is being written."""
        self.loads: deque[Event] = deque()
        """Results of disk reads and snapshot writes that the core has not received yet."""

    def __str__(self) -> str:
        return self.id

    @property
    def running(self) -> Replica:
        if self.replica is None:
            raise AssertionError(f"{self.id} is not running")
        return self.replica

    @property
    def local(self) -> ReplicaState:
        return self.running.local

    @property
    def is_up(self) -> bool:
        return self.replica is not None

    # -- durable state, for the invariant checker

    @property
    def durable_promise(self) -> Ballot:
        return self.store.promised

    @property
    def durable_log(self) -> DurableLog:
        return self.store.log

    @property
    def durable_snapshot(self) -> int:
        return self.store.snapshot_seq

    @property
    def recovering(self) -> bool:
        return self.store.recovering

    @property
    def leader(self) -> Incarnation | None:
        """The master that this member knows, which may be itself, or None."""
        local = self.local
        if local.leads:
            return self.name
        return None if local.master == NO_MEMBER else local.master

    @property
    def serves(self) -> bool:
        return self.is_up and self.local.role is Role.MASTER

    def start(self, now: float, chance: float, *, time_stands: bool = False) -> None:
        """Install the newest snapshot, apply later committed entries, and start the core."""
        store = self.store
        commit = store.open()
        self.inbox.clear()
        self.loads.clear()
        self.starts += 1
        self.client = Client(self.starts * 1_000)
        machine = self.machine = Machine()
        newest = store.snapshot
        configuration = (0, Configuration())
        if newest is not None:
            machine.restore(newest)
            head = newest.content.head
            configuration = (head.configuration_seq, head.configuration)
        for entry in store.log.between(machine.applied + 1, commit):
            machine.apply(entry)
        durable = DurableState(
            promised=store.promised,
            base=store.log.base,
            runs=store.log.runs,
            configurations=store.log.configurations,
            snapshot=None if newest is None else newest.id,
            configuration=configuration,
            recovering=store.recovering,
            acquaintances=store.acquaintances if store.recovering else (),
            lost=store.lost,
            lease_seconds=store.lease_seconds,
        )
        self.replica = restart(
            self.name,
            store.cluster_id,
            self.settings,
            durable,
            commit,
            store.log.between(commit + 1, store.log.last_seq),
            time=machine.time,
            checksum=machine.checksum,
        )
        store.lease_seconds = max(store.lease_seconds, self.settings.lease_seconds)
        self.asked_apply = commit
        self.asked_install = None
        self.taking = None
        self.diverged = False
        if time_stands:
            self.local.time = ReplicatedTime(slowest=0.0)
        self.replica.start(now + self.clock_offset, chance)

    # -- snapshots

    def begin_snapshot(self) -> bool:
        """Capture the state. Return False if nothing was applied since the last snapshot."""
        applied = self.machine.applied
        if applied <= self.store.snapshot_seq or self.asked_install is not None:
            return False
        log = self.local.log
        self.taking = self.machine.save(log.position(applied), log.committed_configuration(applied))
        return True
