"""Stopping, time limits and failures of the async loops, in virtual time."""

import asyncio
import contextlib
import functools
import logging
import sys

import pytest

from clusterconsensus import ParticipantClosedError
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import LeaseLostError, StoreError
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from clusterconsensus.store.running.loops import JobLoop
from tests.store.virtual import hold, in_virtual_time, started


def now():
    return asyncio.get_running_loop().time()


async def hang(_):
    await asyncio.sleep(1000)


async def filled(store, count=1, **options):
    queue = store.queue("x", **options)
    for number in range(count):
        await queue.put(str(number))
    return queue


async def next_try(cluster):
    async with cluster.process().queue("x").take(timeout=0) as entry:
        return entry.value, entry.tries


@pytest.mark.parametrize("how", ["close", "stop"])
@in_virtual_time
async def test_running_job_uses_the_store_and_is_acknowledged_during_a_stop(cluster, how):
    async def job(entry):
        await asyncio.sleep(5)
        async with store.lock("still usable"):
            await store.put("done", entry.value)

    store = cluster.process()
    queue = await filled(store, 2, max_tries=1)
    loop = await started(queue.run(job))
    await (store.aclose() if how == "close" else queue.stop())
    assert loop.result() is None
    assert await cluster.process().get("done") == b"0"
    assert await next_try(cluster) == (b"1", 1)


@pytest.mark.slow
@in_virtual_time
async def test_stop_at_any_moment_runs_each_entry_once_with_its_first_try(cluster):
    async def job(entry):
        await asyncio.sleep(0.002)
        seen.append((int(entry.value), entry.tries))

    seen, queue = [], await filled(cluster.process(), 100)
    for step in range(1000):
        store = cluster.process()
        own = store.queue("x")
        loops = [asyncio.create_task(own.run(job)) for _ in range(2)]
        await asyncio.sleep(step % 40 * 0.0005)
        await (own.stop() if step % 3 else store.aclose())
        await asyncio.gather(*loops)
        await asyncio.sleep(0.1)
        if not await queue.size():
            break
    assert sorted(seen) == [(number, 1) for number in range(100)]


@pytest.mark.slow
@in_virtual_time
async def test_stop_at_any_moment_runs_a_claimed_tick(cluster):
    async def job(tick):
        ticks.append(tick)

    ticks, store = [], cluster.process()
    for step in range(60):
        schedule = store.schedule("x", every=0.05)
        loop = asyncio.create_task(schedule.run(job))
        await asyncio.sleep(step * 0.0005)
        await schedule.stop()
        await loop
        await asyncio.sleep(0.1)
    assert len(ticks) > 10
    assert [each.previous for each in ticks[1:]] == [each.time for each in ticks[:-1]]


@in_virtual_time
async def test_job_beyond_its_grace_is_requeued_without_using_a_try(cluster, caplog):
    store = cluster.process()
    loop = await started((await filled(store, max_tries=1)).run(hang, grace=7))
    began = now()
    await store.aclose()
    assert 7 <= now() - began < 7.5
    assert loop.result() is None
    assert await next_try(cluster) == (b"0", 1)
    assert "a stop interrupted entry" in caplog.text


@in_virtual_time
async def test_close_lets_the_job_of_a_tick_record_its_success(cluster):
    async def job(tick):
        began.set()
        await asyncio.sleep(15)

    store, began = cluster.process(), asyncio.Event()
    loop = asyncio.create_task(store.schedule("x", every=1).run(job))
    await began.wait()
    await store.aclose()
    assert loop.result() is None
    assert b'"done"' in await cluster.process().get(".schedules/x")


@pytest.mark.slow
@in_virtual_time
async def test_many_idle_loops_stop_at_once_even_in_an_outage(cluster):
    store = cluster.process()
    queue, schedule = store.queue("x"), store.schedule("x", every=3600)
    loops = [asyncio.create_task(each.run(hang)) for each in [queue] * 1000 + [schedule]]
    await asyncio.sleep(1)
    store.is_partitioned, began = True, now()
    await asyncio.gather(queue.stop(), schedule.stop(), *loops)
    assert now() - began < 0.1


@in_virtual_time
async def test_stop_affects_one_object_including_its_later_loops(cluster):
    store, seen = cluster.process(), asyncio.Queue()
    queue = await filled(store)
    await queue.stop()
    await queue.run(seen.put)
    assert seen.empty()
    loop = await started(store.queue("x").run(seen.put))
    assert seen.qsize() == 1
    assert not loop.done()


@in_virtual_time
async def test_job_that_stops_its_loop_is_acknowledged(cluster):
    queue = await filled(cluster.process(), 2)
    await asyncio.wait_for(queue.run(lambda _: queue.stop()), 1)
    assert await next_try(cluster) == (b"1", 1)


