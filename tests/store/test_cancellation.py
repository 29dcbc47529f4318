"""Cancelling a waiting entry, and emptying a queue."""

import asyncio
import contextlib

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import CostLimitError, QuotaExceededError, WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Append
from clusterconsensus.store.model.operations import SetQuota, Transaction
from clusterconsensus.store.model.validation import walk
from clusterconsensus.store.recipes import cancellation
from clusterconsensus.store.recipes.consumer import LOOP_LENGTH
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.virtual import in_virtual_time, stop


async def fail(queue):
    with contextlib.suppress(ValueError):
        async with queue.take():
            raise ValueError


async def waiting_entries(store, name="x"):
    """Return the ids of four entries: in a backoff, ready again, delayed and new."""
    ids = [await store.queue(name).put("x") for _ in range(2)]
    await fail(store.queue(name, backoff=500))
    await fail(store.queue(name))
    return [*ids, await store.queue(name).put("x", delay=100), await store.queue(name).put("x")]


async def keys(store):
    return [kv.key for kv in (await store.range("queue/")).kvs]


@in_virtual_time
async def test_cancel_removes_each_kind_of_waiting_entry_with_all_its_keys(cluster, monkeypatch):
    monkeypatch.setattr(cancellation, "SEARCH_PAGE", 1)
    store = cluster.process()
    queue, ids = store.queue("x"), await waiting_entries(store)
    for number, id in enumerate(ids):
        assert (await queue.cancel(id), await queue.cancel(id)) == (True, False)
        assert await queue.size() == 3 - number
    assert await keys(store) == []


@in_virtual_time
@pytest.mark.parametrize("name", ["x", "x" * 60_000], ids=["short", "long"])
async def test_clear_removes_each_kind_of_waiting_entry_with_all_its_keys(cluster, name):
    store = cluster.process()
    await waiting_entries(store, name)
    other = store.queue(name + "/other")
    id = await other.put("x", delay=100)
    assert (await store.queue(name).clear(), await store.queue(name).clear()) == (4, 0)
    assert await other.cancel(id)
    assert await keys(store) == []


@in_virtual_time
async def test_running_done_and_dead_entries_are_not_removed(cluster):
    queue = cluster.process().queue("x", max_tries=1)
    dead, running = await queue.put("dead"), await queue.put("running")
    await fail(queue)
    async with queue.take() as entry:
        assert (await queue.cancel(running), await queue.clear(), entry.held) == (False, 0, True)
    await queue.put("later")
    for id in (dead, running, "", "100/", "\udcff"):
        assert not await queue.cancel(id)
    assert (await queue.size(), await queue.dead()) == (1, [b"dead"])
    assert (await queue.revive(), await queue.cancel(dead), await queue.clear()) == (1, True, 1)
    with pytest.raises(TypeError, match="must be a str, got None"):
        await queue.cancel(None)


@in_virtual_time
async def test_entry_that_the_same_store_has_claimed_ahead_is_cancelled(cluster):
    store = cluster.process()
    queue = store.queue("x")
    ids = [await queue.put("x") for _ in range(LOOP_LENGTH + 2)]
    for _ in ids[1:]:
        async with queue.take():
            pass
    assert (await store.entry(queue.claims + ids[-1].encode())).lease
    assert await queue.cancel(ids[-1])
    assert await keys(store) == []


@pytest.mark.slow
@in_virtual_time
@pytest.mark.parametrize("delay", [0, 0.004])
async def test_race_with_a_claim_has_one_winner(cluster, delay):
    store, consumer, delivered, cancelled = cluster.process(), cluster.process(), [], []

    queue, ids = store.queue("x"), []

    async def take():
        await asyncio.sleep(consumer.chance.uniform(0, 0.012))
        with contextlib.suppress(WaitTimeoutError):
            async with consumer.queue("x").take(timeout=0.1) as entry:
                delivered.append(entry.id)

    for number in range(60):
        ids.append(id := await queue.put("x", delay=delay))
        taking = asyncio.create_task(take())
        await asyncio.sleep(store.chance.uniform(0, 0.012))
        if await (queue.cancel(id) if number % 2 else queue.clear()):
            cancelled.append(id)
        await taking
    assert min(len(delivered), len(cancelled)) > 0
    assert (sorted(delivered + cancelled), await keys(store)) == (ids, [])


