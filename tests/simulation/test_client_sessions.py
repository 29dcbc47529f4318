"""Clients retry session requests on any member of a cluster under faults. Each request is applied
once and always returns its original result (X6).
"""

import asyncio
from typing import Any

import pytest

from clusterconsensus.errors import SessionExpiredError
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import kind_of
from clusterconsensus.state import Context
from tests.simulation.client_trials import Tally, Trial, tallies
from tests.support.searches import how_many

SEEDS = range(how_many(2, 12))


class Named(Tally):
    """Tells whose change it was."""

    def apply(self, change: Any, context: Context) -> Any:
        return f"{change[1]} {super().apply(change, context)}"


@pytest.mark.slow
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
