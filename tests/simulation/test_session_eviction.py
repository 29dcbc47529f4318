"""Which sessions are expired or evicted, and which never are (X2)."""

import asyncio
from typing import Any

import pytest

from clusterconsensus.runtime.apply_loop import FETCH_SECONDS
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.loop import World
from tests.simulation.client_trials import Tally

SMALL = Settings(segment_bytes=64 * KIB, max_sessions=10, session_expiry_seconds=600.0)


class Padded(Tally):
    """Its results are long."""

    def apply(self, change: Any, context: Any) -> Any:
        return str(super().apply(change, context)).zfill(KIB)


class Till:
    """A client with a session at one member."""

    def __init__(self, machine: Machine, name: str) -> None:
        self.machine = machine
        self.name = name
        self.session = self.number = 0

    async def submit(self) -> Any:
        name = self.name
        if not self.session:
            self.session = await self.machine.ask(lambda asked: asked.open_session(name))
        self.number += 1
        session, number = self.session, self.number
        [result] = await self.machine.ask(
            lambda asked: asked.submit_in_session(session, number, [["tally", name]])
        )
        return result


def sessions(machine: Machine) -> int:
    assert machine.participant is not None
    return machine.participant.status().sessions


@pytest.mark.slow
@pytest.mark.parametrize("seconds_ahead", [0.0, 86_400.0])
def test_active_session_survives_while_idle_sessions_expire(seconds_ahead: float) -> None:
    """Nor do idle sessions stay for ever, though a clock was a day ahead for one change."""
    cluster = Cluster(World(1), Tally, SMALL)

    async def main() -> None:
        await cluster.found("a")
        machine = cluster.machines["a"]
        machine.wall_skew = seconds_ahead
        await machine.ask(lambda asked: asked.submit(["tally", "x"]))
        machine.wall_skew = 0.0
        busy = Till(machine, "busy")
        for round_ in range(1, 41):
            await Till(machine, f"idle-{round_}").submit()
            assert await busy.submit() == round_
            await asyncio.sleep(5)
        assert sessions(machine) < 41
        await asyncio.sleep(700)
        assert sessions(machine) == 0

    cluster.run(main(), until=2000)


@pytest.mark.slow
def test_short_lived_sessions_do_not_evict_members_or_returning_clients() -> None:
    cluster = Cluster(World(1), Tally, SMALL)

    async def main() -> None:
        await cluster.found("abc")
        a, c = cluster.machines["a"], cluster.machines["c"]
        stays = Till(a, "stays")
        assert [await stays.submit(), await stays.submit()] == [1, 2]
        assert await c.ask(lambda asked: asked.submit(["tally", "c"])) == 1
        for round_ in range(2):
            for number in range(15):
                await Till(a, f"{round_}-{number}").submit()
            await asyncio.sleep(200)
        assert sessions(a) <= 10
        assert await stays.submit() == 3
        assert await c.ask(lambda asked: asked.submit(["tally", "c"])) == 2

    cluster.run(main(), until=1000)


@pytest.mark.slow
def test_cached_session_results_are_bounded() -> None:
    settings = Settings(segment_bytes=64 * KIB, max_session_bytes=64 * KIB)
    cluster = Cluster(World(1), Padded, settings)

    async def main() -> None:
        await cluster.found("a")
        machine = cluster.machines["a"]
        for number in range(60):
            till = Till(machine, f"{number}")
            for _ in range(5):
                await till.submit()
        await asyncio.sleep(1.5 * FETCH_SECONDS)
        taken = await machine.ask(lambda asked: asked.snapshot())
        assert 32 * KIB < taken.size_bytes < 80 * KIB, "of 300 KiB of results"

    cluster.run(main(), until=1000)
