"""External clients in a simulated cluster whose state counts their changes."""

import asyncio
from random import Random
from typing import Any

from clusterconsensus.errors import ConsensusError, OutcomeUnknownError, SessionExpiredError
from clusterconsensus.participant import Participant
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.checkers.models import MapState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.state import Context

SECONDS = 8.0


class Tally(MapState):
    """Counts how often each client's change was applied."""

    def apply(self, change: Any, context: Context) -> Any:
        name = str(change[1])
        self.values[name] = self.values.get(name, 0) + 1
        return self.values[name]


def tallies(cluster: Cluster) -> list[Any]:
    """What each member has counted."""
    held = [machine.witness for machine in cluster.machines.values()]
    return [getattr(witness.state, "values", None) for witness in held if witness is not None]


class Trial:
    def __init__(self, seed: int) -> None:
        settings = Settings(segment_bytes=64 * KIB, snapshot_entries=50, keep_log_entries=20)
        self.cluster = Cluster(World(seed), Tally, settings)
        self.chance = Random(seed)
        self.repeated = self.answered = self.killed = 0
        self.healed = False

    async def client(self, name: str) -> int:
        """Submit one change after the other, each until it is answered."""
        session = int(await self.insist(lambda asked: asked.open_session(name)))
        number = 0
        while not self.healed:
            number += 1

            def submit(asked: Participant[Any], number: int = number) -> Any:
                return asked.submit_in_session(session, number, [["tally", name]], timeout=0.6)

            assert await self.insist(submit) == [number], f"{name}'s request {number}"
            self.answered += 1
            await asyncio.sleep(self.chance.random() * 0.2)
        return number

    async def insist(self, call: Any) -> Any:
        """Try one member after another until the outcome is known."""
        while True:
            machine = self.chance.choice(list(self.cluster.machines.values()))
            try:
                return await machine.ask(call)
            except SessionExpiredError:
                raise
            except (GoneError, ConsensusError) as error:
                self.repeated += isinstance(error, OutcomeUnknownError | GoneError)
                await asyncio.sleep(0.05)

    async def trouble(self) -> None:
        rng, network = self.chance, self.cluster.network
        until = self.cluster.world.now + SECONDS
        while self.cluster.world.now < until:
            network.loss, network.repeat = rng.random() * 0.3, rng.random() * 0.3
            network.overtake = rng.random() * 0.2
            machine = rng.choice(list(self.cluster.machines.values()))
            if rng.random() < 0.5 and all(each.runs for each in self.cluster.machines.values()):
                machine.kill()
                self.killed += 1
                await asyncio.sleep(rng.random())
                machine.start()
            else:
                network.replay()
            await asyncio.sleep(rng.random())
        network.heal()

    async def main(self) -> None:
        await self.cluster.found("abc")
        names = ["x", "y", "z"]
        clients = [asyncio.ensure_future(self.client(name)) for name in names]
        await self.trouble()
        self.healed = True
        counts = dict(zip(names, await asyncio.gather(*clients), strict=True))
        everywhere = [counts] * len(self.cluster.machines)
        await self.cluster.until(lambda: tallies(self.cluster) == everywhere, 10)
        assert tallies(self.cluster) == everywhere
