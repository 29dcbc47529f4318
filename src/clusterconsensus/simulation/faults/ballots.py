"""Faults that target what distinguishes two masters: ballot numbers, ballot owners and leases.

Random faults rarely give two members the same ballot number, or elect a successor within
milliseconds of a lease's expiry. These faults set up such situations step by step.
"""

from __future__ import annotations

import asyncio
from random import Random

from clusterconsensus.simulation.faults.others import ended_well
from clusterconsensus.simulation.faults.targeted import Moments
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.network import kind_of

STANDING_STEPS = 0.02
"""Interval between forced election attempts, in election timeouts."""


class Ballots(Moments):
    """Faults aimed at ballots and leases."""

    def lease_edge(self, chance: Random) -> str:
        """Partition the master and elect a successor as early as possible, while delayed responses
        from the followers still reach the old master (L2).
        """
        cluster, timeout = self.cluster, self.plan.settings.election_timeout_seconds
        master = self.any_machine(chance, cluster.masters)
        if master is None:
            return ""
        others = [machine for machine in cluster.machines.values() if machine is not master]
        slow = timeout * chance.choice((0.0, 0.3, 0.6))
        restarted = min(len(others), chance.choice((0, 0, 1, 9)))
        for other in others:
            cluster.network.slow[other.id, master.id] = slow
            self.later(3 * timeout, cluster.network.slow.pop, (other.id, master.id), None)

        def strike() -> None:
            for other in others:
                self.cut_link(master.id, other.id, 2.5 * timeout)
                if not slow:  # otherwise the master learns of its successor after a delay
                    self.cut_link(other.id, master.id, 2.5 * timeout)
            for other in chance.sample(others, restarted):
                if other.runs:
                    other.kill()
                    other.start()
            self.stand_again(others, 2 * timeout)

        self.later(slow + timeout * chance.random() * 0.3, strike)
        return f"responses to {master} are delayed by {slow:.2f} s, then its messages are dropped"

    def stand_again(self, machines: list[Machine], seconds: float) -> None:
        """Make the machines start elections repeatedly, until one leads or ``seconds`` have
        passed.
        """
        if seconds <= 0 or any(self.cluster.leads(machine) for machine in machines):
            return
        for machine in machines:
            if machine.participant is not None:
                self.stand(machine)
        step = STANDING_STEPS * self.plan.settings.election_timeout_seconds
        self.later(step, self.stand_again, machines, seconds - step)

    def twins(self, chance: Random) -> str:
        """Elect two masters in succession with the same ballot number (E5).

        The first is partitioned and collects uncommitted entries until its log is longer than the
        second's. Then the second is killed and the first is reconnected.
        """
        voters = self.cluster.sound_voters()
        rest = sorted(
            (machine for machine in voters if not self.cluster.leads(machine)),
            key=lambda machine: machine.id,
        )
        if len(voters) < 3 or self.cluster.network.filter is not None:
            return ""
        task = self.cluster.world.outside.create_task(self._twins(rest[-1], chance))
        task.add_done_callback(ended_well)
        return f"{rest[-1]} will be elected with the same ballot number as another master"

    def _goes_on(self) -> bool:
        return not self.healed

    async def _twins(self, second: Machine, chance: Random) -> None:
        cluster, timeout = self.cluster, self.plan.settings.election_timeout_seconds
        network = cluster.network
        apart = {second.id}
        may_stand = set(cluster.machines)

        def lost(source: str, target: str, content: bytes) -> bool:
            if source in apart or target in apart:
                return True
            return source not in may_stand and kind_of(content) in ("Probe", "Prepare")

        def new_master() -> Machine | None:
            found = [machine for machine in cluster.masters if machine.id not in apart]
            return found[0] if found else None

        network.filter = lost
        try:
            for master in cluster.masters:
                master.kill()
                self.later(0.1, self.start_machine, master)
            if not self._goes_on() or not await cluster.until(new_master, 5 * timeout):
                return
            await asyncio.sleep(0.05)
            first = new_master()
            if first is None or not self._goes_on():
                return
            # The first master's followers must time out before the second runs for election. The
            # second missed the first ballot, so it picks the same number.
            apart.add(first.id)
            may_stand = {second.id}
            await asyncio.sleep(1.05 * timeout)
            apart.discard(second.id)
            self.stand_again([second], timeout)
            if not self._goes_on() or not await cluster.until(
                lambda: cluster.leads(second), timeout
            ):
                return
            await asyncio.sleep(timeout * chance.choice((0.05, 0.2)))
            if not self._goes_on():
                return
            cluster.did(f"{second} succeeded {first} as master and is killed")
            second.kill()
            self.later(3 * timeout, self.start_machine, second)
            apart.clear()
            may_stand = set(cluster.machines)
            self.stand_again([first], 2 * timeout)
        finally:
            if network.filter is lost:
                network.filter = None
