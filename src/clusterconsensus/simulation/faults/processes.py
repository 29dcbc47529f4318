"""Process faults: kills, shutdowns, suspensions and power failures."""

from __future__ import annotations

from random import Random

from clusterconsensus.simulation.faults.base import FaultContext


class Processes(FaultContext):
    """Faults of processes and of the power."""

    def kill(self, chance: Random) -> str:
        machine = self.any_running(chance)
        if machine is None:
            return ""
        machine.kill()
        self.restart_later(chance, machine)
        return f"{machine} is killed"

    def close(self, chance: Random) -> str:
        machine = self.any_machine(chance, self.cluster.up)
        if machine is None:
            return ""
        machine.close()  # the cluster restarts every process that exits by itself
        return f"{machine} shuts down cleanly"

    def kill_master(self, chance: Random) -> str:
        machine = self.any_machine(chance, self.cluster.masters)
        if machine is None:
            return ""
        machine.kill()
        self.restart_later(chance, machine)
        return f"the master {machine} is killed"

    def power(self, chance: Random) -> str:
        machine = self.any_running(chance)
        if machine is None:
            return ""
        machine.crash()
        self.restart_later(chance, machine)
        return f"{machine} loses power"

    def power_in_operation(self, chance: Random) -> str:
        machine = self.any_running(chance)
        if machine is None:
            return ""
        machine.lose_power_at(1 + chance.randrange(6))
        machine_restarts = 0.5 + chance.random() * 3.0
        self.later(machine_restarts, self.start_machine, machine)
        return f"{machine} will lose power in the middle of a write"

    def restart_all(self, chance: Random) -> str:
        self.kill_all(chance)
        return "all processes are killed"

    def power_all(self, chance: Random) -> str:
        for machine in self.cluster.machines.values():
            machine.crash()
            self.restart_later(chance, machine)
        return "all machines lose power"

    def pause(self, chance: Random) -> str:
        machine = self.any_running(chance)
        if machine is None or machine.loop is None or machine.loop.is_held:
            return ""
        seconds = self.a_while(chance)
        machine.loop.pause()
        self.band(machine, "paused")
        self.later(seconds, self.go_on, machine)
        return f"{machine} is paused for {seconds:.2f} s"

    def freeze(self, chance: Random) -> str:
        machine = self.any_running(chance)
        if machine is None or machine.loop is None or machine.loop.is_held:
            return ""
        seconds = self.a_while(chance)
        machine.clock.freeze()
        self.band(machine, "frozen")
        self.later(seconds, self.go_on, machine)
        return f"{machine} and its clock are frozen for {seconds:.2f} s"
