"""Simulated deploys of a ``Machine``, with crashes at random disk operations.

The main simulator wraps each state machine, which bypasses the replay check, the deploy gate and
sliced snapshots. These checks run unwrapped participants on the same simulated disks and network.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from clusterconsensus.errors import ApplyError, ConsensusError, ReplayError
from clusterconsensus.machine import Machine
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.disk import Disk, PowerFailure
from clusterconsensus.simulation.world.loop import SimulatedLoop, World
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.simulation.world.worker import SimulatedWorker
from clusterconsensus.verification.mutants.unit_checks import expect

SETTINGS = Settings(
    segment_bytes=64 * KIB,
    snapshot_entries=25,
    keep_log_entries=5,
)


@dataclass(frozen=True)
class Delay:
    """Takes virtual time to decode, which ends a slice of the snapshot that verifies it."""

    def __post_init__(self) -> None:
        with suppress(RuntimeError):  # no loop is running
            loop = asyncio.get_running_loop()
            if isinstance(loop, SimulatedLoop) and loop is not loop.world.outside:
                loop.spend(SETTINGS.apply_slice_seconds)


class Ledger(Machine):
    """The first version."""

    tokens: list[int] = []  # noqa: RUF012
    first_delay: Delay = Delay()
    second_delay: Delay = Delay()
    numbers: list[int] = []  # noqa: RUF012
    total: int = 0

    def book(self, number: int, cents: int = 1) -> int:
        """Record a booking and return its token."""
        self.tokens.append(self.context.token)
        self.numbers.append(number)
        self.total += cents
        return self.context.token


class Compatible(Ledger):
    """Has another default, and accepts one more type."""

    def book(self, number: int | None, cents: int = 2) -> int:
        """See ``Ledger``."""
        return super().book(number or 0, cents)


class Rewriting(Ledger):
    """Computes another state from the same calls, but the same results."""

    def book(self, number: int, cents: int = 2) -> int:
        """See ``Ledger``."""
        return super().book(number, -cents)


class Process:
    """One run of a member on a disk."""

    def __init__(
        self, world: World, network: Network, name: str, disk: Disk, version: type[Ledger]
    ) -> None:
        self._world, self._network, self._name, self._disk = world, network, name, disk
        self._loop = loop = world.make_loop(name)
        self._transport = network.transport(loop, name)
        self._rng = rng = world.chance(f"{name} {disk.process}")
        self.ended: asyncio.Future[None] = world.outside.create_future()
        environment = Environment(
            files=disk,
            make_worker=lambda _: SimulatedWorker(loop, lambda: rng.random() / 500, self.crash),
            clock=loop.time,
            wall_seconds=lambda: world.now,
            chance=rng,
            pause=lambda _: None,
        )
        self.member = Participant(
            cluster="deploys",
            member=name,
            members={each: each for each in "abc"},
            state=version(),
            directory="/data",
            transport=self._transport,
            settings=SETTINGS,
            environment=environment,
        )

    async def run(self, call: Callable[[Participant[Ledger]], Awaitable[Any]]) -> Any:
        """Run a call inside the process. Return its result or error, or None after a crash."""
        outcome = self._world.outside.create_future()

        async def inside() -> None:
            try:
                outcome.set_result(await call(self.member))
            except ConsensusError as error:
                outcome.set_result(error)

        if not self.ended.done():
            self._loop.create_task(inside())
            await asyncio.wait([outcome, self.ended], return_when=asyncio.FIRST_COMPLETED)
        return outcome.result() if outcome.done() else None

    def crash_soon(self) -> None:
        """Crash at one of the next disk operations."""
        fatal = self._disk.operations + self._rng.randrange(20)

        def before(operation: str, path: str) -> None:
            if self._disk.operations >= fatal:
                raise PowerFailure

        self._disk.before = before

    def crash(self, *, power_share: float = 0.5) -> None:
        """Kill the process, or with the given probability cut the power."""
        if self.ended.done():
            return
        self.ended.set_result(None)
        self._loop.kill()
        self._disk.kill()
        self._network.hang_up(self._transport, told=True)
        if self._rng.random() < power_share:
            self._disk.after_power_failure(self._rng)
        else:
            self._disk.after_process_crash()

    def successor(self, version: type[Ledger]) -> Process:
        """Crash, and return an unstarted process on the same disk."""
        self.crash()
        return Process(self._world, self._network, self._name, self._disk, version)


class Deployment:
    """Three members, and the bookings that they have acknowledged."""

    def __init__(self, seed: int) -> None:
        self._world = world = World(seed)
        self.rng = world.chance("deploys")
        network = Network(world, world.chance("network"), Trace(None, lambda: world.now))
        self.processes = {name: Process(world, network, name, Disk(), Ledger) for name in "abc"}
        self._acknowledged: dict[int, int] = {}
        self._cents: list[int] = []

    def run(self, scenario: Callable[[Deployment], Coroutine[Any, Any, None]]) -> None:
        """Form the cluster, run a scenario, and check the state of every member."""

        async def main() -> None:
            for process in self.processes.values():
                await process.run(Participant.start)
            await asyncio.sleep(5)
            await scenario(self)
            await self.check()

        try:
            self._world.run(main(), until=3600)
        finally:
            for process in self.processes.values():
                process.crash()
            self._world.close()

    async def deploy(self, name: str, version: type[Ledger], *, crashes: bool = False) -> Any:
        """Restart a member with a version, and return the error of its start, if any."""
        process = self.processes[name] = self.processes[name].successor(version)
        if crashes:
            process.crash_soon()
        return await process.run(Participant.start)

    async def book(self, name: str, count: int) -> None:
        """Make bookings through a member."""
        process = self.processes[name]

        async def once(number: int) -> None:
            token = await process.run(lambda member: member.submit(["book", [number], {}]))
            expect(not isinstance(token, ApplyError | ReplayError), "R8", f"{name}: {token}")
            if isinstance(token, int):
                self._acknowledged[number] = token

        for _ in range(count):
            self._cents.append(1 if type(process.member.state) is Ledger else 2)
            await once(len(self._cents) - 1)

    async def check(self) -> None:
        """Check that every member serves each acknowledged booking exactly once."""
        for name, process in self.processes.items():
            state = await process.run(lambda member: member.read(lambda ledger: ledger))
            expect(isinstance(state, Ledger), "R8", f"{name} does not serve: {state}")
            booked = dict(zip(state.numbers, state.tokens, strict=False))
            expect(len(booked) == len(state.numbers), "R8", f"{name} applied a call twice")
            expect(self._acknowledged.items() <= booked.items(), "R8", f"{name} lost a call")
            total = sum(self._cents[number] for number in booked)
            expect(state.total == total, "R8", f"{name} has the total {state.total}, not {total}")
            expect(state.tokens == sorted(set(state.tokens)), "R11", "tokens do not increase")


async def compatible_deploys(cluster: Deployment) -> None:
    """Deploy and roll back under traffic; members crash while they run, close or start."""
    rng = cluster.rng
    for _ in range(6):
        traffic = asyncio.gather(*(cluster.book(name, 12) for name in "abc"))
        await asyncio.sleep(rng.random() / 20)
        for name in rng.sample("abc", rng.choice((1, 1, 2, 3))):
            process = cluster.processes[name]
            process.crash_soon()
            await process.run(rng.choice((Participant.aclose, Participant.snapshot)))
            for crashes in (True, False):
                version = rng.choice((Ledger, Compatible))
                error = await cluster.deploy(name, version, crashes=crashes)
                expect(error is None, "R8", f"{name} refuses a compatible version: {error}")
        await traffic
        await cluster.check()


async def incompatible_deploys(cluster: Deployment) -> None:
    """Start a version that rewrites the state, then make a call that only a minority accepts."""
    await cluster.book("a", 3)
    await asyncio.sleep(2)
    cluster.processes["c"].crash(power_share=0)
    error = await cluster.deploy("c", Rewriting)
    expect(isinstance(error, ReplayError), "R8", "a version that rewrites the state has started")
    await cluster.deploy("c", Compatible)
    await asyncio.sleep(5)
    await cluster.processes["a"].run(lambda member: member.transfer_master("c"))
    error = await cluster.processes["c"].run(lambda member: member.submit(["book", [None], {}]))
    expect(isinstance(error, ApplyError), "R8", "a call that stops the majority was logged")


DEPLOY_CHECKS: dict[str, Callable[[], None]] = {
    "compatible deploys": lambda: Deployment(1).run(compatible_deploys),
    "incompatible deploys": lambda: Deployment(1).run(incompatible_deploys),
}
