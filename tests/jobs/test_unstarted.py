"""A try is taken back only if its worker knows that the function was never entered."""

import asyncio

import msgspec
import pytest

from clusterconsensus import NoMasterError, OutcomeUnknownError
from clusterconsensus.store import QuotaExceededError, WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Take
from clusterconsensus.store.model.layout import CONSUMER_LOST, Failure, QueueKeys
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes.unstarted import repeat_take_back
from tests.jobs.virtual_tasks import app, work
from tests.store.virtual import hold, in_virtual_time, started, stop


def stall_after(store, is_trigger, seconds, *, loses_response=False):
    """Cut a store off for a time, from the moment at which one of its changes is applied."""
    send = store.change
    stalled = asyncio.Event()

    async def change(change, *, timeout=None):
        result = await send(change, timeout=timeout)
        if not stalled.is_set() and is_trigger(change, result):
            stalled.set()
            store.is_partitioned = True
            asyncio.get_running_loop().call_later(seconds, setattr, store, "is_partitioned", False)
            await asyncio.sleep(seconds + 0.001)
            if loses_response:
                store.retry = lambda error, timeout: asyncio.sleep(0, result)
                raise OutcomeUnknownError("timed out")
        return result

    store.change = change
    return stalled


def is_claim(change, result):
    return isinstance(change, Take) and result.name


def is_start(change, result):
    return "RUNNING" in repr(change)


def payments(store):
    return store.queue("x", ttl=5, max_tries=1)


async def bury(queue):
    await asyncio.sleep(10)
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=0), 0)
    assert await queue.dead() == [b"pay"]


@pytest.mark.parametrize("loses_response", [False, True], ids=["late", "timed out"])
@pytest.mark.parametrize("is_buried", [False, True], ids=["queued", "buried"])
@pytest.mark.parametrize("was_idle", [False, True], ids=["busy", "idle"])
@in_virtual_time
async def test_entry_whose_claim_expires_unseen_runs_once(
    cluster, was_idle, is_buried, loses_response
):
    runs = []
    queue = payments(cluster.process())
    worker = cluster.process()
    stalled = stall_after(worker, is_claim, 20, loses_response=loses_response)
    if not was_idle:
        await queue.put("pay")
    loop = await started(payments(worker).run(runs.append))
    if was_idle:
        await queue.put("pay")
    await stalled.wait()
    if is_buried:
        await bury(queue)
    await asyncio.sleep(60)
    assert ([each.tries for each in runs], await queue.dead(), await queue.size()) == ([1], [], 0)
    await stop(loop)


@pytest.mark.parametrize("other", ["after a requeue", "with more tries"])
@in_virtual_time
async def test_try_of_another_consumer_is_not_taken_back(cluster, other):
    runs = []
    queue = payments(cluster.process())
    worker = cluster.process()
    stall_after(worker, is_claim, 30)
    await queue.put("pay")
    loop = await started(payments(worker).run(runs.append))
    await asyncio.sleep(10)
    if other == "after a requeue":
        await bury(queue)
        await queue.revive()
    assert (await cluster.apply(Take(b"x", 1 if other == "after a requeue" else 2, 7, 5))).name
    await cluster.apply(RevokeLease(7))
    await asyncio.sleep(60)
    assert (runs, await queue.dead()) == ([], [b"pay"])
    await stop(loop)


@in_virtual_time
async def test_entry_that_is_lost_after_its_start_does_not_run_again(cluster):
    async def pay(entry):
        runs.append(entry)
        worker.is_partitioned = True
        await asyncio.sleep(100)

    runs = []
    worker = cluster.process()
    await payments(worker).put("pay")
    loop = await started(payments(worker).run(pay))
    await asyncio.sleep(20)
    worker.is_partitioned = False
    await asyncio.sleep(60)
    assert (len(runs), await payments(worker).dead()) == (1, [b"pay"])
    await stop(loop)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("meanwhile", "count", "status"),
    [
        ("nothing", 1, "succeeded"),
        ("abandoned", 1, "succeeded"),
        ("discarded", 0, "failed"),
        ("requeued and failed", 1, "failed"),
        ("cancelled", 0, "cancelled"),
    ],
)
@in_virtual_time
async def test_task_that_is_lost_while_its_start_is_saved_keeps_its_try(
    cluster, meanwhile, count, status
):
    async def pay():
        runs.append(None)
        assert meanwhile != "requeued and failed"

    runs = []
    worker, _ = app(cluster, pay, max_tries=1)
    other, task = app(cluster, pay, max_tries=1)
    queue = other.store.queue("jobs-tasks:default")
    stalled = stall_after(worker.store, is_start, 100)
    result = await task.enqueue()
    async with worker:
        await stalled.wait()
        if meanwhile == "cancelled":
            await result.cancel()
        elif meanwhile != "nothing":
            await work(other, 60)
            [letter] = await queue.dead_letters()
            assert letter.error.endswith("the job may not have started")
        if meanwhile == "discarded":
            await queue.discard()
        elif meanwhile == "requeued and failed":
            await queue.revive()
            await work(other)
        await asyncio.sleep(200)
    await result.refresh()
    assert (len(runs), result.status) == (count, status)


