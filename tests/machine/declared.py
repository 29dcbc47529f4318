"""Simulated deploys that declare their versions, and corruption of one copy (V8, V10)."""

import asyncio
from contextlib import nullcontext
from itertools import pairwise

from clusterconsensus import ReplayError
from clusterconsensus.machine.digests import sample
from clusterconsensus.verification.deploys.deployment import expect
from clusterconsensus.verification.deploys.scenarios import traffic
from clusterconsensus.verification.deploys.versions import FIRST, Ledger, deployed
from tests.machine.random_deploys import SETTLE_SECONDS, check_running

OUTDATED = "deploy a class that supports version"


class Second(Ledger, version=2):
    """Charges as many cents as the version in force, and counts them differently."""

    def _charge(self, cents):
        return cents * self.context.version

    def _count(self, cents):
        return cents if self.context.version < 2 else -cents


class Third(Second, version=3):
    """Has a new attribute, which it fills once its version is in force."""

    large: list[int] = []  # noqa: RUF012

    def _count(self, cents):
        if self.context.version >= 3:
            self.large.append(cents)
        return super()._count(cents)


class Fourth(Third, version=4):
    pass


class WithoutFirst(Second, oldest_version=2):
    """Has deleted the branch for version 1."""

    def _count(self, cents):
        return -cents


DECLARED = {1: FIRST, 2: deployed(Second), 3: deployed(Third), 4: deployed(Fourth)}


def treat_as_large(monkeypatch, objects=4):
    """Make a state of more objects too large for one sample."""
    monkeypatch.setattr(sample, "SAMPLE_OBJECTS", objects)


def state_of(cluster, name):
    return cluster.processes[name].member.state


def in_force(cluster):
    """Return the newest version that any member has applied."""
    drivers = [process.member._driver for process in cluster.processes.values()]
    return max([1, *(driver.parts.applier.version for driver in drivers if driver)])


def charges(cluster, name):
    """Return the version with which a member has applied each booking."""
    balances = [0, *(each.balance for each in state_of(cluster, name).bookings)]
    return [after - before for before, after in pairwise(balances)]


async def wait_for(condition, seconds):
    for _ in range(10 * seconds):
        if condition():
            return True
        await asyncio.sleep(0.1)
    return False


def corrupt(cluster, name, index=0):
    """Change a part of one copy that no result shows."""
    state_of(cluster, name).bookings[index].note = "corrupt"


class Rollouts:
    """Random deploys of each declared version in turn."""

    def __init__(self, cluster):
        self.cluster, self.rng = cluster, cluster.rng
        self.names = list(cluster.processes)
        self.installed = dict.fromkeys(self.names, 1)
        self.allowed = 1
        """The newest version that all members have had at the same time."""

    async def run(self):
        cluster, rng = self.cluster, self.rng
        if rng.random() < 0.3:
            cluster.network.loss = cluster.network.overtake = cluster.network.repeat = 0.02
        await cluster.book("a")
        async with traffic(cluster, rng.choice((0.3, 1, 5))):
            for version in range(2, rng.randrange(3, 6)):
                await self.roll_out(version)
        cluster.network.heal()
        check_running(cluster)
        await cluster.book("a")
        await cluster.check()
        found = charges(cluster, "a")
        expect(found == sorted(found) and found[-1] == self.allowed, "V8", f"versions: {found}")
        differences = [text for text in cluster.warnings if "has diverged" in text]
        expect(all(OUTDATED in text for text in differences), "V8", f"{differences}")
        await self.corrupt_one_copy()

    async def roll_out(self, version):
        cluster, rng = self.cluster, self.rng
        *first, last = rng.sample(self.names, len(self.names))
        is_absent = rng.random() < 0.4
        if is_absent:
            await self.take_down(last)
        for name in first:
            await self.restart(name, version)
        if rng.random() < 0.4:  # all get the version, but never at the same time
            rolled_back = rng.choice(first)
            await self.restart(rolled_back, version - 1)
            await self.restart(last, version)
            last = rolled_back
        await asyncio.sleep(rng.choice((0, 3)))
        await self.restart(last, version)
        if rng.random() < 0.3:  # races with the rise
            await self.restart(rng.choice(self.names), version)
        has_risen = await wait_for(lambda: in_force(cluster) == version, SETTLE_SECONDS)
        expect(has_risen, "V8", f"version {version} is not in force")
        if rng.random() < 0.3:
            await self.roll_back_too_late(rng.choice(self.names), version)

    async def take_down(self, name):
        process, draw = self.cluster.processes[name], self.rng.random()
        if draw < 0.6 or process.ended.done():
            process.crash()
            return
        if draw < 0.75:
            process.crash_soon()
        await self.cluster.stop(name)

    async def restart(self, name, version):
        cluster = self.cluster
        await self.take_down(name)
        expect(in_force(cluster) <= self.allowed, "V8", "the version rose too early")
        self.installed[name] = version
        self.allowed = max(self.allowed, min(self.installed.values()))
        for crashes in (True, False) if self.rng.random() < 0.2 else (False,):
            error = await cluster.start(name, DECLARED[version], crashes=crashes)
            expect(error is None, "V8", f"{name} refuses version {version}: {error}")
        await asyncio.sleep(self.rng.choice((0.05, 1, 3)) * self.rng.random())

    async def roll_back_too_late(self, name, version):
        cluster = self.cluster
        await self.take_down(name)
        error = await cluster.start(name, DECLARED[version - 1])
        if isinstance(error, ReplayError):
            expect(OUTDATED in str(error), "V8", f"the error does not name the version: {error}")
        else:
            await asyncio.sleep(3)
            expect(name not in await cluster.states(2), "V8", f"the outdated {name} serves reads")
        await self.restart(name, version)

    async def corrupt_one_copy(self):
        """Corrupt any member, and perhaps move the mastership before that is noticed."""
        cluster, rng = self.cluster, self.rng
        await asyncio.sleep(SETTLE_SECONDS)
        victim, before = rng.choice(self.names), cluster.divergences
        index = rng.randrange(len(state_of(cluster, victim).bookings))
        corrupt(cluster, victim, index)
        if rng.random() < 0.4:
            target = rng.choice(self.names)
            await cluster.processes[target].run(lambda member: member.transfer_master(target))
        async with traffic(cluster, 3) if rng.random() < 0.6 else nullcontext():
            await wait_for(lambda: cluster.divergences > before, 200)
        await asyncio.sleep(SETTLE_SECONDS)
        found = [state.bookings[index].note for state in (await cluster.states()).values()]
        expect(found == [""] * len(self.names), "V10", f"{victim}'s corruption won: {found}")
        expect(cluster.divergences == before + 1, "V10", "a right copy was quarantined")
