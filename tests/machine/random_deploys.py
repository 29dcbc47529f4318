"""Random sequences of deploys, and the incompatible versions that only they and the tests use."""

import asyncio
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from clusterconsensus.verification.deploys.deployment import Deployment, expect
from clusterconsensus.verification.deploys.scenarios import traffic
from clusterconsensus.verification.deploys.versions import (
    CHARGING,
    COMPATIBLE,
    FIRST,
    HIDDEN_CHANGES,
    REWRITING,
    Booking,
    Ledger,
    Switched,
    deployed,
)

SETTLE_SECONDS = 12
"""Long enough for an election, a periodic comparison and a repair."""


class Renamed(Switched):
    """Lacks the first version's method."""

    book = None  # type: ignore[assignment]  # removes the inherited method


_stamps = count()


@dataclass
class StampedBooking(Booking):
    """A booking with a field whose default differs on every member."""

    stamp: int = field(default_factory=_stamps.__next__)


class Stamped(Ledger):
    """Writes snapshots that no other version can load."""

    bookings: list[StampedBooking] = []  # type: ignore[assignment]  # noqa: RUF012

    def _record(self, number: int, token: int, balance: int) -> Booking:
        return StampedBooking(number, token, balance, stamp=number)


class Unloadable(Ledger):
    """Cannot load the snapshot of any other version."""

    turnover: str = ""  # type: ignore[assignment]

    def _count(self, cents: int) -> Any:
        return ""


VERSIONS = (
    FIRST,
    COMPATIBLE,
    CHARGING,
    REWRITING,
    *map(deployed, (Switched, Renamed, Stamped, Unloadable)),
)


async def random_deploys(cluster: Deployment) -> None:
    """Deploy any versions in any order, with rollbacks, and a member that misses two deploys.

    In half of the runs members also crash, and the network loses and reorders messages. In the
    others, no acknowledged result may change, even if members cannot tell the versions apart.
    """
    rng, names = cluster.rng, list(cluster.processes)
    cluster.may_crash = rng.random() < 0.5
    versions = VERSIONS if cluster.may_crash else VERSIONS + HIDDEN_CHANGES
    if cluster.may_crash and rng.random() < 0.5:
        cluster.network.loss = cluster.network.overtake = cluster.network.repeat = 0.02
    history = [FIRST]
    absent, leaves_at = rng.choice(names), rng.randrange(6)
    await cluster.book(absent)
    async with traffic(cluster, rng.choice((0.1, 0.5, 3))):
        for number in range(5):
            if number == leaves_at:
                await _take_down(cluster, absent)
            present = [name for name in names if name != absent or not 0 <= number - leaves_at < 2]
            history.append(rng.choice(versions))
            await _roll_out(cluster, rng.sample(present, len(present)), history[-1])
    cluster.network.heal()
    check_running(cluster)
    await _converge(cluster, history)


async def _take_down(cluster: Deployment, name: str) -> None:
    process, draw = cluster.processes[name], cluster.rng.random()
    if cluster.may_crash and draw < 0.3:
        process.crash()
        return
    if cluster.may_crash and draw < 0.5:
        process.crash_soon()
    await cluster.stop(name)


async def _roll_out(cluster: Deployment, names: list[str], version: type[Ledger]) -> None:
    """Deploy to one member at a time. Roll back after a refusal, and sometimes without one."""
    rng, before = cluster.rng, dict(cluster.last_started)
    for index, name in enumerate(names):
        await _take_down(cluster, name)
        is_started = await start_or_roll_back(cluster, name, version)
        await asyncio.sleep(rng.choice((0.05, 1, 3)) * rng.random())
        if not is_started or rng.random() < 0.15:
            for done in reversed(names[: index + 1]):
                await _take_down(cluster, done)
                await start_or_roll_back(cluster, done, before[done])
                await asyncio.sleep(rng.random())
            return


async def _converge(cluster: Deployment, history: list[type[Ledger]]) -> None:
    """Bring all members to one version, the newest that works, as an operator would."""
    for name, process in cluster.processes.items():
        if process.ended.done():
            await start_or_roll_back(cluster, name, cluster.last_started[name])
    for version in dict.fromkeys(reversed(history)):
        await asyncio.sleep(SETTLE_SECONDS)
        for name, process in cluster.processes.items():
            if process.version is not version:
                await cluster.stop(name)
                await start_or_roll_back(cluster, name, version)
        await asyncio.sleep(SETTLE_SECONDS)
        is_uniform = all(process.version is version for process in cluster.processes.values())
        if is_uniform and len(await cluster.states()) == len(cluster.processes):
            return
    expect(False, "V6", "no version that was deployed brings all members back")


async def start_or_roll_back(cluster: Deployment, name: str, version: type[Ledger]) -> bool:
    """Start a version, or else the one that last ran. Return whether it was the first."""
    if await cluster.start(name, version) is None:
        return True
    error = await cluster.start(name, cluster.last_started[name])
    expect(error is None, "V6", f"{name} refuses the version that it ran last: {error}")
    return False


def check_running(cluster: Deployment) -> None:
    """Check that no member has stopped by itcluster."""
    for name, process in cluster.processes.items():
        if not process.ended.done():
            stopped = cluster.status(name).stopped
            expect(not stopped, "V2", f"{name} has stopped: {stopped}")
