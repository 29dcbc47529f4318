"""The steps that replace an operation for the oldest members have that operation's effect."""

import asyncio
import contextlib

import pytest

from clusterconsensus.feature_levels import ATOMIC_LEVEL, FEATURE_LEVEL, OLDEST_LEVEL
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model import atomic_operations as atomic
from clusterconsensus.store.model.operations import RevokeLease
from tests.store.virtual import hold, run


async def expiring_writes(store, other):
    revision = await store.put_if("key", "first", revision=0, ttl=5)
    assert await store.put_if("key", "refused", revision=0, ttl=500) is None
    assert await store.put_if("key", "second", revision=revision, ttl=5) > revision
    await store.counter("c", ttl=5).add(2)
    await asyncio.sleep(4)
    await asyncio.gather(*(each.counter("c", ttl=5).add(3) for each in (store, other)))
    assert (await store.get("key"), await store.counter("c").value()) == (b"second", 8)


async def entry_with_every_option(store, other):
    queue = store.queue("q", backoff=5, max_tries=2)
    id = await queue.put("v", priority=3, delay=5, with_keys={"own/a": "b"}, id_key="own/id")
    assert [kv.value for kv in (await store.range("own/")).kvs] == [b"b", id.encode()]
    for tries in (1, 2):
        with pytest.raises(WaitTimeoutError):
            await hold(queue.take(timeout=4))
        async with (claim := queue.take(timeout=3)):
            claim.abandon()
        with contextlib.suppress(ZeroDivisionError):
            async with queue.take(timeout=0) as entry:
                assert (entry.id, entry.tries) == (id, tries)
                raise ZeroDivisionError
    [letter] = await queue.dead_letters()
    assert (letter.value, letter.tries, letter.error) == (b"v", 2, "ZeroDivisionError")
    await queue.discard()
    await store.delete_range("own/")


async def entry_that_is_cancelled_by_its_id(store, other):
    id = await store.queue("q").put("v", priority=3)
    assert await other.queue("q").status(id) == "waiting"
    assert await other.queue("q").cancel(id)


async def entry_whose_consumer_died_in_its_last_try(store, other):
    await store.queue("q").put("v")
    claim = atomic.Claim(b"q", 1, 7, 60)
    assert (await store.internals.atomic(claim, atomic.ClaimResult)).tries == 1
    await store.change(RevokeLease(7))
    assert not (await store.internals.atomic(claim, atomic.ClaimResult)).name
    assert await store.queue("q").dead() == [b"v"]
    await store.queue("q").discard()


async def more_competing_consumers_than_a_page_has_entries(store, other):
    async def take(queue):
        async with queue.take(timeout=1) as entry:
            await asyncio.sleep(2)
            return entry.id, entry.tries

    ids = await store.queue("q").put_many(["v"] * 34)
    taken = await asyncio.gather(*(take(each.queue("q")) for each in (store, other) * 17))
    assert sorted(taken) == [(id, 1) for id in ids]


async def readers_and_a_writer(store, other):
    async with store.read_lock("l", ttl=2), other.read_lock("l", timeout=0):
        assert not await store.cluster.process().write_lock("l").acquire(timeout=3)
    async with store.write_lock("l", timeout=0):
        assert not await other.read_lock("l").acquire(timeout=0)


async def waiter_that_repeats_its_request(store, other):
    async with store.lease(60) as lease:
        join = atomic.Enqueue(b"lock/l/", b"own", b"", lease.id)
        found = [await store.internals.atomic(join, atomic.Position) for _ in range(2)]
        assert [(each.token, each.created) for each in found] == [(2, True), (2, False)]


@pytest.mark.parametrize("level", [OLDEST_LEVEL, ATOMIC_LEVEL, FEATURE_LEVEL])
@pytest.mark.parametrize(
    "scenario",
    [
        expiring_writes,
        entry_with_every_option,
        entry_that_is_cancelled_by_its_id,
        entry_whose_consumer_died_in_its_last_try,
        more_competing_consumers_than_a_page_has_entries,
        readers_and_a_writer,
        waiter_that_repeats_its_request,
    ],
)
def test_scenario_has_the_same_results_and_leaves_no_key_or_lease(scenario, level):
    async def main(cluster):
        store = cluster.process()
        await scenario(store, cluster.process())
        await asyncio.sleep(3)
        assert ((await store.range()).kvs, list(cluster.state.leases)) == ((), [])

    run(main, level)
