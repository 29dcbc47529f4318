"""The fault injector, which executes a plan against a simulated cluster.

Each action has its own random generator, so omitting one action does not change the random choices
of the others. Most faults end after a while; ``heal`` ends the rest. Permanently lost members stay
lost. Unless the plan demands it, a majority of the disks is never lost or corrupt at the same time.
"""

from __future__ import annotations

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
from clusterconsensus.simulation.faults.plan import Action, Plan
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.recipes.actors import RecipeActors

INJECT: dict[str, Callable[[FaultContext, Random], str]] = {
    "kill": processes.kill,
    "close": processes.close,
    "power": processes.power,
    "power-in-operation": processes.power_in_operation,
    "restart-all": processes.restart_all,
    "power-all": processes.power_all,
    "kill-master": processes.kill_master,
    "pause": processes.pause,
    "freeze": processes.freeze,
    "slow-member": processes.slow_member,
    "minority-down": processes.minority_down,
    "slow-disk": disks.slow_disk,
    "hung-disk": disks.hung_disk,
    "failed-sync": disks.failed_sync,
    "failed-write": disks.failed_write,
    "full-disk": disks.full_disk,
    "rot": disks.rot,
    "rot-last": disks.rot_last,
    "wipe": disks.wipe,
    "flip-journal": disks.flip_journal,
    "flip-snapshot": disks.flip_snapshot,
    "snapshot-now": disks.snapshot_now,
    "slow-snapshot": disks.slow_snapshot,
    "power-in-snapshot": disks.power_in_snapshot,
    "power-in-install": disks.power_in_install,
    "loss": network.loss,
    "delay": network.delay,
    "repeat": network.repeat,
    "overtake": network.overtake,
    "garble": network.garble,
    "replay": network.replay,
    "misdeliver": network.misdeliver,
    "cut": network.cut,
    "one-way": network.one_way,
    "split": network.split,
    "bridge": network.bridge,
    "isolate": network.isolate,
    "isolate-master": network.isolate_master,
    "disconnect": network.disconnect,
    "block": network.block,
    "configuration-then-cut": targeted.configuration_then_cut,
    "one-accept": targeted.one_accept,
    "restart-relay": targeted.restart_relay,
    "lost-answer": targeted.lost_answer,
    "elections": targeted.elections,
    "duel": targeted.duel,
    "twins": ballots.twins,
    "lease-edge": ballots.lease_edge,
    "slow-apply": application.slow_apply,
    "elsewhere": application.elsewhere,
    "outside": application.outside,
    "restore": application.restore,
    "stranger": membership.stranger,
    "wall-clock": clocks.wall_clock,
    "drift": clocks.drift,
    "lease-clock": clocks.lease_clock,
    "clock-ahead": clocks.clock_ahead,
    "wrong-clock": clocks.wrong_clock,
    "settings": rolling_restart.settings,
    "members": membership.members,
    "membership": membership.membership,
    "remove-member": membership.remove_member,
    "replace-wiped": membership.replace_wiped,
    "transfer": membership.transfer,
    "move": membership.move,
    "client-cut": store.client_cut,
    "client-late-response": store.client_late_response,
    "client-pause": store.client_pause,
    "client-restart": store.client_restart,
    "stale-member": store.stale_member,
    "revoke": store.revoke,
    "compact": store.compact,
    "old-image": disks.old_image,
    "lying-disk": disks.lying_disk,
    "lost-majority": disks.lost_majority,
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
