"""Clients retry session requests on any member of a cluster under faults. Each request is applied
once and always returns its original result (X6).
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from clusterconsensus.errors import ConsensusError, OutcomeUnknownError, SessionExpiredError
from clusterconsensus.participant import Participant
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.checkers.models import MapState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import kind_of
from clusterconsensus.state import Context
from tests.searches import how_many

SECONDS = 8.0
SEEDS = range(how_many(2, 12))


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


class Named(Tally):
    """Tells whose change it was."""

    def apply(self, change: Any, context: Context) -> Any:
        return f"{change[1]} {super().apply(change, context)}"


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


@pytest.mark.search
def test_every_request_is_applied_once_wherever_it_is_repeated() -> None:
    repeated = killed = 0
    for seed in SEEDS:
        trial = Trial(seed)
        try:
            trial.cluster.run(trial.main(), until=600)
        except BaseException:
            print(f"seed {seed}")
            raise
        assert trial.answered > 10
        repeated += trial.repeated
        killed += trial.killed
    assert repeated > len(SEEDS)
    assert killed > len(SEEDS)


def test_request_outside_window_or_in_ended_session_raises_session_expired() -> None:
    cluster = Cluster(World(1), Tally, Settings(segment_bytes=64 * KIB))

    async def main() -> None:
        await cluster.found("a")
        machine = cluster.machines["a"]

        def submit(session: int, number: int) -> Any:
            return machine.ask(
                lambda asked: asked.submit_in_session(session, number, [["tally", "x"]])
            )

        first = await machine.ask(lambda asked: asked.open_session("x"))
        for number in range(1, 71):
            assert await submit(first, number) == [number]
        assert await submit(first, 7) == [7], "still remembered"
        with pytest.raises(SessionExpiredError, match="more than 64 requests"):
            await submit(first, 2)
        second = await machine.ask(lambda asked: asked.open_session("x"))
        with pytest.raises(SessionExpiredError, match="not known"):
            await submit(first, 71)
        assert await submit(second, 1) == [71]

    cluster.run(main())


@pytest.mark.parametrize("lost", [False, True])
def test_reply_from_before_restart_does_not_complete_new_request(lost: bool) -> None:
    """X4: b relays x's change and dies before it acknowledges it, so that the answer comes to its
    next run, in which y is the first to ask."""
    settings = Settings(segment_bytes=64 * KIB, election_timeout_seconds=3.0, heartbeat_seconds=0.3)
    cluster = Cluster(World(1), Named, settings)
    network = cluster.network

    def submit(session: int, name: str) -> Any:
        return cluster.machines["b"].ask(
            lambda asked: asked.submit_in_session(session, 1, [["tally", name]])
        )

    async def main() -> None:
        await cluster.found("ab")
        a, b = cluster.machines["a"], cluster.machines["b"]
        assert await cluster.until(lambda: cluster.leads(a), 10)
        x = await b.ask(lambda asked: asked.open_session("x"))
        y = await b.ask(lambda asked: asked.open_session("y"))
        sent: list[str] = []

        def holds_back(source: str, target: str, content: bytes) -> bool:
            """Whether b acknowledges, before y has asked; and the first message with y's change."""
            kind = kind_of(content)
            if source == "b" and kind == "Submit":
                sent.append(kind)
                return lost and len(sent) == 2
            return source == "b" and kind == "Accepted" and len(sent) < 2

        network.filter = holds_back
        gone = submit(x, "x")
        await asyncio.sleep(0.05)
        b.kill()
        with pytest.raises(GoneError):
            await gone
        b.start()
        await cluster.until(lambda: b.participant is not None, 5)
        assert await submit(y, "y") == ["y 1"]
        everywhere = [{"x": 1, "y": 1}] * 2
        assert await cluster.until(lambda: tallies(cluster) == everywhere, 5)
        assert len(sent) == 2 + lost

    cluster.run(main(), until=100)
