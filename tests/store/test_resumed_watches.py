"""The watches of recipes continue after a read that timed out or failed."""

import asyncio
import contextlib

import pytest

from clusterconsensus import ParticipantClosedError, ReadFailedError
from tests.store import contract
from tests.store.virtual import in_virtual_time

WATCHES = {
    "map": lambda store: store.map("x", int).watch(),
    "group": lambda store: store.group("x").watch(),
    "election": lambda store: store.election("x").observe(),
}


async def drain(watch):
    items = []
    with contextlib.suppress(TimeoutError):
        while True:
            items.append(await asyncio.wait_for(anext(watch), 1))
    return items


async def unsubscribed(cluster, others=0):
    """Let unread watches close their streams, so that they miss what a compaction removes."""
    await asyncio.sleep(5)
    assert len(cluster.state.watches) == others


@in_virtual_time
async def test_map_reports_each_change_once_across_timeouts(cluster):
    store = cluster.process()
    numbers = store.map("x", int)
    await numbers.set("a", 1)
    async with contextlib.aclosing(numbers.watch()) as watch:
        assert [each.value for each in await drain(watch)] == [1]
        await numbers.set("a", 2)
        await numbers.set("a", 3)
        assert [each.value for each in await drain(watch)] == [2, 3]
        assert await drain(watch) == []
        await numbers.delete("a")
        await store.compact(await numbers.set("b", 4))
        assert [(each.key, each.value) for each in await drain(watch)] == [("a", None), ("b", 4)]


@in_virtual_time
async def test_map_remembers_what_its_events_reported_across_a_compaction(cluster):
    store = cluster.process()
    numbers = store.map("x", int)
    await numbers.set("early", 0)
    async with contextlib.aclosing(numbers.watch()) as watch:
        await drain(watch)
        reader = asyncio.create_task(drain(watch))  # these changes arrive as events
        for key in ("late", "unchanged"):
            await numbers.set(key, 1)
        await numbers.delete("early")
        assert len(await reader) == 3
        for old, new in (("late", "new"), ("new", "last")):  # the second starts from a reread
            await unsubscribed(cluster)
            await numbers.delete(old)
            await store.compact(await numbers.set(new, 2))
            assert [(each.key, each.value) for each in await drain(watch)] == [
                (old, None),
                (new, 2),
            ]


@in_virtual_time
async def test_group_and_election_continue_across_timeouts(cluster):
    store = cluster.process()
    members, leaders = WATCHES["group"](store), WATCHES["election"](store)
    assert (await drain(members), await drain(leaders)) == ([{}], [None])
    async with store.group("x").join("a"), store.election("x").lead("a"):
        assert (await drain(members), await drain(leaders)) == ([{"a": b""}], [b"a"])
        assert (await drain(members), await drain(leaders)) == ([], [])


@in_virtual_time
async def test_group_and_election_notice_a_departure_across_a_compaction(cluster):
    store = cluster.process()
    members, leaders = WATCHES["group"](store), WATCHES["election"](store)
    for name in ("a", "b"):
        readers = asyncio.gather(drain(members), drain(leaders))
        async with store.group("x").join(name), store.election("x").lead(name):
            assert [items[-1] for items in await readers] == [{name: b""}, name.encode()]
            await unsubscribed(cluster, others=2)  # each holder watches its own key
        await store.compact(await store.map("y", int).set("a", 1))
        assert (await drain(members), await drain(leaders)) == ([{}], [None])


@pytest.mark.parametrize("kind", WATCHES)
@in_virtual_time
async def test_watch_continues_after_an_outage_until_it_is_closed(cluster, kind):
    store = cluster.process()
    await store.map("x", int).set("a", 1)
    watch = WATCHES[kind](store)
    store.is_partitioned = True
    with pytest.raises((ReadFailedError, TimeoutError)):
        await asyncio.wait_for(anext(watch), 1)
    store.is_partitioned = False
    assert len(await drain(watch)) == 1
    await watch.aclose()
    assert [each async for each in watch] == []


@pytest.mark.parametrize("kind", WATCHES)
@pytest.mark.parametrize("pause", [0, 5])
@in_virtual_time
async def test_polling_progresses_with_a_timeout_below_the_round_trip(cluster, kind, pause):
    store, items = cluster.process(), []
    await store.map("x", int).set("a", 1)
    async with contextlib.aclosing(WATCHES[kind](store)) as watch:
        for _ in range(20):
            with contextlib.suppress(TimeoutError):
                items.append(await asyncio.wait_for(anext(watch), 0.0003))
            await asyncio.sleep(pause)
        assert len(items) == 1
        assert len(cluster.state.watches) == (0 if pause else 1)
    assert not len(cluster.state.watches)


@pytest.mark.sample(1, "kind")
@pytest.mark.parametrize("kind", ["embedded", "remote"])
def test_every_watch_is_closed_at_the_end_of_its_block(kind, tmp_path):
    async def test(setup):
        store = setup.store
        revision = await store.map("x", int).set("a", 1)
        watches = [make(store) for make in WATCHES.values()]
        watches.append(store.watch(revision=revision))
        watches.append(setup.other.watch(revision=revision, max_staleness_seconds=600))
        for each in watches:
            async with each as watch:
                await anext(watch)
            with pytest.raises((StopAsyncIteration, ParticipantClosedError)):
                await anext(watch)
        await store.delete_range("")

    contract.run(kind, tmp_path, test)
