"""Helpers that all faults share: choosing targets and durations, and undoing a fault later."""

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from random import Random
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.faults.plan import Plan
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.simulation.operators import Operators
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.report.recording import SpanKind


class NoTargetError(Exception):
    """The cluster has nothing that the fault could affect now, so the action is skipped."""


def pick[TargetT](rng: Random, candidates: Sequence[TargetT]) -> TargetT:
    """Pick a fault's target at random, or raise ``NoTargetError`` if there is none."""
    if not candidates:
        raise NoTargetError
    return rng.choice(candidates)


class FaultContext:
    """The state of fault injection in one cluster.

    Arguments:
        cluster: The cluster to inject faults into.
        plan: The schedule of faults.
        actors: The programs of a store workload, if the run has one.
    """

    def __init__(self, cluster: Cluster, plan: Plan, actors: RecipeActors | None) -> None:
        self.cluster = cluster
        self.plan = plan
        self.actors = actors
        self.healed = False
        """Whether fault injection has ended. Actions that are still scheduled are then skipped."""
        self.operators = Operators(cluster, plan.patience_seconds * 2)
        self.spare = [f"s{number}" for number in range(1, plan.spare + 1)]
        """Ids of spare machines that have not been created yet."""
        self.target_settings = plan.settings
        """The settings that the latest rolling restart is deploying."""
        self.clock_jumped_at = -math.inf
        """The true time at which a monotonic clock last jumped."""
        self.armed: list[Callable[[Machine], None]] = []
        """Faults to inject into the next master that writes a configuration."""
        self.armed_accepts: list[Callable[[Machine], None]] = []
        """Faults to inject into the next master that sends entries."""
        self.armed_installs: list[Callable[[Machine], None]] = []
        """Faults to inject into the next member that installs a snapshot."""
        self.armed_relays: dict[str, Callable[[Machine], None]] = {}
        """Faults to inject when a machine next relays an external client's change, by machine id.
        The key "" matches any machine.
        """

    def later(self, seconds: float, what: Callable[..., object], *args: object) -> None:
        """Schedule a call after ``seconds``. It is skipped if the cluster is healed by then."""

        def act() -> None:
            if not self.healed:
                what(*args)

        world = self.cluster.world
        world.call_at(world.now + seconds, act)

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a fault's coroutine in the background. Its exception fails the simulation."""
        self.cluster.world.outside.create_task(work).add_done_callback(_reraise)

    def attempt(self, fault: Callable[[FaultContext, Random], str], rng: Random) -> str:
        """Inject a fault and return its description, which is empty if it did not apply."""
        try:
            return fault(self, rng)
        except NoTargetError:
            return ""

    def any_machine(self, rng: Random, machines: Sequence[Machine] | None = None) -> Machine:
        """Pick one of ``machines`` (default: all) at random."""
        return pick(rng, list(self.cluster.machines.values() if machines is None else machines))

    def any_running(self, rng: Random) -> Machine:
        """Pick a running machine at random."""
        return pick(rng, [m for m in self.cluster.machines.values() if m.runs])

    def restart_later(self, rng: Random, machine: Machine) -> None:
        """Restart a machine after a random delay."""
        seconds = rng.choice((0.0, 0.05, 0.5, 2.0, 5.0)) * (0.5 + rng.random())
        self.later(seconds, machine.start)

    def kill_all(self, rng: Random) -> None:
        """Kill every process, and restart each after a random delay."""
        for machine in self.cluster.machines.values():
            machine.kill()
            self.restart_later(rng, machine)

    def filter_messages(self, is_lost: Callable[[str, str, bytes], bool]) -> Callable[[], None]:
        """Drop the messages that ``is_lost`` selects, and return a function that ends that."""
        network = self.cluster.network
        network.filter = is_lost

        def end() -> None:
            if network.filter is is_lost:  # a later fault may have replaced it
                network.filter = None

        return end

    def cut_link(self, source: str, target: str, seconds: float) -> None:
        """Cut one direction of a link for ``seconds``."""
        cluster = self.cluster
        cluster.network.cuts.add((source, target))
        if cluster.recorder is not None:
            cluster.recorder.cut(cluster.world.now, source, target)
        self.later(seconds, self.join_link, source, target)

    def join_link(self, source: str, target: str) -> None:
        """Restore one direction of a link."""
        cluster = self.cluster
        cluster.network.cuts.discard((source, target))
        if cluster.recorder is not None:
            cluster.recorder.healed(cluster.world.now, source, target)

    def cut_both_ways(self, one: Machine, other: Machine, seconds: float) -> None:
        """Cut both directions of a link for ``seconds``."""
        self.cut_link(one.id, other.id, seconds)
        self.cut_link(other.id, one.id, seconds)

    def isolate(self, machine: Machine, seconds: float, how: str = "both") -> None:
        """Isolate a machine. ``how`` is the direction: ``both``, ``inbound`` or ``outbound``."""
        for other in self.cluster.machines:
            if other != machine.id:
                if how != "inbound":
                    self.cut_link(machine.id, other, seconds)
                if how != "outbound":
                    self.cut_link(other, machine.id, seconds)

    def random_duration(self, rng: Random) -> float:
        """Return a random duration of up to nine election timeouts, in seconds."""
        timeout = self.plan.settings.election_timeout_seconds
        return timeout * rng.choice((0.1, 0.5, 1.5, 3.0, 6.0)) * (0.5 + rng.random())

    def two_ids(self, rng: Random) -> tuple[str, str]:
        """Pick the ids of two different machines."""
        ids = list(self.cluster.machines)
        if len(ids) < 2:
            raise NoTargetError
        one, other = rng.sample(ids, 2)
        return one, other

    def record_span(self, machine: Machine, kind: SpanKind) -> None:
        """Record that a machine has entered a state such as ``paused``."""
        recorder = self.cluster.recorder
        if recorder is not None:
            recorder.span_begins(self.cluster.world.now, machine.id, kind)

    def resume(self, machine: Machine) -> None:
        """Resume a paused or frozen machine."""
        machine.clock.resume()
        recorder = self.cluster.recorder
        if recorder is not None:
            recorder.span_ends(self.cluster.world.now, machine.id, "paused")
            recorder.span_ends(self.cluster.world.now, machine.id, "frozen")


def _reraise(task: asyncio.Task[Any]) -> None:
    """Re-raise the exception of a background task, which fails the simulation."""
    if not task.cancelled() and (error := task.exception()) is not None:
        raise error


def ignore(future: asyncio.Future[Any]) -> None:
    """Discard a call's result and expected errors. Re-raise any other exception."""
    error = future.exception()
    if error is not None and not isinstance(error, ConsensusError | GoneError):
        raise error