@in_virtual_time
async def test_concurrent_calls_count_each_entry_once(cluster):
    store = cluster.process()
    queue, ids = store.queue("x"), await waiting_entries(store)
    calls = [queue.cancel(id) for id in ids * 10] + [queue.clear(), queue.clear()]
    assert (sum(await asyncio.gather(*calls)), await keys(store)) == (4, [])


@pytest.mark.slow
@in_virtual_time
async def test_clear_takes_small_steps_and_ends_beside_faster_producers(cluster):
    store, added = cluster.process(), 0

    async def produce():
        nonlocal added
        await asyncio.sleep(0.0015)
        while True:
            for number in range(150):
                await cluster.apply(Append(b"x", b"new", 100, number % 2 * 600))
            added += 150
            await asyncio.sleep(0.002)

    for number in range(400):
        await cluster.apply(Append(b"x", b"old", 99 + number % 3, number % 2 * 900))
    producer = asyncio.create_task(produce())
    assert await store.queue("x").clear() == 400
    await stop(producer)
    assert await store.queue("x").size() == added > 400
    assert max(len(each.success) for each in cluster.changes if type(each) is Transaction) == 128


@in_virtual_time
async def test_clear_of_a_full_store_continues_after_a_timeout(cluster, monkeypatch):
    monkeypatch.setattr(cancellation, "PAGES_PER_RUN", 1)
    queue = cluster.process().queue("x")
    for _ in range(300):
        await cluster.apply(Append(b"x", b"old"))
    await cluster.apply(SetQuota(1))
    with pytest.raises(QuotaExceededError):
        await queue.put("x")
    with pytest.raises(WaitTimeoutError, match="after removing 128 entries of queue 'x'"):
        await queue.clear(timeout=0)
    assert await queue.clear() == 172


def test_registered_job_cancels_and_clears_through_its_blocking_queue():
    with BlockingTemporaryStore() as store:
        done = []
        job = Jobs(store).queue("x", int)(lambda value: done.append(value))
        ids = [job.put(value, delay=60) for value in range(3)]
        assert job.queue.cancel(ids[1])
        store.run_until_empty(job)
        job.put(3)
        assert (done, job.queue.clear(), store.range("queue/").count) == ([0, 2], 1, 0)


@in_virtual_time
async def test_cancelling_one_backoff_leaves_the_timer_of_another(cluster):
    queue = cluster.process().queue("x", backoff=10)
    ids = [await queue.put(value) for value in "ab"]
    for _ in ids:
        with pytest.raises(KeyError):
            async with queue.take(timeout=0):
                raise KeyError
    store = cluster.process()
    first, last = [kv.key.decode() for kv in (await store.range("queue/x/tries/due/")).kvs]
    assert await queue.cancel(next(id for id in ids if last.endswith(id)))
    assert [kv.key.decode() for kv in (await store.range("queue/x/tries/due/")).kvs] == [first]


@in_virtual_time
@pytest.mark.parametrize("delay", [0, 100])
async def test_clear_removes_adjacent_entries_with_few_operations(cluster, delay):
    store = cluster.process()
    await store.queue("x").put_many(["x"] * 1100, delay=delay)
    cluster.reset_counts()
    assert (await store.queue("x").clear(), await keys(store)) == (1100, [])
    assert sum(1 for change in cluster.changes for _ in walk(change)) < 25


