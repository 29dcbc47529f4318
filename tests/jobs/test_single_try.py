"""With ``max_tries=1``, an entry whose consumer has died does not run again."""

import asyncio

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Take
from clusterconsensus.store.model.operations import RevokeLease
from tests.store.virtual import hold, in_virtual_time, started, stop

LOST = "the consumer died or lost its lease"

TAKE_OF_0_6_0 = Take(b"x", 1, 7, 5, isolates=True)


async def filled(cluster, *values):
    queue = cluster.process().queue("x", ttl=5, max_tries=1)
    for value in values:
        await queue.put(value)
    return queue


@pytest.mark.parametrize("successor", ["new", "0.6.0"])
@in_virtual_time
async def test_death_makes_a_dead_letter(cluster, successor):
    queue, dying = await filled(cluster, "pay"), cluster.process()
    block = await started(hold(dying.queue("x", ttl=5, max_tries=1).take()))
    dying.is_partitioned = True
    await asyncio.sleep(10)
    if successor == "new":
        with pytest.raises(WaitTimeoutError):
            await hold(queue.take(timeout=0), 0)
    else:
        assert not (await cluster.apply(TAKE_OF_0_6_0)).name
    [letter] = await queue.dead_letters()
    assert (letter.tries, letter.error, letter.host) == (1, LOST, dying.internals.owner_name)
    await queue.revive()
    await hold(queue.take(timeout=0), 0)
    await stop(block)


@in_virtual_time
async def test_entry_of_a_dead_0_6_0_consumer_is_not_run_again(cluster):
    queue = await filled(cluster, "pay", "next")
    await cluster.apply(TAKE_OF_0_6_0)
    await cluster.apply(RevokeLease(7))
    async with queue.take(timeout=0) as entry:
        assert entry.value == b"next"
    assert [(each.value, each.error) for each in await queue.dead_letters()] == [(b"pay", LOST)]


@pytest.mark.parametrize("level", [6, FEATURE_LEVEL])
@in_virtual_time
async def test_claims_of_0_6_0_repeat_an_entry_only_in_the_log_of_level_6(cluster, level):
    cluster.level = level
    await filled(cluster, "pay")
    await cluster.apply(TAKE_OF_0_6_0)
    await cluster.apply(RevokeLease(7))
    assert (await cluster.apply(TAKE_OF_0_6_0)).tries == (2 if cluster.level == 6 else 0)


@in_virtual_time
async def test_death_after_an_acknowledgement_does_not_bury_the_next_entry(cluster):
    async def job(entry):
        dying.response_seconds = 100  # the acknowledgement is applied, but never answered

    queue, dying = await filled(cluster, "first", "next"), cluster.process()
    loop = await started(dying.queue("x", ttl=5, max_tries=1).run(job))
    dying.is_partitioned = True
    async with queue.take(timeout=10) as entry:
        assert (entry.value, entry.tries) == (b"next", 1)
    await stop(loop)


@in_virtual_time
async def test_entry_that_was_given_back_for_a_suspect_keeps_its_try(cluster):
    queue, other = await filled(cluster, "pay"), cluster.processes[0].queue("y")
    await other.put("suspect")
    for _ in range(2):
        await cluster.apply(Take(b"y", 5, 7, 5, isolates=True))
        await cluster.apply(RevokeLease(7))
    alone = await started(hold(other.take(), 10))
    async with queue.take() as entry:
        assert (entry.value, entry.tries) == (b"pay", 1)
    await alone