@in_virtual_time
async def test_jobs_that_close_the_store_do_not_wait_for_each_other(cluster):
    async def job(_):
        await asyncio.sleep(0.5)
        await store.aclose()

    store = cluster.process()
    queue = await filled(store, 2)
    await asyncio.wait_for(asyncio.gather(queue.run(job), queue.run(job)), 6)
    assert await cluster.process().queue("x").size() == 2


@in_virtual_time
async def test_cancelled_close_interrupts_the_job(cluster):
    store = cluster.process()
    loop = await started((await filled(store)).run(hang))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(store.aclose(), 1)
    assert await asyncio.wait_for(loop, 1) is None


@in_virtual_time
async def test_close_lets_a_take_block_finish_and_refuses_the_next(cluster):
    async def consume(seconds):
        while True:
            async with queue.take():
                await asyncio.sleep(seconds)

    store = cluster.process()
    queue = await filled(store, 3)
    consumers = [await started(consume(seconds)) for seconds in (0.5, 1.5)]
    await store.aclose()
    store.internals.keeper.is_closing = True  # as in a real store
    for each in await asyncio.gather(*consumers, return_exceptions=True):
        assert isinstance(each, ParticipantClosedError)
    assert await next_try(cluster) == (b"2", 1)


@in_virtual_time
async def test_time_limit_fails_each_try_and_each_tick(cluster, caplog):
    store = cluster.process()
    queue = await filled(store, max_tries=2)
    for each in (queue, store.schedule("x", every=5)):
        await started(each.run(hang, time_limit=3, grace=0))
    await asyncio.sleep(16)
    assert await queue.dead() == [b"0"]
    assert caplog.text.count("TimeoutError: the job exceeded its time limit of 3 s") >= 4
    assert "in hang" in caplog.text


@in_virtual_time
async def test_job_that_ignores_cancellation_holds_neither_its_entry_nor_the_close(cluster):
    async def stubborn(_):
        while not may_end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await may_end.wait()

    store, may_end = cluster.process(), asyncio.Event()
    loop = await started((await filled(store, ttl=5)).run(stubborn, time_limit=1, grace=3))
    await asyncio.sleep(40)
    assert await next_try(cluster) == (b"0", 2)
    await asyncio.wait_for(store.aclose(), 8)
    may_end.set()
    await loop


@in_virtual_time
async def test_exit_of_a_job_is_a_failure_that_backs_off(cluster):
    async def job(entry):
        times.append(now())
        sys.exit(3)

    times, queue = [], await filled(cluster.process())
    loop = await started(queue.run(job))
    await asyncio.sleep(40)
    assert [round(each - times[0]) for each in times] == [0, 2, 6, 14, 30]
    assert await queue.dead() == [b"0"]
    assert not loop.done()


@pytest.mark.parametrize("option", [{"time_limit": 0}, {"time_limit": -1}, {"grace": -1}])
@in_virtual_time
async def test_invalid_durations_are_rejected(cluster, option):
    with pytest.raises(ValueError, match=next(iter(option))):
        await cluster.process().queue("x").run(hang, **option)


@in_virtual_time
async def test_registered_jobs_run_concurrently_per_queue_and_only_inside_the_block(cluster):
    jobs, running = Jobs(cluster.process(), concurrency=3), []

    @jobs.queue("wide")
    async def wide(number: int):
        running.append("wide")
        await asyncio.sleep(5)

    @jobs.queue("narrow", concurrency=1)
    async def narrow(number: int):
        running.append("narrow")
        await asyncio.sleep(5)

    for number in range(5):
        await asyncio.gather(wide.put(number), narrow.put(number))
    await asyncio.sleep(1)
    assert not running
    for left in ([2, 4], [0, 3]):
        async with jobs:
            await asyncio.sleep(1)
        assert [await wide.queue.size(), await narrow.queue.size()] == left
    assert (running.count("wide"), running.count("narrow")) == (5, 2)


@in_virtual_time
async def test_decorated_async_function_is_awaited(cluster):
    jobs, seen = Jobs(cluster.process()), asyncio.Queue()
    job = jobs.queue("x", int)(functools.wraps(seen.put)(lambda value: seen.put(value)))
    async with jobs:
        await job.put(7)
        assert await seen.get() == 7


@in_virtual_time
async def test_registered_loop_restarts_after_a_lasting_error(cluster, monkeypatch, caplog):
    async def refuse(*arguments, **options):
        raise StoreError("refused")

    jobs, seen = Jobs(cluster.process()), []

    @jobs.queue("x")
    async def job(value):
        seen.append(value)

    await job.put("raw")
    async with jobs:
        with monkeypatch.context() as patch:
            patch.setattr(jobs.store, "change", refuse)
            await asyncio.sleep(15)
        await asyncio.sleep(10)
    assert seen == [b"raw"]
    assert caplog.text.count("the loop of queue 'x' failed") == 2


