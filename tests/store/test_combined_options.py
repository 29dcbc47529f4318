"""The options that take effect over time do so in every combination."""

import asyncio
import contextlib
from datetime import UTC, datetime

import pytest

from clusterconsensus import ConsensusError, OutcomeUnknownError
from clusterconsensus.store import StaleWatchError, WaitTimeoutError
from clusterconsensus.store.lazy import LazyStore
from tests.store.client.rig import simulate
from tests.store.virtual import EPOCH, hold, in_virtual_time, started, stop
from tests.support.options import subsets


def combinations(**options):
    return pytest.mark.parametrize("options", list(subsets(options)), ids="+".join)


@contextlib.contextmanager
def taking(seconds):
    clock = asyncio.get_running_loop().time
    began = clock()
    yield
    assert clock() - began == pytest.approx(seconds, abs=0.3)


@in_virtual_time
@combinations(max_tries=3, backoff=1, max_backoff=3)
@pytest.mark.parametrize("time_limit", [None, 1])
async def test_failing_job_is_retried_as_its_queue_specifies(cluster, options, time_limit):
    store, starts = cluster.process(), []
    queue, tries = store.queue("q", int, **options), options.get("max_tries", 5)

    async def job(entry):
        starts.append((round(store.now()), entry.value, entry.tries, entry.is_last_try))
        await asyncio.sleep(2)
        raise ZeroDivisionError

    id = await queue.put(7, priority=3, delay=4)
    running, expected, time = await started(queue.run(job, time_limit=time_limit)), [], 4
    for number in range(tries):
        expected.append((time, 7, number + 1, number + 1 == tries))
        time += time_limit or 2
        time += min(options.get("backoff", 2) * 2**number, options.get("max_backoff", 3600))
    await asyncio.sleep(time)
    await stop(running)
    assert starts == expected
    assert [(each.id, each.tries) for each in await queue.dead_letters()] == [(id, tries)]


@in_virtual_time
@combinations(time_limit=5, grace=2)
@pytest.mark.parametrize("kind", ["queue", "schedule"])
async def test_stop_waits_for_the_job_its_time_limit_or_its_grace(cluster, options, kind):
    store, began = cluster.process(), asyncio.Event()
    source = store.queue("q") if kind == "queue" else store.schedule("s", every=1)

    async def job(work):
        began.set()
        await asyncio.sleep(7)

    await store.queue("q").put("")
    running = asyncio.create_task(source.run(job, **options))
    await began.wait()
    with taking(min([7, *options.values()])):
        await source.stop()
        await running


@in_virtual_time
@combinations(ttl=55, max_lateness=5)
@pytest.mark.parametrize(
    "times",
    [{"every": 60}, {"cron": "* 8 * * *"}, {"cron": "* 17 * * *", "timezone": "Asia/Tokyo"}],
    ids="+".join,
)
async def test_schedule_skips_a_late_tick_only_on_request(cluster, options, times):
    store = cluster.process()
    schedule = store.schedule("s", **times, **options)
    await asyncio.sleep(1)
    with taking(3), pytest.raises(WaitTimeoutError):
        await hold(schedule.claim(timeout=3))
    await asyncio.sleep(66)
    async with schedule.claim(timeout=60) as tick:
        due = EPOCH + (120 if "max_lateness" in options else 60)
        assert tick.time == datetime.fromtimestamp(due, UTC)
        assert [each.ttl for each in store.leases.values()] == [options.get("ttl", 10)]


@in_virtual_time
@combinations(max_staleness_seconds=4)
async def test_partitioned_mirror_is_readable_until_its_staleness_limit(cluster, options):
    store = cluster.process()
    async with store.map("m", int).mirror(**options) as mirror:
        store.is_partitioned = True
        await asyncio.sleep(3.9)
        assert dict(mirror) == {}
        await asyncio.sleep(0.2)
        for read in (len, list, dict, lambda mirror: mirror.get("key")):
            with pytest.raises(StaleWatchError) if options else contextlib.nullcontext():
                assert not read(mirror)


@in_virtual_time
@pytest.mark.parametrize("timeout", [0, 2])
async def test_every_wait_ends_at_its_timeout(cluster, timeout):
    store, other = cluster.process(), cluster.process()
    await other.barrier("n").raise_()
    held = other.lock("n"), other.write_lock("n"), other.semaphore("n", 1)
    holders = [await started(hold(each)) for each in (*held, other.election("n").lead())]
    for block in (
        store.lock("n", timeout=timeout),
        store.read_lock("n", timeout=timeout),
        store.write_lock("n", timeout=timeout),
        store.semaphore("n", 1, timeout=timeout),
        store.election("n").lead(timeout=timeout),
        store.double_barrier("d", 2, "party", timeout=timeout),
        store.queue("n").take(timeout=timeout),
    ):
        with taking(timeout), pytest.raises(WaitTimeoutError):
            await hold(block, 0)
    async with store.lease(60) as lease:
        for wait in (store.barrier("n").wait, lease.wait_lost):
            with taking(timeout), pytest.raises(WaitTimeoutError):
                await wait(timeout=timeout)
    with taking(timeout):
        assert not await store.lock("n", timeout=9).acquire(timeout=timeout)
    await stop(*holders)


@in_virtual_time
async def test_every_release_in_an_outage_ends_at_its_timeout(cluster):
    store = cluster.process()
    lease, lock = await store.lease(60).start(), store.lock("n", ttl=60)
    await lock.acquire()
    async with asyncio.timeout(2.3), store.group("g", ttl=60).join("member", timeout=2):
        store.is_partitioned = True
    for release in (lease.end, lock.release):
        with taking(2):
            await release(timeout=2)


@pytest.mark.parametrize("is_lazy", [False, True])
def test_retry_and_watch_of_a_client_end_at_their_timeout(is_lazy):
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client()
        async with LazyStore(lambda: client) if is_lazy else client as store:
            revision = await store.put("key", "1")
            client.disturb(lambda exchange: "lost")
            with pytest.raises(OutcomeUnknownError) as caught:
                await store.put("key", "2", timeout=1)
            with taking(2), pytest.raises(OutcomeUnknownError):
                await store.retry(caught.value, timeout=2)
            with taking(2), pytest.raises(ConsensusError):
                async with store.watch("key", timeout=2) as watch:
                    await anext(watch)
            client.disturb(lambda exchange: None)
            assert (await store.retry(caught.value)).revision == revision + 1

    simulate(main)