@in_virtual_time
async def test_start_that_arrives_after_its_try_was_taken_back_is_refused(cluster):
    async def change(change, *, timeout=None):
        if is_start(change, None) and not delayed:
            delayed.append(change)
            await cluster.apply(RevokeLease(max(cluster.state.leases, key=holds_claim)))
            await asyncio.sleep(100)
        if isinstance(change, Take) and delayed:
            raise NoMasterError("no further delivery")
        return await send(change, timeout=timeout)

    def holds_claim(lease):
        return any(b"/claims/" in key for key in cluster.state.leases[lease].keys)

    delayed = []
    worker, task = app(cluster, max_tries=1)
    await task.enqueue()
    send = worker.store.change
    worker.store.change = change
    await work(worker, 60)
    assert not (await cluster.apply(delayed[0])).succeeded


@pytest.mark.parametrize(
    ("error", "is_closing", "attempts"),
    [(NoMasterError, False, 2), (NoMasterError, True, 1), (QuotaExceededError, False, 1)],
)
@in_virtual_time
async def test_take_back_outlasts_only_an_outage_of_an_open_store(
    cluster, caplog, error, is_closing, attempts
):
    async def attempt():
        calls.append(None)
        if len(calls) == 1:
            raise error("refused")
        return True

    calls = []
    store = cluster.process()
    store.internals.keeper.is_closing = is_closing
    await repeat_take_back(store, "the entry", attempt)
    assert (len(calls), "its try counts" in caplog.text) == (attempts, attempts == 1)


@pytest.mark.slow
@in_virtual_time
async def test_tick_that_is_lost_during_its_claim_runs_once(cluster):
    ticks = []
    worker = cluster.process()
    stalled = stall_after(worker, lambda change, _: has_claimed(change), 60)
    loop = await started(worker.schedule("s", every=600).run(ticks.append))
    await stalled.wait()
    other = await started(cluster.process().schedule("s", every=600).run(ticks.append))
    await asyncio.sleep(700)
    first, second = ticks
    assert (first.previous, second.previous) == (None, first.time)
    await stop(loop, other)


def has_claimed(change):
    return '"token":' in repr(change) and '"token":0' not in repr(change)


@in_virtual_time
async def test_death_keeps_its_documented_error_and_logs_the_doubt(cluster, caplog):
    queue = payments(cluster.process())
    await queue.put("pay")
    await cluster.apply(Take(b"x", 1, 7, 5))
    await bury(queue)
    [letter] = await queue.dead_letters()
    assert letter.error == "the consumer died or lost its lease"
    assert f"{letter.error}; the job may not have started" in caplog.text


@pytest.mark.slow
@in_virtual_time
async def test_only_try_of_a_task_counts_even_if_another_task_explains_the_death(cluster):
    async def pay():
        runs.append(None)
        worker.store.is_partitioned = True
        await asyncio.sleep(100)

    runs = []
    queue = b"jobs-tasks:default"
    worker, _ = app(cluster, pay, max_tries=1)
    other, task = app(cluster, pay, max_tries=1)
    result = await task.enqueue()
    for lease in 7, 8, 9:  # three workers die before they start the task
        assert (await cluster.apply(Take(queue, 5, lease, 5, isolates=True))).name
        await cluster.apply(RevokeLease(lease))
    culprit = msgspec.json.encode(Failure(5, CONSUMER_LOST))
    await other.store.put(QueueKeys(queue).tries + b"100/culprit", culprit)
    async with worker:
        await asyncio.sleep(60)
        await work(other, 200)
        worker.store.is_partitioned = False
    await result.refresh()
    assert (len(runs), result.status) == (1, "failed")


@pytest.mark.essential
@in_virtual_time
async def test_cancelled_task_is_not_requeued_by_a_take_back(cluster):
    async def pay():
        runs.append(None)

    runs = []
    worker, _ = app(cluster, pay, max_tries=1)
    other, task = app(cluster, pay, max_tries=1)
    stalled = stall_after(worker.store, is_start, 100)
    result = await task.enqueue()
    async with worker:
        await stalled.wait()
        await result.cancel()
        await asyncio.sleep(60)
        with pytest.raises(WaitTimeoutError):  # as after the fifth loss, the queue buries the entry
            await hold(other.store.queue("jobs-tasks:default", max_tries=1).take(timeout=0), 0)
        await result.refresh()
        await asyncio.sleep(100)
    await work(other, 10)
    assert not runs
