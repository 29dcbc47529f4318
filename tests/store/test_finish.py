"""``Queue.finish``, which acknowledges an entry in one change with other writes."""

import asyncio
import logging

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.store import (
    InvalidOperationError,
    LeaseLostError,
    QuotaExceededError,
)
from clusterconsensus.store.model.atomic_operations import Finish
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import RevokeLease, SetQuota
from clusterconsensus.store.running.isolation import Isolation
from tests.store.virtual import in_virtual_time, started, stop


async def contents(store, prefix=""):
    return {kv.key.decode(): kv.value for kv in (await store.range(prefix)).kvs}


async def filled(store, count, **options):
    queue = store.queue("q", **options)
    for number in range(count):
        await queue.put(str(number))
    return queue


def saving(queue, seconds=0.0):
    """Return a job that saves each entry's token under its value, and then goes on for a while."""

    async def job(entry):
        assert await queue.finish(entry, b"done/" + entry.value, str(entry.token), revision=0)
        await asyncio.sleep(seconds)

    return job


@pytest.fixture
def warnings(caplog):
    caplog.set_level(logging.WARNING)
    return caplog


@pytest.mark.parametrize("ttl", [None, 60])
@in_virtual_time
async def test_entry_and_keys_change_in_one_revision(cluster, ttl):
    store = cluster.process()
    revision, queue = await store.put("key", "old", ttl=5), store.queue("q")
    await queue.put("v", id_key="pointer")
    async with queue.take() as entry:
        cluster.reset_counts()
        assert await queue.finish(
            entry, "key", "new", revision=revision, ttl=ttl, delete=["pointer", "missing"]
        )
        assert await contents(store) == {"key": b"new"}
    assert [type(change) for change in cluster.changes] == [Finish]
    await asyncio.sleep(55)
    assert await store.get("key") == b"new"
    await asyncio.sleep(10)
    assert await store.get("key") == (None if ttl else b"new")
    assert not cluster.state.leases


@in_virtual_time
async def test_backlog_costs_one_change_for_each_entry(cluster):
    store = cluster.process()
    queue = await filled(store, 20)
    cluster.reset_counts()
    loop = await started(queue.run(saving(queue)))
    await asyncio.sleep(1)
    assert (len(cluster.changes), len(await contents(store, "done/"))) == (1 + 20, 20)
    await queue.stop()
    await loop
    assert not await contents(store, "queue/")


@pytest.mark.slow
@in_virtual_time
async def test_many_consumers_finish_each_entry_once(cluster, warnings):
    stores = [cluster.process() for _ in range(2)]
    await filled(stores[0], 1000)
    queues = [store.queue("q") for store in stores]
    loops = [asyncio.create_task(queue.run(saving(queue))) for queue in queues * 50]
    await asyncio.sleep(5)
    await asyncio.gather(*(queue.stop() for queue in queues), *loops)
    await asyncio.sleep(1)
    assert len(await contents(stores[0])) == len(await contents(stores[0], "done/")) == 1000
    assert not cluster.state.leases
    assert not warnings.text


@in_virtual_time
async def test_changed_key_leaves_the_entry_to_its_block(cluster):
    store = cluster.process()
    queue = await filled(store, 1)
    await store.put("key", "other")
    async with queue.take() as entry:
        before = await contents(store)
        assert not await queue.finish(entry, "key", "new", revision=0, delete=["x"])
        assert await contents(store) == before
    assert await contents(store) == {"key": b"other"}


@in_virtual_time
async def test_lost_claim_writes_nothing_and_the_loss_is_still_reported(cluster):
    store = cluster.process()
    queue = await filled(store, 1)

    async def overtaken():
        async with queue.take() as entry:
            await store.change(RevokeLease((await store.entry(queue.claims + entry.name)).lease))
            assert entry.held
            assert not await queue.finish(entry, "key", "new", revision=0)
            await asyncio.sleep(15)
            raise AssertionError("the block was not cancelled")

    with pytest.raises(LeaseLostError):
        await overtaken()
    assert (await store.get("key"), await queue.size()) == (None, 1)


@in_virtual_time
async def test_entry_is_finished_once_and_only_within_its_block(cluster):
    store = cluster.process()
    queue = await filled(store, 2)
    async with queue.take() as entry:
        calls = [queue.finish(entry, f"key/{number}", "", revision=0) for number in range(5)]
        assert sum(await asyncio.gather(*calls)) == 1
        await asyncio.sleep(100)
    async with queue.take() as entry:
        pass
    assert not await queue.finish(entry, "key/late", "", revision=0)
    assert len(await contents(store)) == 1


@in_virtual_time
async def test_entry_stays_done_if_its_block_then_raises(cluster):
    store = cluster.process()
    queue = await filled(store, 1, max_tries=1)

    async def fail():
        async with queue.take() as entry:
            await queue.finish(entry, "key", "new", revision=0)
            raise OSError("too late")

    with pytest.raises(OSError, match="too late"):
        await fail()
    assert await contents(store) == {"key": b"new"}


