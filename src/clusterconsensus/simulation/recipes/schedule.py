"""The workload for schedules."""

import asyncio
import contextlib
from random import Random

from clusterconsensus.errors import ConsensusError
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import WALL_START
from clusterconsensus.simulation.recipes.actors import RecipeActors
from clusterconsensus.simulation.recipes.processes import ClientProcess, Process
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record, runners_prefix
from clusterconsensus.store.recipes.tick_claimer import Tick

PERIOD_SECONDS = 0.5


class ScheduleActors(RecipeActors):
    """Simulated processes that compete for the ticks of one schedule.

    No tick may be claimed twice or early, or while an earlier one is held (T9). An overdue tick
    must be claimed if a runner waits and none is ahead of it (T7).
    """

    def __init__(self, cluster: Cluster, clocks_agree: bool) -> None:
        super().__init__(cluster, clocks_agree)
        self._ticks: list[Tick] = []
        self._running: dict[Tick, Process] = {}
        self._waiting_since: dict[Process, float] = {}
        self._overdue_since = 0.0
        self._was_clock_ahead = False

    async def use(self, process: Process, number: int, rng: Random) -> None:
        schedule = process.store.schedule("S", every=PERIOD_SECONDS, ttl=rng.choice((1, 3, 10)))
        with contextlib.suppress(TimeoutError):
            if number:
                async with asyncio.timeout(rng.choice((0.01, 2)) * rng.random()):
                    async with schedule.claim() as tick:
                        await self._work(process, tick, rng)
                return
            self._waiting_since[process] = self.now
            try:
                async with asyncio.timeout(5 + 10 * rng.random()):
                    async with contextlib.aclosing(aiter(schedule)) as ticks:
                        async for tick in ticks:
                            await self._work(process, tick, rng)
            except ConsensusError as error:
                has_choice = isinstance(process, ClientProcess) and len(process.addresses) > 1
                if has_choice and not process.is_closing:
                    self.stuck("T7", f"the loop on {process} ended with {error!r}")
                raise  # a member can be removed or stopped
            finally:
                del self._waiting_since[process]

    async def _work(self, process: Process, tick: Tick, rng: Random) -> None:
        self.count(process, "tick claimed")
        for other in self._ticks:
            if other.time == tick.time or (other.time < tick.time) != (other.token < tick.token):
                self.broken("T9", f"{process} claimed {tick}, which conflicts with {other}")
        self._ticks.append(tick)
        self._running[tick] = process
        try:
            self.check()
            early = tick.time.timestamp() - WALL_START - self.now
            if early > 0.01 and self.clocks_agree and not self._was_clock_ahead:
                self.broken("T9", f"{process} claimed {tick} {early:.3f} s early")
            await asyncio.sleep(rng.choice((0.01, 0.1, 1.2)) * rng.random())
        finally:
            del self._running[tick]

    def check(self) -> None:
        held = [
            tick
            for tick, process in self._running.items()
            if process.runs and tick.held and tick._lease.id not in self.revoked
        ]
        if self.clocks_agree and len(held) > 1:
            self.broken("T9", f"the jobs of {held} overlap")
        time = self.reference.time()
        self._was_clock_ahead |= time > WALL_START + self.now + 0.001
        due = max((parse_record(kv).next for kv in self.reference.keys(SCHEDULES)), default=0.0)
        # During an upgrade, runners use their own clocks.
        if due > min(time, WALL_START + self.now) or self.reference.keys(runners_prefix(b"S")):
            self._overdue_since = self.now
        for process, waiting in self._waiting_since.items():
            if self.is_overdue(process, max(waiting, self._overdue_since), 2 * PERIOD_SECONDS):
                self.stuck("T7", f"{process} ignores a tick, due since {self._overdue_since:.3f} s")