@in_virtual_time
async def test_clear_spares_a_dead_letter_between_waiting_entries(cluster):
    queue = cluster.process().queue("x", max_tries=1)
    first, *_ = await queue.put_many(["a", "b", "c"])
    await fail(queue)
    await fail(queue)
    await queue.revive(first)
    assert await queue.clear() == 2
    assert [(each.value, each.error) for each in await queue.dead_letters()] == [
        (b"b", "ValueError")
    ]


@in_virtual_time
async def test_clear_leaves_no_timer_if_runs_of_delayed_entries_overlap(cluster, monkeypatch):
    monkeypatch.setattr(cancellation, "MAX_OPERATIONS", 1)
    monkeypatch.setattr(cancellation, "PAGES_PER_RUN", 2)
    store = cluster.process()
    for priority, delay in ((1, 100), (3, 200), (2, 300)):
        await store.queue("x").put("x", priority=priority, delay=delay)
    assert (await store.queue("x").clear(), await keys(store)) == (3, [])


def before_first_transaction(store, action):
    """Run an action between the reads of a ``clear`` and its first removal."""
    transaction = store.transaction

    async def delayed(*arguments, **options):
        store.transaction = transaction
        await action()
        return await transaction(*arguments, **options)

    store.transaction = delayed


@in_virtual_time
@pytest.mark.parametrize("delay", [0, 100])
@pytest.mark.parametrize("new_delay", [0, 150, 300])
async def test_clear_spares_an_entry_that_is_put_within_a_run(cluster, delay, new_delay):
    store, queue = cluster.process(), cluster.process().queue("x")
    await queue.put("old", priority=1, delay=delay)
    await queue.put("old", priority=3, delay=delay * 2)
    before_first_transaction(store, lambda: queue.put("new", priority=2, delay=new_delay))
    assert await store.queue("x").clear() == 2
    async with queue.take(timeout=400) as entry:
        assert entry.value == b"new"


@in_virtual_time
async def test_clear_spares_a_timer_that_is_put_within_a_run(cluster):
    store, queue = cluster.process(), cluster.process().queue("x")
    await queue.put("old", delay=100)
    await queue.put("old", delay=200)
    before_first_transaction(store, lambda: queue.put("new", delay=150))
    assert await store.queue("x").clear() == 2
    async with queue.take(timeout=400) as entry:
        assert entry.value == b"new"


@in_virtual_time
@pytest.mark.parametrize("delay", [0, 1])
async def test_clear_spares_an_entry_of_a_run_that_a_consumer_takes(cluster, delay):
    store, queue = cluster.process(), cluster.process().queue("x")
    await queue.put_many(["taken", "waiting"], delay=delay)
    async with contextlib.AsyncExitStack() as stack:
        before_first_transaction(store, lambda: stack.enter_async_context(queue.take()))
        assert (await store.queue("x").clear(), await queue.size()) == (1, 1)


@in_virtual_time
async def test_clear_leaves_no_timer_of_an_entry_that_is_delayed_again(cluster):
    store, queue = cluster.process(), cluster.process().queue("x", backoff=500)
    await queue.put("x", delay=1)
    before_first_transaction(store, lambda: fail(queue))
    await store.queue("x").clear()
    assert len((await store.range("queue/x/tries/due/")).kvs) == await queue.size()


@in_virtual_time
async def test_clear_removes_entries_singly_if_their_range_is_too_large_to_compare(cluster):
    async def refuse():  # as a member does if a million dead letters lie within the run
        raise CostLimitError("the request would examine too many keys")

    store = cluster.process()
    await store.queue("x").put_many(["a", "b"])
    before_first_transaction(store, refuse)
    assert (await store.queue("x").clear(), await keys(store)) == (2, [])


@pytest.mark.essential
@in_virtual_time
async def test_missing_id_selects_no_dead_letter(cluster):
    queue = cluster.process().queue("x", max_tries=1)
    await queue.put("dead")
    await fail(queue)
    for remove in (queue.discard, queue.revive):
        with pytest.raises(TypeError, match="must be a str, got None"):
            await remove(None)
    assert await queue.discard() == 1
