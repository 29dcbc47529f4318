"""Faults aimed at what tells two masters apart: the number of a ballot, its owner, a lease.

Chance alone seldom brings two members into ballots of one number, or a successor to within a few
milliseconds of a lease's end. Each of these goes through the steps that do.
"""

from __future__ import annotations

import asyncio
from random import Random

from clusterconsensus.simulation.faults.others import ended_well
from clusterconsensus.simulation.faults.targeted import Moments
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.network import kind_of

STANDING_STEPS = 0.02
"""In election timeouts: how often those are told to stand that are to lead as soon as they may."""


class Ballots(Moments):
    """Faults aimed at ballots and leases."""

    def lease_edge(self, chance: Random) -> str:
        """The successor of a master that is cut off leads as soon as it may, while what the others
        had answered still comes in there (L2)."""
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
                if not slow:  # otherwise it hears of its successor late
                    self.cut_link(other.id, master.id, 2.5 * timeout)
            for other in chance.sample(others, restarted):
                if other.runs:
                    other.kill()
                    other.start()
            self.stand_again(others, 2 * timeout)

        self.later(slow + timeout * chance.random() * 0.3, strike)
        return f"the answers to {master} take {slow:.2f} s, and then it is heard no more"

    def stand_again(self, machines: list[Machine], seconds: float) -> None:
        """Have machines stand for election again and again, until one of them leads."""
        if seconds <= 0 or any(self.cluster.leads(machine) for machine in machines):
            return
        for machine in machines:
            if machine.participant is not None:
                self.stand(machine)
        step = STANDING_STEPS * self.plan.settings.election_timeout_seconds
        self.later(step, self.stand_again, machines, seconds - step)

    def twins(self, chance: Random) -> str:
        """Of the first one's log nothing more is chosen, and it grows longer than the second one's;
        then it is there again, and the second one is not (E5)."""
        voters = self.cluster.sound_voters()
        rest = sorted(
            (machine for machine in voters if not self.cluster.leads(machine)),
            key=lambda machine: machine.id,
        )
        if len(voters) < 3 or self.cluster.network.filter is not None:
            return ""
        task = self.cluster.world.outside.create_task(self._twins(rest[-1], chance))
        task.add_done_callback(ended_well)
        return f"{rest[-1]} is to lead under the number of another one's ballot"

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
            # Whoever heard the first one must have forgotten it when the second one asks, which
            # counts on from what it heard of before.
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
            cluster.did(f"{second} leads after {first}, and is killed")
            second.kill()
            self.later(3 * timeout, self.start_machine, second)
            apart.clear()
            may_stand = set(cluster.machines)
            self.stand_again([first], 2 * timeout)
        finally:
            if network.filter is lost:
                network.filter = None
