"""Recipes continue after a timeout, a lost lease or an outage, and end with their store."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus import NoMasterError, ParticipantClosedError, ReadFailedError, WrongLoopError
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.lazy import LazyStore
from clusterconsensus.store.model.atomic_operations import Claim
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes import holders
from clusterconsensus.store.recipes.map_replica import Absent
from clusterconsensus.store.recipes.tick_claimer import UnfinishedTicks, unfinished
from clusterconsensus.testing import TemporaryStore
from tests.store.virtual import EPOCH, hold, in_virtual_time, lagging, started, stop


@in_virtual_time
async def test_block_can_be_entered_again_after_a_timeout(cluster):
    store = cluster.process()
    take, claim = store.queue("q").take(timeout=0), store.schedule("s", every=5).claim(timeout=0)
    holder = await started(hold(store.lock("l"), 2))
    blocks = take, claim, store.lock("l", timeout=0)
    for block in blocks:
        with pytest.raises(WaitTimeoutError):
            await hold(block, 0)
    await asyncio.gather(holder, store.queue("q").put(""), asyncio.sleep(5))
    for block in blocks:
        await hold(block, 0)


@in_virtual_time
async def test_party_that_rejoins_as_the_last_one_begins_the_round(cluster):
    first, second = cluster.process(), cluster.process()
    waiting = await started(hold(first.double_barrier("b", 2, "first", ttl=2), 0))
    change, first.change = first.change, Mock(side_effect=NoMasterError("only reads succeed"))
    await asyncio.sleep(4)
    other = await started(hold(second.double_barrier("b", 2, "second"), 0))
    assert not other.done()
    first.change = change
    await asyncio.wait_for(asyncio.gather(waiting, other), 0.5)


@in_virtual_time
async def test_member_rejoins_within_a_second_after_its_member_was_replaced(cluster):
    store = cluster.process()
    async with store.group("g", ttl=60).join("own"):
        change, store.change = store.change, Mock(side_effect=ParticipantClosedError("replaced"))
        [lease] = store.leases.values()
        await cluster.apply(RevokeLease(lease.id))
        await lease.wait_lost()
        await asyncio.sleep(0.1)
        store.change = change
        await asyncio.sleep(1)
        assert await store.group("g").members() == {"own": b""}


@in_virtual_time
async def test_release_is_repeated_only_until_its_lease_has_expired(cluster):
    store = cluster.process()
    async with store.lock("l", ttl=2):
        store.is_partitioned = True
    await asyncio.sleep(3)
    assert not store.internals.tasks


@in_virtual_time
async def test_mirror_logs_each_outage_once(cluster, caplog):
    store = cluster.process()
    async with store.map("m", int).mirror():
        for store.is_partitioned in (True, False, True):
            await asyncio.sleep(5)
    assert caplog.text.count("may be stale") == 2


@in_virtual_time
async def test_consumer_after_a_frozen_one_takes_an_entry_before_a_delayed_one(cluster):
    queue = cluster.process().queue("q")
    await cluster.apply(Claim(b"q", 5, 7, 600, wait=True))
    await queue.put("last", priority=999, delay=600)
    waiting = await started(hold(queue.take(timeout=3), 0))
    await queue.put("first")
    await waiting
    assert await queue.size() == 1


@in_virtual_time
async def test_delayed_entry_does_not_make_an_idle_consumer_claim(cluster):
    queue = cluster.process().queue("q")
    waiting = await started(hold(queue.take()))
    cluster.reset_counts()
    await queue.put("", delay=60)
    await asyncio.sleep(1)
    assert len(cluster.changes) == 1
    await stop(waiting)


@in_virtual_time
async def test_schedule_with_a_small_max_lateness_misses_no_tick(cluster):
    schedule, times = cluster.process().schedule("s", every=5, max_lateness=0.05), []
    for _ in range(5):
        async with schedule.claim(timeout=6) as tick:
            times.append(tick.time)
    assert (times[-1] - times[0]).total_seconds() == 20


@in_virtual_time
async def test_loop_that_left_a_tick_early_causes_no_warning(cluster, caplog):
    schedule = cluster.process().schedule("s", every=1)
    for _ in range(2):
        ticks = aiter(schedule)
        await anext(ticks)
        await ticks.aclose()
    assert not caplog.records


def test_lazy_store_refuses_a_closed_watch_and_a_close_from_another_loop():
    async def main():
        store = LazyStore(TemporaryStore)
        watch = store.watch("key")
        await watch.aclose()
        with pytest.raises(ParticipantClosedError, match="watch is closed"):
            await hold(watch, 0)
        assert "not started" in repr(store)
        async with store:
            with pytest.raises(WrongLoopError):
                await asyncio.to_thread(asyncio.run, store.aclose())
            await store.put("key", "")
            assert "not started" not in repr(store)

    asyncio.run(main())


@in_virtual_time
async def test_waiter_outlasts_failing_watches_and_reads_and_retries_with_pauses(cluster):
    async def failing_watch(question):
        raise ReadFailedError("no member responds")
        yield

    store = cluster.process()
    store.watch_range = failing_watch
    async with cluster.process().lock("l"):
        waiter = await started(hold(store.lock("l"), 0))
        for store.is_partitioned in (True, False):
            await asyncio.sleep(1)
        assert cluster.reads < 50  # without pauses, a thousand
    await asyncio.wait_for(waiter, 1)


@in_virtual_time
@pytest.mark.parametrize(("fraction", "renewals"), [(0.15, 10), (0.9, 20)])
async def test_earlier_renewals_keep_a_least_interval(cluster, fraction, renewals):
    async with cluster.process().lease(20) as lease:
        lease.internals.renew_earlier(fraction)
        await asyncio.sleep(20.5)
        assert len(cluster.changes) == 1 + renewals


@in_virtual_time
async def test_closing_store_gives_no_new_work_to_a_loop_of_takes(cluster):
    async def consume():
        while True:
            await hold(store.queue("q").take(), 0.5)

    store = cluster.process()
    await store.queue("q").put_many(["a", "b", "c"])
    consuming = await started(consume())
    await store.aclose()
    await stop(consuming)
    assert await cluster.process().queue("q").size() == 2


@in_virtual_time
async def test_first_claim_of_the_current_period_gets_its_tick(cluster):
    await asyncio.sleep(20)
    claimer = cluster.process().schedule("s", every=60).internals
    tick = await claimer.claim_current(Deadline(1))
    await claimer.finish(tick, "done")
    assert (tick.time.timestamp(), await claimer.claim_current(Deadline(1))) == (EPOCH, None)


@in_virtual_time
async def test_repeated_tick_is_marked_and_logged(cluster, caplog):
    first, second = cluster.process(), cluster.process()
    left = unfinished(await first.schedule("s", every=5).internals.claim_next(Deadline(None)))
    second.internals.singleton(UnfinishedTicks)[left.key] = left
    async with second.schedule("s", every=5).claim() as tick:
        assert (left.is_repeat, unfinished(tick).is_repeat) == (False, True)
    assert "repeating the job" in caplog.text


@in_virtual_time
async def test_second_start_of_a_lazy_store_does_not_forget_its_locks(cluster):
    async with LazyStore(cluster.process) as store:
        store.now = store.started.now
        async with store.lock("l"):
            await store.start()
            with pytest.raises(RuntimeError, match="not reentrant"):
                await store.lock("l").acquire(timeout=0)


@in_virtual_time
async def test_closed_mirror_and_cancelled_close_leave_nothing_running(cluster):
    store = cluster.process()
    await hold(store.map("m", int).mirror(), 1)
    assert len(cluster.state.watches) == 0
    background = store.spawn(asyncio.sleep(60))
    await stop(await started(store.aclose()))
    await asyncio.sleep(0.1)
    assert background.cancelled()


@in_virtual_time
async def test_child_task_sees_a_lock_after_many_others_were_released(cluster, monkeypatch):
    async def is_held():
        return lock.held

    monkeypatch.setattr(holders, "MAX_INHERITED", 2)
    store = cluster.process()
    async with (lock := store.lock("outer")):
        for _ in range(3):
            await hold(store.lock("inner"), 0)
        assert await asyncio.create_task(is_held())


@in_virtual_time
async def test_lease_can_be_started_again_after_a_failed_start(cluster):
    store = cluster.process()
    lease, store.is_partitioned = store.lease(60), True
    with pytest.raises(NoMasterError):
        await lease.start(timeout=1)
    store.is_partitioned = False
    assert (await lease.start()).alive


@in_virtual_time
async def test_claim_does_not_wait_beyond_its_timeout_for_an_imminent_tick(cluster):
    store = cluster.process()
    await asyncio.sleep(55)
    with pytest.raises(WaitTimeoutError):
        await hold(store.schedule("s", every=60).claim(timeout=0), 0)
    assert store.now() < 56


@in_virtual_time
async def test_finish_succeeds_although_the_lease_for_the_next_entry_fails(cluster, monkeypatch):
    async def job(entry):
        with monkeypatch.context() as patch:
            patch.setattr(
                Acquisition, "_start_renewing", Mock(side_effect=NoMasterError("no renewal"))
            )
            results.append(await queue.finish(entry, "key", "done", revision=0))

    queue, results = cluster.process().queue("q"), []
    await queue.put("")
    await stop(await started(queue.run(job)))
    assert results == [True]


@in_virtual_time
async def test_mirror_hides_a_key_whose_deletion_another_thread_is_applying(cluster):
    async with cluster.process().map("m", int).mirror() as mirror:
        mirror.internals.replica.values["key"] = Absent.ABSENT
        assert (mirror.get("key"), dict(mirror)) == (None, {})


@in_virtual_time
async def test_mirror_whose_watch_is_slightly_behind_does_not_reload(cluster):
    values = cluster.process().map("m", int)
    for key in range(40):
        await values.set(str(key), key)
    async with lagging(cluster, 0.09).map("m", int).mirror():
        for key in range(40):
            await values.delete(str(key))
            await asyncio.sleep(0.09)
    assert cluster.watches == 1
