"""A rolling restart that changes the settings of one member at a time."""

from __future__ import annotations

from random import Random

import msgspec

from clusterconsensus.settings import Settings
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.faults.ballots import Ballots
from clusterconsensus.simulation.faults.plan import Plan
from clusterconsensus.simulation.machine import Machine


class Rolling(Ballots):
    """Changes of settings."""

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        super().__init__(cluster, plan)
        self._settings = plan.settings
        """What everybody is to have in the end."""

    def settings(self, chance: Random) -> str:
        """Roll out new settings, sometimes to only some members. Sometimes the master is isolated
        just as another member restarts.
        """
        machines = list(self.cluster.machines.values())
        if chance.random() < 0.6:
            leases = not self._settings.lease_reads
            self._settings = msgspec.structs.replace(self._settings, lease_reads=leases)
            said = f"leases are switched {'on' if leases else 'off'}"
        else:
            timeout = chance.choice((0.5, 1.0, 2.0))
            self._settings = msgspec.structs.replace(
                self._settings, election_timeout_seconds=timeout, heartbeat_seconds=0.2 * timeout
            )
            said = f"the election timeout becomes {timeout:g} s"
        count = len(machines) if chance.random() < 0.7 else 1 + chance.randrange(len(machines))
        pause = self.a_while(chance) / 2
        strikes = chance.randrange(2 * count)
        for place, machine in enumerate(chance.sample(machines, count)):
            restart = self._restart_and_elect if place == strikes else self._restart_with
            self.later(place * pause, restart, machine, self._settings)
        return f"{said} on {count} of {len(machines)} members, one every {pause:.2f} s"

    def _restart_with(self, machine: Machine, settings: Settings) -> None:
        machine.settings = settings
        if machine.runs:
            machine.kill()
            self.start_machine(machine)

    def _restart_and_elect(self, machine: Machine, settings: Settings) -> None:
        """Restart a member after all others have lost contact with the master, so that its vote
        decides whether a successor is elected (L2).
        """
        timeout = self.plan.settings.election_timeout_seconds
        masters = self.cluster.masters
        others = [each for each in self.cluster.machines.values() if each not in masters]
        for master in masters:
            for other in others:
                if other is not machine:
                    self.part(master, other, 4 * timeout)

        def strike() -> None:
            for master in masters:
                self.part(master, machine, 3 * timeout)
            self._restart_with(machine, settings)
            self.stand_again(others, 2 * timeout)

        self.later(1.1 * timeout, strike)
