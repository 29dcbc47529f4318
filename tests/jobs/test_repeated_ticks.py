"""The ticks that a replaced worker leaves to its successor, in virtual time."""

import asyncio

import msgspec
import pytest

from clusterconsensus.jobs.orphaned_claims import JobReport, settle
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.recipes.tick_claimer import unfinished
from tests.store.virtual import EPOCH, in_virtual_time, stop


async def abandoned(cluster, outcome="", **verdict):
    """Return the claim of the tick at 60 s, whose process has gone."""
    claimer = (store := cluster.process()).schedule("x", every=60, ttl=30).internals
    tick = await claimer.claim_next(Deadline(None))
    claim = JobReport("the job", "", tick=unfinished(tick), **verdict)
    if outcome:
        await claimer.finish(tick, outcome)
    store.is_partitioned = True
    return msgspec.json.decode(msgspec.json.encode(claim), type=JobReport)


async def successor(cluster, claim, seconds, **options):
    """Return when each tick was due and began, in a successor that runs for some seconds."""

    async def job(tick):
        runs.append((tick.time.timestamp() - EPOCH, int(asyncio.get_running_loop().time())))

    store, runs = cluster.process(), []
    await settle(store, claim, None)
    task = asyncio.create_task(store.schedule("x", every=60, **options).run(job))
    await asyncio.sleep(seconds)
    await stop(task)
    return runs


@in_virtual_time
async def test_tick_is_repeated_once_without_waiting_for_its_old_lease(cluster):
    claim = await abandoned(cluster)
    assert await successor(cluster, claim, 70) == [(60, 60), (120, 120)]
    assert not claim.tick.is_pending


@in_virtual_time
async def test_repeated_tick_waits_for_the_job_of_a_later_one(cluster):
    claim = await abandoned(cluster)
    async with cluster.process().schedule("x", every=60).claim():
        runs = asyncio.create_task(successor(cluster, claim, 30))
        await asyncio.sleep(20)
    assert await runs == [(60, 140)]


@pytest.mark.parametrize("reason", ["ended", "guilty", "suspected again", "late"])
@in_virtual_time
async def test_tick_is_not_repeated(cluster, reason):
    claim = await abandoned(cluster, "done" * (reason == "ended"), has_failed=reason == "guilty")
    claim.is_suspect = claim.tick.is_repeat = reason == "suspected again"
    await asyncio.sleep(10)
    lateness = 5 if reason == "late" else None
    assert await successor(cluster, claim, 60, max_lateness=lateness) == [(120, 120)]
    assert not claim.tick.is_pending


@pytest.mark.parametrize("is_suspect", [False, True])
@in_virtual_time
async def test_suspected_or_repeated_tick_is_repeated_unless_it_is_both(cluster, is_suspect):
    claim = await abandoned(cluster, is_suspect=is_suspect)
    claim.tick.is_repeat = not is_suspect
    assert await successor(cluster, claim, 10) == [(60, 60)]
