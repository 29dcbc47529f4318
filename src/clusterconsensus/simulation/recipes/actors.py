"""The base of all store workloads: it runs their programs and checks every lease."""

import asyncio
import contextlib
from abc import ABC, abstractmethod
from functools import partial
from random import Random

from clusterconsensus.errors import ConsensusError
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.cluster import Cluster, LivenessError
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.recipes.processes import (
    PROBE_INTERVAL_SECONDS,
    ClientProcess,
    MemberProcess,
    Process,
)
from clusterconsensus.simulation.recipes.reference import Reference
from clusterconsensus.store.caller.lease import Lease

CLIENT_HOSTS = ("r1", "r2", "r3")
PROGRAMS = 2
"""The number of concurrent programs in each process."""

SAMPLE_SECONDS = 0.05
"""The interval of the availability samples and the liveness checks."""

FAILOVER_TIMEOUTS = 3
"""The election timeouts within which a client must leave a member that cannot serve it."""

REACTION_SECONDS = 2.0
"""How long a process that is being served may take to react, including retransmissions."""

SURVIVED_OUTAGE = 0.6
"""A lease must survive an outage of this fraction of its TTL."""

RENEWAL_PERIOD = 0.1
"""The fraction of the TTL within which a due renewal must succeed while the process is served."""

HEALED_SECONDS = 4.0
"""How long the programs continue after healing, so that anything stuck becomes overdue."""

FINISH_SECONDS = 60.0
"""The time limit of each step of the shutdown."""