async def by_hand(schedule, form, job):
    if form == "for":
        async for tick in schedule:
            await job(tick)
    else:
        with contextlib.suppress(ParticipantClosedError):
            while True:
                async with schedule.claim() as tick:
                    await job(tick)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["for", "claim"])
@in_virtual_time
async def test_close_at_any_moment_records_the_success_of_a_short_tick_block(cluster, form):
    async def job(tick):
        await asyncio.sleep(0.01)
        done.append(tick.token)

    done, records = [], set()
    for step in range(25):
        store, name = cluster.process(), f"s{step}"
        loop = asyncio.create_task(by_hand(store.schedule(name, every=0.1), form, job))
        await asyncio.sleep(0.1 - now() % 0.1 + 0.1 + step * 0.002)
        await store.aclose()
        await loop
        record = parse_record(await cluster.process().entry(SCHEDULES + name.encode()))
        records.add((record.token in done, record.outcome) if record.token else None)
    assert records - {None} == {(True, "done")}


@pytest.mark.parametrize("form", ["for", "claim"])
@in_virtual_time
async def test_store_that_waits_for_a_job_claims_no_tick(cluster, form):
    store = cluster.process()
    await started((await filled(store)).run(hang))
    loop = await started(by_hand(store.schedule("s", every=10), form, hang))
    await store.aclose()
    assert loop.result() is None
    assert not parse_record(await cluster.process().entry(SCHEDULES + b"s")).token


@in_virtual_time
async def test_store_that_waits_for_a_job_refuses_take_without_a_request(cluster):
    store = cluster.process()
    queue = await filled(store, 2)
    await started(queue.run(hang))
    closing = await started(store.aclose())
    cluster.reset_counts()
    with pytest.raises(ParticipantClosedError):
        await hold(queue.take())
    assert not cluster.changes
    await closing


@in_virtual_time
async def test_take_block_that_a_close_interrupts_keeps_its_try(cluster):
    store = cluster.process()
    block = await started(hold((await filled(store, max_tries=1)).take()))
    await store.aclose()
    assert isinstance(block.exception(), LeaseLostError)
    assert await next_try(cluster) == (b"0", 1)


@in_virtual_time
async def test_job_that_returns_when_its_time_limit_cancels_it_has_failed(cluster):
    async def job(entry):
        with contextlib.suppress(asyncio.CancelledError):
            await hang(entry)

    queue = await filled(cluster.process(), max_tries=1)
    await started(queue.run(job, time_limit=0.01))
    [letter] = await queue.dead_letters()
    assert letter.error == "TimeoutError: the job exceeded its time limit of 0.01 s"


@pytest.mark.parametrize("grace", [2, 600], ids=["grace ends", "acknowledgement fails"])
@pytest.mark.parametrize("kind", ["queue", "schedule"])
@in_virtual_time
async def test_job_that_finishes_in_an_outage_is_logged_as_unacknowledged(
    cluster, caplog, monkeypatch, kind, grace
):
    async def job(_):
        began.set()
        await asyncio.sleep(1)
        store.is_partitioned = True
        # As an import does that configures logging.
        monkeypatch.setattr(logging.getLogger("clusterconsensus.store"), "disabled", True)

    store, began = cluster.process(), asyncio.Event()
    source = await filled(store) if kind == "queue" else store.schedule("x", every=1)
    loop = asyncio.create_task(source.run(job, grace=grace))
    await began.wait()
    await asyncio.gather(source.stop(), loop)
    (line,) = [each for each in caplog.messages if "finished, but was not acknowledged" in each]
    assert ("may run again" in line) == (kind == "queue")
    assert not any(each.exc_info for each in caplog.records)  # the job has not failed


@in_virtual_time
async def test_tick_whose_job_fails_in_an_outage_is_not_logged_as_finished(cluster, caplog):
    async def job(_):
        began.set()
        store.is_partitioned = True
        raise ValueError

    store, began = cluster.process(), asyncio.Event()
    schedule = store.schedule("x", every=1)
    loop = asyncio.create_task(schedule.run(job, grace=600))
    await began.wait()
    await asyncio.gather(schedule.stop(), loop)
    assert any(each.exc_info and each.exc_info[0] is ValueError for each in caplog.records)
    assert "finished" not in caplog.text


def test_timeout_error_inside_a_loop_is_not_taken_for_its_stop():
    async def main():
        with pytest.raises(TimeoutError, match="not the alarm"):
            async with JobLoop(grace=1).running():
                raise TimeoutError("not the alarm")

    asyncio.run(main())
