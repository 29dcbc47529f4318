"""Programs on simulated machines that use a store, and die with the process that they are in."""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from random import Random
from typing import Any

from clusterconsensus.errors import ConsensusError, ParticipantClosedError, RemovedError
from clusterconsensus.participant import Participant
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.checkers.state_invariants import HEAD_BYTES, InstrumentedState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.store.embedded import StoreOnParticipant
from clusterconsensus.store.operations import Change, Event, Result
from clusterconsensus.store.state import StoreState

PROGRAMS = 2
"""On each machine."""

TIMEOUT_SECONDS = 3.0
"""How long one call of a program tries."""


class HostedStore(StoreOnParticipant):
    """A store on a machine's participant, as a program in that process sees it."""

    def __init__(self, machine: Machine, participant: Participant[Any], chance: Random) -> None:
        witness = machine.witness
        assert witness is not None
        assert isinstance(witness.state, StoreState)
        super().__init__(participant, witness.state, clock=machine.clock.time)
        self.machine = machine
        self.loop = machine.loop
        self.chance = chance
        self._witness: InstrumentedState = witness
        self.keep_house = witness.state.on_lease

    @property
    def runs(self) -> bool:
        """Whether its process lives."""
        return self.machine.loop is self.loop

    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        self._witness.call(0)  # none of the clients' operations
        return await super().change(change, timeout=timeout or TIMEOUT_SECONDS)


class RecipeActors:
    """All programs that use one recipe.

    Arguments:
        cluster: Where they run.
        clocks_agree: Whether all clocks run equally fast: recipes that end by time rely on it.
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        self.cluster = cluster
        self.clocks_agree = clocks_agree
        self.is_over = False
        self._stores: dict[str, HostedStore] = {}
        self._hosts: list[asyncio.Task[None]] = []
        self._is_closed = False
        self._at_work: set[str] = set()
        """Machines whose programs have not ended."""

    # -- what a recipe brings

    async def use(self, store: HostedStore, name: str, chance: Random) -> None:
        """Use the recipe once. May raise any ``ConsensusError``."""
        raise NotImplementedError

    async def finish(self, store: HostedStore) -> None:
        """On a sound cluster, when all programs have ended: do what is left, and look at it."""

    def judge(self, revisions: list[tuple[int, tuple[Event, ...]]]) -> None:
        """Judge what was seen, given all that has happened to the store."""

    # -- the course of it

    def broken(self, rule: str, text: str) -> None:
        """A promise of the recipe does not hold: the simulation ends."""
        self.cluster.violated(BrokenError(rule, text))

    def start(self) -> None:
        """Let the programs begin on every machine, also on those that are added later: whichever
        leads has to end the leases of all."""
        self.cluster.on_machine = self._add_host
        for machine in self.cluster.machines.values():
            self._add_host(machine)

    async def ended(self) -> None:
        """Wait until every program has ended."""
        self.is_over = True
        await self.cluster.until(lambda: not self._at_work, math.inf)

    def _add_host(self, machine: Machine) -> None:
        self._hosts.append(asyncio.get_running_loop().create_task(self._host(machine)))

    async def _host(self, machine: Machine) -> None:
        """Whenever the machine's process runs, the programs run in it."""
        while not self._is_closed:
            with contextlib.suppress(GoneError, ConsensusError):
                await machine.ask(partial(self._run, machine))
            self._at_work.discard(machine.id)
            await asyncio.sleep(0.05)

    async def _run(self, machine: Machine, participant: Participant[Any]) -> None:
        chance = self.cluster.world.chance(f"programs {machine.id} {machine.starts}")
        self._at_work.add(machine.id)
        async with HostedStore(machine, participant, chance) as store:
            self._stores[machine.id] = store
            store.state.on_lease = partial(self._on_lease, store)
            await asyncio.gather(
                *(
                    self._live(store, f"{machine.id}{number}", Random(chance.random()))
                    for number in range(PROGRAMS)
                )
            )
            self._at_work.discard(machine.id)
            # The store is served there until all is over.
            await self.cluster.until(lambda: self._is_closed or not store.runs, math.inf)

    def _on_lease(self, where: HostedStore, id: int) -> None:
        """A lease was granted, renewed or ended at a member (T2)."""
        where.keep_house(id)
        if id in where.state.leases or not self.clocks_agree:
            return
        for store in self._stores.values():
            held = store.leases.get(id)
            if held is not None and held.alive and store.runs:
                self.broken(
                    "T2",
                    f"{where.machine} ends the lease {id:x}, and {store.machine} relies on it for "
                    f"another {held.seconds_left:.3f} s",
                )

    async def _live(self, store: HostedStore, name: str, chance: Random) -> None:
        while not self.is_over:
            try:
                await self.use(store, name, chance)
            except (ParticipantClosedError, RemovedError):
                return
            except ConsensusError:
                self.cluster.sometimes["a recipe ended with an error"] += 1
            await asyncio.sleep(chance.random())

    async def close(self) -> None:
        """Finish on one sound member, and judge everything."""
        is_finished = False
        chance = self.cluster.world.chance("last program")

        async def finish(machine: Machine, participant: Participant[Any]) -> None:
            async with HostedStore(machine, participant, chance) as store:
                await self.finish(store)

        while not is_finished:
            for machine in self.cluster.sound_voters()[:1]:
                with contextlib.suppress(GoneError, ConsensusError):
                    await machine.ask(partial(finish, machine))
                    is_finished = True
            await asyncio.sleep(0.1)
        self.judge(self._revisions())
        await self.stop()

    async def stop(self) -> None:
        """Leave all machines."""
        self._is_closed = True
        for host in self._hosts:
            await host

    def _revisions(self) -> list[tuple[int, tuple[Event, ...]]]:
        """Every revision that there ever was, from the changes that were chosen."""
        ghost, codec = self.cluster.ghost, self.cluster.codec
        state = StoreState()
        made: list[tuple[int, tuple[Event, ...]]] = []
        for place in range(len(ghost.order)):
            data, context = ghost.change(place)
            try:
                state.apply(codec.decode_change(data[HEAD_BYTES:]), context)
            except ConsensusError:
                continue  # refused, on every member
            if state.space.history and (not made or state.space.revision > made[-1][0]):
                made.append(state.space.history[-1])
        return made