class RecipeActors(ABC):
    """All programs that use one recipe, and the checks on them.

    Arguments:
        cluster: The cluster that serves the store.
        clocks_agree: Whether all clocks run at the same rate, as the lease guarantees require.
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        self.cluster = cluster
        self.clocks_agree = clocks_agree
        self.reference = Reference(cluster)
        self.members: dict[str, MemberProcess] = {}
        self.clients: dict[str, ClientProcess] = {}
        self.revoked: set[int] = set()
        """The leases that an operator has tried to end, or whose keys it has tried to delete."""
        self.is_over = False
        """Whether the programs should finish."""
        self._is_stopped = False
        self._rng = cluster.world.chance("programs")
        self._known_leases: set[int] = set()
        self._election_seconds = cluster.settings.election_timeout_seconds
        """The longest election timeout that any member has had."""

    # -- implemented by each recipe

    @abstractmethod
    async def use(self, process: Process, number: int, rng: Random) -> None:
        """Use the recipe once, as program ``number`` of a process. May raise ``ConsensusError``."""

    @abstractmethod
    def check(self) -> None:
        """Compare the programs with the reference. Called every ``SAMPLE_SECONDS``."""

    # -- helpers for the checks

    @property
    def now(self) -> float:
        """The true time, in seconds."""
        return self.cluster.world.now

    @property
    def processes(self) -> list[Process]:
        """The processes that are alive."""
        return [each for each in (*self.members.values(), *self.clients.values()) if each.runs]

    def count(self, process: Process, event: str) -> None:
        """Add an event to the trace and to the coverage counters."""
        kind = "remote" if isinstance(process, ClientProcess) else "embedded"
        self.cluster.sometimes[f"{event} ({kind})"] += 1
        self.cluster.trace.note(self.now, f"{process} {event}")
        if self.cluster.recorder is not None:
            self.cluster.recorder.say(f"{self.now:11.6f}  {process}  {event}")

    def broken(self, rule: str, text: str) -> None:
        """Fail the simulation with a safety violation."""
        self.cluster.violated(BrokenError(rule, text))

    def stuck(self, rule: str, text: str) -> None:
        """Fail the simulation with a liveness violation."""
        self.cluster.violated(LivenessError(text, rule))

    def is_overdue(self, process: Process, since: float, extra_seconds: float = 0.0) -> bool:
        """Return whether a process should have reacted by now to an event at time ``since``."""
        failover_seconds = FAILOVER_TIMEOUTS * self._election_seconds
        seconds = REACTION_SECONDS + extra_seconds
        return process.availability.was_served(since, seconds, failover_seconds)

    # -- processes

    def start(self) -> None:
        """Start the clients, and a store in every current and future member process."""
        self.cluster.on_machine = self._add_machine
        for machine in self.cluster.machines.values():
            self._add_machine(machine)
        self.start_clients()
        self._sample()

    def start_clients(self) -> None:
        """Start a process on each client host that has none."""
        for name in CLIENT_HOSTS:
            if name not in self.clients or not self.clients[name].runs:
                process = ClientProcess(self.cluster, name, Random(self._rng.random()))
                self.clients[name] = process
                process.spawn(self._run(process))

    def _add_machine(self, machine: Machine) -> None:
        machine.on_up = partial(self._start_member, machine)
        if machine.participant is not None:
            machine.on_up()

    def _start_member(self, machine: Machine) -> None:
        if self._is_stopped:
            return
        timeout = machine.settings.election_timeout_seconds
        self._election_seconds = max(self._election_seconds, timeout)
        process = self.members[machine.id] = MemberProcess(machine, Random(self._rng.random()))
        state = process.store.state
        update_timer = state.on_lease

        def on_lease(id: int) -> None:
            update_timer(id)
            if id not in state.leases:
                self._on_lease_ended(process, id)

        state.on_lease = on_lease
        process.spawn(self._run(process))
        process.spawn(process.probe())

    async def _run(self, process: Process) -> None:
        await process.store.start()
        process.programs.append(process.spawn(self._keep_lease(process)))
        for number in range(PROGRAMS):
            program = self._program(process, number, Random(process.rng.random()))
            process.programs.append(process.spawn(program))

    async def _keep_lease(self, process: Process) -> None:
        """Hold a lease at all times, so that every outage tests when and why leases end."""
        while not (self.is_over or process.is_closing):
            with contextlib.suppress(ConsensusError):
                async with process.store.lease(process.rng.choice((3, 5, 10))) as lease:
                    while not (lease.was_lost or self.is_over):  # noqa: ASYNC110 - simulated
                        await asyncio.sleep(0.5)
            await asyncio.sleep(0.5)

    async def _program(self, process: Process, number: int, rng: Random) -> None:
        await asyncio.sleep(rng.random())
        while not (self.is_over or process.is_closing):
            try:
                await self.use(process, number, rng)
            except ConsensusError as error:
                self.count(process, type(error).__name__)
            await asyncio.sleep(rng.random())

    def close(self, process: Process) -> asyncio.Task[None]:
        """Close a process's store, whatever its programs are doing."""
        process.is_closing = True
        return process.spawn(process.store.aclose())

    # -- continuous checks

    def _sample(self) -> None:
        if self._is_stopped:
            return
        serving = frozenset(name for name, member in self.members.items() if member.is_serving)
        for process in self.processes:
            process.sample(serving)
            for id, lease in process.store.leases.items():
                if id not in self._known_leases:
                    self._known_leases.add(id)
                    lease.on_lost(partial(self._on_lease_lost, process, lease, self.now))
        self.check()
        self.cluster.world.call_at(self.now + SAMPLE_SECONDS, self._sample)

    def _on_lease_ended(self, member: Process, id: int) -> None:
        """Check that no holder relies on a lease that a member has just removed (T2)."""
        if not self.clocks_agree or id in self.revoked:
            return
        for process in self.processes:
            lease = process.store.leases.get(id)
            if lease is not None and lease.alive:
                self.broken(
                    "T2",
                    f"{member} ended lease {id:x}, but {process} relies on it for another "
                    f"{lease.seconds_left:.3f} s",
                )

    def _on_lease_lost(self, process: Process, lease: Lease, granted_at: float) -> None:
        """Check that a lost lease had a cause: an operator, a close or a long outage (T6)."""
        self.count(process, "lease lost")
        if not self.clocks_agree or process.is_closing or lease.id in self.revoked:
            return
        since = max(granted_at, self.now - (SURVIVED_OUTAGE + RENEWAL_PERIOD) * lease.ttl)
        # The probes notice the start of an outage up to one interval late.
        seconds = RENEWAL_PERIOD * lease.ttl + 2 * PROBE_INTERVAL_SECONDS
        if process.availability.was_served(since, seconds, 1.5 * self._election_seconds):
            self.stuck(
                "T6",
                f"{process} lost lease {lease.id:x} with a TTL of {lease.ttl} s, although it "
                f"could have renewed it after {since:.3f} s",
            )

    # -- shutdown

    async def finish(self) -> None:
        """End the programs of a healed cluster, and check that they leave nothing behind (T7)."""
        cluster = self.cluster
        await asyncio.sleep(HEALED_SECONDS)
        self.is_over = True
        if not await cluster.until(lambda: not self._leftover(), FINISH_SECONDS):
            raise LivenessError(f"{self._leftover()} {FINISH_SECONDS:g} s after the end", "T7")
        self.check()
        self._is_stopped = True
        for group in (self.clients, self.members):
            closing = [(each, self.close(each)) for each in group.values() if each.runs]
            for process, task in closing:
                if not await cluster.until(partial(_has_ended, process, task), FINISH_SECONDS):
                    raise LivenessError(f"closing the store of {process} timed out", "T7")

    def _leftover(self) -> str:
        for process in self.processes:
            if not all(program.done() for program in process.programs):
                return f"a program on {process} is still waiting"
            if isinstance(process, ClientProcess) and process.line.responses:
                return f"{process} still has an open request or watch stream"
        for id in self.reference.state().leases:
            return f"lease {id:x} still exists"
        return ""

    def kill_clients(self) -> None:
        """Kill the client processes at the end of the simulation."""
        for process in self.clients.values():
            process.kill()


def _has_ended(process: Process, task: asyncio.Task[None]) -> bool:
    return task.done() or not process.runs
