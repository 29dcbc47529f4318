"""Sequences of deploys. Each raises ``BrokenError`` if the cluster breaks a guarantee."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from clusterconsensus.errors import ApplyError, ReplayError
from clusterconsensus.participant import Participant
from clusterconsensus.verification.deploys.deployment import Deployment, expect
from clusterconsensus.verification.deploys.versions import (
    CHARGING,
    COMPATIBLE,
    FIRST,
    REMOVED,
    REWRITING,
    SWITCHED,
)


@asynccontextmanager
async def traffic(cluster: Deployment, pause_seconds: float) -> AsyncIterator[None]:
    """Make bookings through every member, with random pauses of about this length."""
    is_over = False

    async def caller(name: str) -> None:
        while not is_over:
            await cluster.book(name)
            await asyncio.sleep(cluster.rng.expovariate(1 / pause_seconds))

    async with asyncio.TaskGroup() as tasks:
        for name in cluster.processes:
            tasks.create_task(caller(name))
        yield
        is_over = True


async def compatible_deploys(cluster: Deployment) -> None:
    """Deploy and roll back under traffic; members crash while they run, close or start."""
    rng, names = cluster.rng, list(cluster.processes)
    for _ in range(6):
        async with traffic(cluster, 0.01):
            await asyncio.sleep(rng.random() / 10)
            for name in rng.sample(names, rng.choice((1, 1, 2, 3))):
                process = cluster.processes[name]
                process.crash_soon()
                await process.run(rng.choice((Participant.aclose, Participant.snapshot)))
                for crashes in (True, False):
                    version = rng.choice((FIRST, COMPATIBLE))
                    error = await cluster.start(name, version, crashes=crashes)
                    expect(error is None, "V6", f"{name} refuses a compatible version: {error}")
        await cluster.check()
    for name, state in (await cluster.states()).items():
        total = sum(cluster.cents[each.number] for each in state.bookings)
        expect(state.turnover == total, "R8", f"{name} has {state.turnover}, not {total}")
    expect(not cluster.rejected, "V7", f"a compatible call was rejected: {cluster.rejected}")
    expect(not cluster.divergences, "R8", "compatible versions have diverged")


async def incompatible_deploys(cluster: Deployment) -> None:
    """Start a version that rewrites the state, then make a call that only a minority accepts."""
    for _ in range(3):
        await cluster.book("a")
    await asyncio.sleep(2)
    for process in cluster.processes.values():
        process.crash(power_share=0)
    error = await cluster.start("c", REWRITING)
    expect(isinstance(error, ReplayError), "V6", "a version that rewrites the state has started")
    for name, version in zip("abc", (FIRST, FIRST, COMPATIBLE), strict=True):
        await cluster.start(name, version)
    await asyncio.sleep(5)
    for master in "ac":
        await cluster.lead(master)
        error = await cluster.processes["c"].run(lambda member: member.submit(["book", [None], {}]))
        expect(isinstance(error, ApplyError), "V7", "a call that the majority rejects was logged")


async def changed_method(cluster: Deployment) -> None:
    """Deploy a version with another state, and then one with other results, to the master last."""
    for version in (REWRITING, CHARGING):
        await cluster.lead("c")
        async with traffic(cluster, 0.1):
            for name in "abc":
                await cluster.deploy(name, version)
                await asyncio.sleep(3)
        await cluster.check()
    await cluster.lead("c")
    await cluster.deploy("ab", FIRST)
    await asyncio.sleep(1)
    await cluster.book("c", is_checked=False)  # no follower knows yet that it differs
    await cluster.stop("c")
    if successor := cluster.status("c").master:
        expect(not cluster.status(successor.id).diverged, "V4", "the successor has another state")
    await cluster.book("a")
    await cluster.start("c", FIRST)


async def removed_method(cluster: Deployment) -> None:
    """Remove a method, and kill the master last. It cannot replay its log, and needs a repair."""
    await cluster.deploy("c", SWITCHED)
    await cluster.lead("c")
    await cluster.book("a")  # the last call of the old method
    await cluster.deploy("ab", SWITCHED)
    await cluster.deploy("ab", REMOVED)
    await asyncio.sleep(1)
    await cluster.book("c", is_checked=False)
    await asyncio.sleep(0.01)  # the master records its rank, and no comparison passes it on yet
    cluster.processes["c"].crash(power_share=0)
    error = await cluster.start("c", REMOVED)
    expect(error is None, "V6", f"the former master was not repaired: {error}")
    expect(cluster.divergences == 1, "V6", "a failed replay has quarantined another member")


async def crash_the_only_old_member(cluster: Deployment) -> None:
    """Crash the master, c, while both followers wait for a repair. They must not take over."""
    await cluster.lead("c")
    await cluster.deploy("ab", CHARGING)
    async with traffic(cluster, 0.05):
        await asyncio.sleep(10)
        for _ in range(1000):
            if cluster.status("a").diverged and cluster.status("b").diverged:
                break
            await asyncio.sleep(0.01)
        cluster.processes["c"].crash(power_share=0)
    for is_clean in (False, True):
        await asyncio.sleep(15)
        expect(cluster.status("a").master is None, "V2", "a diverged member has taken over")
        quarantined = [name for name in "ab" if cluster.status(name).diverged]
        for name in "ab":
            await (cluster.deploy if is_clean else cluster.start)(name, CHARGING)
        for name in quarantined:
            expect(cluster.status(name).diverged, "V2", f"a restart ended {name}'s quarantine")


async def lost_master(cluster: Deployment) -> None:
    """Bring back the only member with the acknowledged results, and finish the deploy."""
    await crash_the_only_old_member(cluster)
    await cluster.start("c", FIRST)
    await asyncio.sleep(5)
    await cluster.deploy("c", CHARGING)
