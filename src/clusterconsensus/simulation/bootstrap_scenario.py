"""A scenario in which a cluster bootstraps from a static member list under faults (I6).

The members start at random times and suffer message loss, kills and power failures while the
cluster forms. After the first change is acknowledged, members that have no entries yet restart at
new addresses, and one member loses its disk. The change must survive, only one cluster may exist,
and the wiped member must be able to rejoin. Finally all members move to new addresses, together or
one at a time, and must find each other through a new list (I5).
"""

import asyncio
from typing import Any

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import ConsensusError
from clusterconsensus.participant import Participant
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.checkers.models import CounterState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.simulation.world.loop import World

NAMES = "abc"
TROUBLE_SECONDS = 6.0
PATIENCE_SECONDS = 60.0


async def _add(participant: Participant[Any]) -> int:
    return int(await participant.submit(["add", 1], timeout=1.0))


async def _count(participant: Participant[Any]) -> int:
    return int(await participant.read(lambda state: state.state.total, timeout=5.0))


class BootstrapScenario:
    """The bootstrap scenario of one seed."""

    def __init__(self, seed: int) -> None:
        settings = Settings(segment_bytes=64 * KIB)
        self.cluster = Cluster(World(seed), CounterState, settings)
        self.cluster.members = {name: name for name in NAMES}
        self.chance = self.cluster.world.chance("bootstrapping")
        self.acknowledged = 0

    def run(self) -> None:
        """Run the scenario.

        Raises:
            BrokenError: a rule was violated.
        """
        self.cluster.run(self._main(), until=300.0)

    async def _main(self) -> None:
        cluster, network = self.cluster, self.cluster.network
        machines = [cluster.add_machine(name) for name in NAMES]
        network.loss = self.chance.choice((0.0, 0.05, 0.3))
        tasks = [asyncio.ensure_future(self._live(machine)) for machine in machines]
        writer = await self._first_acknowledged()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._leave_early(machines)
        network.loss = 0.0
        victim = self.chance.choice([writer, *machines])
        victim.crash()
        victim.wipe()
        for machine in machines:
            machine.start()  # does nothing if it is already running
        await self._all_up()
        others = [machine for machine in machines if machine is not victim]
        await self._survives(others)
        await self._until_done(
            others, lambda participant: participant.replace_participant(victim.member, timeout=20.0)
        )
        await self._survives([victim])
        self._is_one(machines)
        await self._move(machines)
        self._is_one(machines)

    async def _leave_early(self, machines: list[Machine]) -> None:
        """Restart at new addresses the members that have joined but have no entries yet."""
        for machine in machines:
            status = machine.participant and machine.participant.status()
            if status and status.cluster_id and not status.last_sequence:
                machine.kill()
                machine.member = Member(machine.id, f"{machine.id}2")
                members = self.cluster.members or {}
                self.cluster.members = members | {machine.id: machine.member.address}
                machine.start()

    async def _move(self, machines: list[Machine]) -> None:
        """Restart all members at new addresses."""
        cluster, rng = self.cluster, self.chance
        way = rng.choice(("swapped", "at once", "one after the other"))
        addresses = "bca" if way == "swapped" else "xyz"
        cluster.members = dict(zip(NAMES, addresses, strict=True))
        groups = [machines]
        if way == "one after the other":
            groups = [[machine] for machine in rng.sample(machines, len(machines))]
        for leaving in groups:
            for machine in leaving:
                rng.choice((machine.kill, machine.crash))()
                machine.member = Member(machine.id, cluster.members[machine.id])
            for machine in leaving:
                machine.start()
            await self._all_up()
            self.acknowledged = await self._until_done(leaving, _add)
        if not await cluster.until(
            lambda: all(self._knows_addresses(machine) for machine in machines), PATIENCE_SECONDS
        ):
            raise BrokenError("I5", f"not all members learned the new addresses ({way})")
        for machine in machines:
            await self._survives([machine])

    def _knows_addresses(self, machine: Machine) -> bool:
        """Return whether a member's committed configuration has all current addresses."""
        if machine.participant is None:
            return False
        status = machine.participant.status()
        found = {seat.id: seat.address for seat in status.members}
        return status.configuration_committed and found == self.cluster.members

    async def _live(self, machine: Machine) -> None:
        """Start a machine, and crash and restart it at random until the fault period ends."""
        rng = self.chance
        while self.cluster.world.now < TROUBLE_SECONDS:
            await asyncio.sleep(rng.random())
            machine.start()
            await asyncio.sleep(rng.expovariate(1.0))
            if machine.runs and rng.random() < 0.7:
                rng.choice((machine.kill, machine.crash))()
        machine.start()

    async def _first_acknowledged(self) -> Machine:
        """Submit changes to all members until one is acknowledged, and return that member."""
        while True:
            for machine in self.cluster.up:
                try:
                    self.acknowledged = max(self.acknowledged, await machine.ask(_add))
                except ConsensusError, GoneError:
                    continue
                return machine
            await asyncio.sleep(0.05)

    async def _all_up(self) -> None:
        machines = self.cluster.machines.values()
        if not await self.cluster.until(
            lambda: all(machine.participant for machine in machines), PATIENCE_SECONDS
        ):
            raise BrokenError("I-22", "not all members restarted")

    async def _until_done(self, machines: list[Machine], call: Any) -> Any:
        ends = self.cluster.world.now + PATIENCE_SECONDS
        while True:
            for machine in machines:
                try:
                    return await machine.ask(call)
                except (ConsensusError, GoneError) as error:
                    last = error
            if self.cluster.world.now > ends:
                raise BrokenError("I6", f"the cluster made no progress: {last}")
            await asyncio.sleep(0.1)

    async def _survives(self, machines: list[Machine]) -> None:
        count = await self._until_done(machines, _count)
        if count < self.acknowledged:
            raise BrokenError(
                "I6", f"a total of {self.acknowledged} was acknowledged, but the counter is {count}"
            )

    def _is_one(self, machines: list[Machine]) -> None:
        found = {
            machine.participant.status().cluster_id
            for machine in machines
            if machine.participant is not None
        }
        if len(found) != 1:
            raise BrokenError("I6", f"one member list created several clusters: {sorted(found)}")


def bootstrap(seed: int) -> None:
    """Run the scenario for one seed. Raise ``BrokenError`` if a rule is violated."""
    BootstrapScenario(seed).run()