@in_virtual_time
async def test_rest_of_a_job_counts_as_running_and_delays_no_other_entry(cluster, warnings):
    store, other, ended = cluster.process(), cluster.process(), []
    queue = await filled(store, 2, ttl=3)

    async def job(entry):
        await saving(queue, 100)(entry)
        ended.append(entry.held)

    loop = await started(queue.run(job, grace=200))
    async with other.queue("q").take(timeout=0) as entry:
        assert (entry.value, entry.tries) == (b"1", 1)
    async with store.lock("renewed together with the entry's lease", ttl=3):
        await asyncio.sleep(50)
    assert store.internals.singleton(Isolation)._running
    await store.aclose()
    await loop
    assert (ended, warnings.text) == ([True], "")
    assert not store.internals.singleton(Isolation)._running


@in_virtual_time
async def test_own_revocation_is_no_loss_while_the_response_is_late(cluster, warnings):
    store = cluster.process()
    queue = await filled(store, 1)
    async with queue.take() as entry:
        await asyncio.sleep(5)  # the claim is watched by now
        store.response_seconds = 5
        assert await queue.finish(entry, "key", "new", revision=0)
    assert not warnings.text


@in_virtual_time
async def test_only_try_of_the_next_entry_is_not_claimed_ahead(cluster):
    store, sizes = cluster.process(), []
    queue = await filled(store, 2, max_tries=1)

    async def job(entry):
        await saving(queue)(entry)
        sizes.append(len(await contents(store, queue.claims)))

    await stop(await started(queue.run(job)))
    assert sizes == [0, 0]


@pytest.mark.parametrize("is_applied", [True, False])
@in_virtual_time
async def test_unknown_outcome_keeps_the_block_running_and_leaks_no_claim(cluster, is_applied):
    store, results = cluster.process(), []
    queue, change = await filled(store, 2), store.change

    async def time_out(request, *, timeout=None):
        store.change = change
        if is_applied:
            await change(request)
        raise OutcomeUnknownError("timed out")

    async def job(entry):
        if entry.value == b"0":
            store.change = time_out
            with pytest.raises(OutcomeUnknownError):
                await queue.finish(entry, "key", "new", revision=0)
            await asyncio.sleep(10)
            results.append(await queue.finish(entry, "key", "new", revision=0))
        else:
            results.append(entry.tries)

    loop = await started(queue.run(job))
    await asyncio.sleep(20)
    await queue.stop()
    await loop
    await asyncio.sleep(1)
    assert (results, await contents(store)) == ([not is_applied, 1], {"key": b"new"})


@pytest.mark.parametrize("seconds", [0, 0.0005, 0.001, 0.002, 0.003])
@in_virtual_time
async def test_cancelled_job_is_finished_entirely_or_runs_again(cluster, seconds):
    store = cluster.process()
    queue = await filled(store, 2)

    async def job(entry):
        asyncio.get_running_loop().call_later(seconds, loop.cancel)
        await saving(queue, 1)(entry)

    loop = asyncio.create_task(queue.run(job))
    await asyncio.wait([loop])
    await asyncio.sleep(1)
    assert len(await contents(store, "done/")) + await queue.size() == 2
    assert not cluster.state.leases


@in_virtual_time
async def test_full_store_accepts_only_a_change_that_frees_room(cluster):
    store, results = cluster.process(), []
    queue = await filled(store, 3, ttl=3)
    await store.change(SetQuota(100))

    async def job(entry):
        key = b"done/" + entry.value
        with pytest.raises(QuotaExceededError):
            await queue.finish(entry, key, bytes(5000), revision=0, ttl=600)
        await asyncio.sleep(10)  # the claim is still renewed
        results.append(await queue.finish(entry, key, "small", revision=0, ttl=600))

    loop = await started(queue.run(job))
    await asyncio.sleep(40)
    await stop(loop)
    assert (results, await queue.size()) == ([True] * 3, 0)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"entry": "id"}, "must be an Entry"),
        ({"key": ""}, "length of a key"),
        ({"key": "queue/q/claims/x"}, "belongs to the queue"),
        ({"value": bytes(MAX_VALUE_BYTES + 1)}, "exceeds the limit of 1572864"),
        ({"revision": -1}, "at least 0"),
        ({"ttl": 0}, "must be positive"),
        ({"delete": "pointer"}, "list of keys"),
        ({"delete": ["key"]}, "must all differ"),
        ({"delete": ["queue/q/entries/x"]}, "belongs to the queue"),
        ({"delete": [str(number) for number in range(100)]}, "0 to 100, got 101"),
    ],
)
@in_virtual_time
async def test_invalid_arguments_are_refused(cluster, arguments, message):
    store = cluster.process()
    queue = await filled(store, 1)
    async with queue.take() as entry:
        valid = {"entry": entry, "key": "key", "value": bytes(MAX_VALUE_BYTES), "revision": 0}
        with pytest.raises((InvalidOperationError, TypeError, ValueError), match=message):
            await queue.finish(**valid | arguments)
        with pytest.raises(ValueError, match="belongs to queue 'q'"):
            await store.queue("other").finish(**valid)
        assert await queue.finish(**valid)
