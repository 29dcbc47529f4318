"""Over several windows of virtual time, the storage decides each hit as a model does."""

import asyncio
import inspect
import random
from collections import Counter

import pytest

from clusterconsensus.rate_limits import CHECK_SECONDS, RESET_STEP, AsyncStorage, Storage
from clusterconsensus.store.model.operations import Put
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.recorded import TIMEOUT, Requests
from tests.store.virtual import in_virtual_time

LIMIT, EXPIRY = 7, 10


async def hits(store):
    """Yield the time and the cost of each hit. No weighted count is then close to an integer."""
    rng = random.Random(1)
    for second in range(5 * EXPIRY):
        await asyncio.sleep(second + 0.37 - store.now())
        yield second + 0.37, rng.randint(1, 3)


@in_virtual_time
async def test_sliding_window_counts_the_previous_window_until_the_current_one_ends(cluster):
    store, counts = cluster.process(), Counter()
    storage = AsyncStorage(store=store)
    async for now, cost in hits(store):
        window, left = now // EXPIRY, EXPIRY - now % EXPIRY
        previous, current = counts[window - 1], counts[window]
        state = previous, left if previous else 0, current, left + EXPIRY
        assert await storage.get_sliding_window("key", EXPIRY) == pytest.approx(state, abs=0.01)
        fits = int(previous * left / EXPIRY) + current + cost <= LIMIT
        assert await storage.acquire_sliding_window_entry("key", LIMIT, EXPIRY, cost) is fits
        counts[window] += cost * fits


@in_virtual_time
@pytest.mark.parametrize("cost", [1, 2])
async def test_concurrent_hits_share_what_the_previous_window_leaves(cluster, cost):
    storage = AsyncStorage(store=cluster.process())
    assert await storage.acquire_sliding_window_entry("key", LIMIT, EXPIRY, LIMIT)
    await asyncio.sleep(1.5 * EXPIRY)
    cluster.reset_counts()
    tries = [storage.acquire_sliding_window_entry("key", LIMIT, EXPIRY, cost) for _ in range(6)]
    assert sum(await asyncio.gather(*tries)) == 4 // cost
    assert cluster.reads == 6
    assert (await storage.get_sliding_window("key", EXPIRY))[::2] == (LIMIT, 4)
    cluster.reset_counts()
    assert not await storage.acquire_sliding_window_entry("key", LIMIT, EXPIRY)
    assert cluster.changes == []


@in_virtual_time
async def test_fixed_window_ends_after_its_first_hit_despite_later_ones(cluster):
    storage = AsyncStorage(store=cluster.process())
    for pause, cost, total in [(0, 2, 2), (EXPIRY - 1, 3, 5), (3, 1, 1)]:
        await asyncio.sleep(pause)
        assert await storage.incr("key", EXPIRY, cost) == await storage.get("key") == total


@in_virtual_time
async def test_reset_deletes_more_counters_than_one_step(cluster):
    for number in range(RESET_STEP + 1):
        await cluster.apply(Put(b"counter/limits/%d" % number, b"1"))
    assert await AsyncStorage(store=cluster.process()).reset() == RESET_STEP + 1
    assert len(cluster.changes) == 2


def test_timeout_reaches_every_request_of_every_method():
    values = {"key": "key", "limit": LIMIT, "expiry": 600, "amount": 2}
    with BlockingTemporaryStore() as store:
        storage, requests = Storage(store=store, timeout=TIMEOUT), Requests(wrapped(store))
        for name, function in vars(Storage).items():
            if inspect.isfunction(function) and not name.startswith(("_", "check")):
                method = getattr(storage, name)
                with requests.with_timeout():
                    storage.incr("key", 600)
                    method(**{each: values[each] for each in inspect.signature(method).parameters})
        assert storage.check()
        assert requests[-1][1] == CHECK_SECONDS
