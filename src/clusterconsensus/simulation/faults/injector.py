"""The fault injector, which executes a plan against a simulated cluster.

Each action has its own random generator, so omitting one action does not change the random choices
of the others. Most faults end after a while; ``heal`` ends the rest. Permanently lost members stay
lost. Unless the plan demands it, a majority of the disks is never lost or corrupt at the same time.
"""

from collections.abc import Callable
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.faults import (
    application,
    ballots,
    clocks,
    disks,
    membership,
    network,
    processes,
    rolling_restart,
    store,
    targeted,
)
from clusterconsensus.simulation.faults.base import FaultContext
from clusterconsensus.simulation.faults.plan import BY_NAME, Action, Plan
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.recipes.actors import RecipeActors

_MODULES = (
    application,
    ballots,
    clocks,
    disks,
    membership,
    network,
    processes,
    rolling_restart,
    store,
    targeted,
)

INJECT: dict[str, Callable[[FaultContext, Random], str]] = {
    name: getattr(module, function)
    for name in BY_NAME
    for module in _MODULES
    if hasattr(module, function := name.replace("-", "_"))
}
"""The function that injects each fault of ``plan.FAULTS``."""


class Injector:
    """The fault injector of one cluster.

    Arguments:
        cluster: The cluster to inject faults into.
        plan: The schedule of faults.
        actors: The programs of a store workload, if the run has one.
    """

    def __init__(self, cluster: Cluster, plan: Plan, actors: RecipeActors | None) -> None:
        self.cluster = cluster
        self.plan = plan
        self._context = FaultContext(cluster, plan, actors)
        self._seed = plan.seed
        self._rng = Random(f"{plan.seed}/injector")
        cluster.on_configuration = self._on_configuration
        cluster.on_accepts = self._on_accepts
        cluster.on_install = self._on_install
        cluster.on_relay = self._on_relay
        cluster.restart_seconds = self._restart_seconds

    def _restart_seconds(self) -> float:
        return 0.1 if self._context.healed else 0.1 + self._rng.random() * 2.0

    def start(self) -> None:
        """Schedule every action of the plan, relative to the current time."""
        world = self.cluster.world
        if "stranger" in self.plan.faults:
            self.cluster.stranger()  # start early: the foreign cluster needs time to form
        for action in self.plan.actions:
            world.call_at(world.now + action.at, self._act, action)

    def _act(self, action: Action) -> None:
        if not self._context.healed:
            rng = Random(f"{self._seed}/{action.number}/{action.fault}")
            if description := self._context.attempt(INJECT[action.fault], rng):
                self.cluster.did(f"action {action.number}, {action.fault}: {description}")
                self.cluster.sometimes[f"fault {action.fault}"] += 1

    def heal(self) -> None:
        """End all reversible faults, and start every machine that is not permanently lost."""
        self._context.healed = True
        cluster = self.cluster
        if cluster.recorder is not None:
            for source, target in sorted(cluster.network.cuts):
                cluster.recorder.healed(cluster.world.now, source, target)
        cluster.network.heal()
        self._context.armed.clear()
        self._context.armed_accepts.clear()
        self._context.armed_installs.clear()
        self._context.armed_relays.clear()
        self._context.operators.stopped = True
        for machine in cluster.machines.values():
            self._repair(machine)
            self._context.resume(machine)
            machine.start()
        if (actors := self._context.actors) is not None:
            for client in actors.clients.values():
                client.loop.resume()
            actors.start_clients()
        cluster.did("all faults are healed")

    def _repair(self, machine: Machine) -> None:
        machine.disk.before = None
        machine.disk.spare()
        machine.disk.capacity_bytes = 1 << 40
        machine.disk.lie = False
        machine.set_clock(rate=1.0)
        machine.wall_skew = machine.response_seconds = 0.0
        machine.unhang()
        machine.hurry()
        machine.work_slowly(0.0)

    def _on_configuration(self, machine: Machine) -> None:
        if self._context.armed:
            self._context.armed.pop()(machine)

    def _on_accepts(self, machine: Machine) -> None:
        if self._context.armed_accepts:
            self._context.armed_accepts.pop()(machine)

    def _on_install(self, machine: Machine) -> None:
        if self._context.armed_installs and not self._context.healed:
            self._context.armed_installs.pop()(machine)

    def _on_relay(self, machine: Machine) -> None:
        if (
            self._context.armed_relays
            and not self._context.healed
            and not self.cluster.leads(machine)
        ):
            armed = machine.id if machine.id in self._context.armed_relays else ""
            inject = self._context.armed_relays.pop(armed, None)
            if inject is not None:
                inject(machine)
