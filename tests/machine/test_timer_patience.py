"""A timer whose work shortens nothing keeps up, and one that stays due for ever is slowed."""

import asyncio
import heapq

import pytest

from clusterconsensus import Machine, timer
from clusterconsensus.runtime.duties.timers import TRUSTED_CALLS
from tests.machine.alarms import read, simulated, statistics, submit, trust_calls


class Holds(Machine):
    deadlines: list[tuple[float, int]] = []  # noqa: RUF012
    released: list[int] = []  # noqa: RUF012

    def hold(self, count: int) -> None:
        for key in range(count):
            heapq.heappush(self.deadlines, (self.context.time, key))

    def is_due(self, now: float) -> bool:
        return bool(self.deadlines) and self.deadlines[0][0] <= now

    @timer(when=is_due)
    def ring(self) -> None:
        due_at, key = self.deadlines[0]
        heapq.heapreplace(self.deadlines, (due_at + 86_400, key))
        self.released.append(key)


@pytest.mark.essential
def test_each_backlog_of_a_heap_that_keeps_its_length_is_cleared_promptly(monkeypatch):
    async def scenario(cluster):
        master = cluster.machines["a"]
        for released in (15, 30):
            await submit(master, "hold", 15)
            await asyncio.sleep(0.7)
            assert len(await read(master, "released")) == released
        assert statistics(master).failures == 0

    trust_calls(monkeypatch, 20)
    simulated(scenario, Holds, "a")


@pytest.mark.slow
def test_timer_that_stays_due_is_reported_and_called_once_a_second(caplog):
    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 0, "stays")
        assert await cluster.until(lambda: statistics(master).failures == 6, 30)
        assert statistics(master).calls == TRUSTED_CALLS + 6
        await asyncio.sleep(10)
        assert 9 <= statistics(master).failures - 6 <= 10
        await submit(master, "set", 0.5)
        await asyncio.sleep(1)
        assert statistics(master).backoff_seconds == 0
        assert len(await read(master, "lateness")) == 1

    simulated(scenario, names="a")
    assert "pauses of up to 1 s: it is still due" in caplog.text
