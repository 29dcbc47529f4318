"""The watches of recipes continue after a read that timed out or failed."""

import asyncio
import contextlib

import pytest

from clusterconsensus import ReadFailedError
from tests.store.virtual import at_levels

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


@at_levels(4)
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


@at_levels(4)
async def test_group_and_election_continue_across_timeouts(cluster):
    store = cluster.process()
    members, leaders = WATCHES["group"](store), WATCHES["election"](store)
    assert (await drain(members), await drain(leaders)) == ([{}], [None])
    async with store.group("x").join("a"), store.election("x").lead("a"):
        assert (await drain(members), await drain(leaders)) == ([{"a": b""}], [b"a"])
        assert (await drain(members), await drain(leaders)) == ([], [])


@pytest.mark.parametrize("kind", WATCHES)
@at_levels(4)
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
