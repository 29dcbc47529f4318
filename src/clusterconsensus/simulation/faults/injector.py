"""The fault injector, which executes a plan against a simulated cluster.

Each action has its own random generator, so omitting one action does not change the random choices
of the others. Most faults end after a while; ``heal`` ends the rest. Permanently lost members stay
lost. Unless the plan demands it, a majority of the disks is never lost or corrupt at the same time.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.faults.disks import Disks
from clusterconsensus.simulation.faults.network import Links
from clusterconsensus.simulation.faults.plan import BY_NAME, Action, Plan
from clusterconsensus.simulation.faults.processes import Processes
from clusterconsensus.simulation.faults.rolling_restart import Rolling
from clusterconsensus.simulation.machine import Machine


class Injector(Processes, Disks, Links, Rolling):
    """The fault injector of one cluster.

    Arguments:
        cluster: The cluster to inject faults into.
        plan: The schedule of faults.
    """

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        super().__init__(cluster, plan)
        self._seed = plan.seed
        self._chance = Random(f"{plan.seed}/injector")
        self._actions: dict[str, Callable[[Random], str]] = {
            name: getattr(self, name.replace("-", "_")) for name in BY_NAME
        }
        cluster.on_configuration = self._on_configuration
        cluster.on_accepts = self._on_accepts
        cluster.on_install = self._on_install
        cluster.on_relay = self._on_relay
        cluster.restart_seconds = self._restart_seconds

    def _restart_seconds(self) -> float:
        return 0.1 if self.healed else 0.1 + self._chance.random() * 2.0

    def start(self) -> None:
        """Schedule every action of the plan, relative to the current time."""
        world = self.cluster.world
        if "stranger" in self.plan.faults:
            self.cluster.stranger()  # start early: the foreign cluster needs time to form
        for action in self.plan.actions:
            world.call_at(world.now + action.at, self._act, action)

    def _act(self, action: Action) -> None:
        if not self.healed:
            chance = Random(f"{self._seed}/{action.number}/{action.fault}")
            said = self._actions[action.fault](chance)
            if said:
                self.cluster.did(f"action {action.number}, {action.fault}: {said}")
                self.cluster.sometimes[f"fault {action.fault}"] += 1

    def heal(self) -> None:
        """End all reversible faults, and start every machine that is not permanently lost."""
        self.healed = True
        cluster = self.cluster
        if cluster.recorder is not None:
            for source, target in sorted(cluster.network.cuts):
                cluster.recorder.healed(cluster.world.now, source, target)
        cluster.network.heal()
        self.armed.clear()
        self.armed_accepts.clear()
        self.armed_installs.clear()
        self.armed_relays.clear()
        self.operators.stopped = True
        for machine in cluster.machines.values():
            self._mend(machine)
            self.go_on(machine)
            if not machine.is_lost:
                machine.start()
        cluster.did("all faults are healed")

    def _mend(self, machine: Machine) -> None:
        machine.disk.before = None
        machine.disk.spare()
        machine.disk.capacity_bytes = 1 << 40
        machine.disk.lie = False
        machine.set_clock(rate=1.0)
        machine.wall_skew = 0.0
        machine.unhang()
        machine.hurry()
        machine.work_slowly(0.0)
