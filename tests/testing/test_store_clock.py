"""The test store's clock: effects are visible when a call returns, and holders lose nothing."""

import asyncio
import functools
import threading
from datetime import UTC, datetime, timedelta

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore, store_clock
from tests.store.contract import cancel_at
from tests.store.virtual import stop
from tests.support.patience import PATIENCE

DAY = 86_400
START = datetime(2100, 1, 1, 12, tzinfo=UTC)


def in_store(test):
    """Make a test of ``async def test(store)``, whose clock begins at ``START``."""

    async def main():
        async with TemporaryStore() as store:
            await store.advance(START)
            await test(store)

    def run():
        asyncio.run(main())

    return run


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Keep a job on a slow machine from looking blocked."""
    monkeypatch.setattr(store_clock, "BLOCKED_SECONDS", PATIENCE)


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        store.advance(START)
        yield store


def test_keys_and_counters_expire_and_holders_do_not(store):
    limit, queue = store.counter("x", ttl=600), store.queue("q", ttl=60)
    limit.add()
    store.put("session", "", ttl=DAY)
    queue.put("a")
    with (
        store.lock("x", ttl=60) as lock,
        store.lease(60) as lease,
        store.group("g", ttl=60).join("me"),
        queue.take() as entry,
    ):
        store.put("mine", "", lease=lease)
        store.advance(500)
        assert 50 < limit.seconds_left() <= 100
        store.advance(100)
        assert (limit.value(), store.get("session")) == (0, b"")
        assert START + timedelta(days=1) < store.advance(timedelta(days=1))
        assert (store.get("session"), store.get("mine")) == (None, b"")
        assert lock.held
        assert entry.held
        assert list(store.group("g").members()) == ["me"]
        with pytest.raises(WaitTimeoutError), queue.take(timeout=0):
            pass
    assert queue.size() == 0


@pytest.mark.slow
@in_store
async def test_many_held_leases_outlive_many_expiring_keys(store):
    await asyncio.gather(*(store.put(f"key/{n}", "", ttl=100) for n in range(300)))
    await asyncio.gather(*(store.lease(60).start() for _ in range(300)))  # they get deadlines
    await asyncio.gather(store.advance(70), store.advance(70))
    assert not (await store.range("key/")).kvs
    assert len(store.state.leases) == 300


@in_store
async def test_a_cancelled_advance_loses_no_lock(store):
    async with store.lock("x", ttl=60):
        for point in range(8):
            await cancel_at(point, store.advance(DAY))
            await store.advance(0)
            assert await store.lock("x").contenders()


@in_store
async def test_running_consumers_follow_delays_and_backoff(store):
    async def job(entry):
        await asyncio.sleep(0.01)
        seen.append((entry.value, entry.tries))
        if entry.value == b"bad":
            raise KeyError

    queue, seen = store.queue("q", backoff=100), []
    loops = [asyncio.create_task(queue.run(job)) for _ in range(3)]
    await queue.put("bad")
    await queue.put("late", delay=DAY)
    await store.advance(50)
    assert seen == [(b"bad", 1)]
    await store.advance(50)
    assert seen[1:] == [(b"bad", 2)]
    await store.run_until_empty(queue)
    assert seen[2:] == [(b"bad", 3), (b"bad", 4), (b"bad", 5), (b"late", 1)]
    await stop(*loops)


@pytest.mark.slow
@in_store
async def test_schedules_run_their_last_ticks_on_time_and_in_order(store):
    async def run(name, **rule):
        async for tick in store.schedule(name, max_lateness=100, **rule):
            await asyncio.sleep(0.01)
            ran.append(f"{tick.time:%d %H:%M}")
            await store.queue("q").put("")

    ran, entries = [], []
    loops = [run("a", cron="0 3 * * *"), run("b", every=3600), store.queue("q").run(entries.append)]
    tasks = list(map(asyncio.create_task, loops))
    await store.advance(DAY + 1000)
    assert (ran, len(entries)) == (["02 03:00", "02 12:00"], 2)
    await store.advance(1000)
    assert len(ran) == 2
    await store.advance(START + timedelta(hours=25))
    assert ran[2:] == ["02 13:00"]
    await stop(*tasks)


@in_store
async def test_a_mirror_and_a_waiting_take_see_the_effects(store):
    async def take():
        async with store.queue("q").take() as entry:
            taken.append(entry.value)

    taken = []
    await store.queue("q").put("a", delay=DAY)
    await store.put("map/m/k", "1", ttl=DAY)
    task = asyncio.create_task(take())
    async with store.map("m", int).mirror() as mirror:
        assert dict(mirror) == {"k": 1}
        await store.advance(DAY)
        assert (taken, dict(mirror), await store.queue("q").size()) == ([b"a"], {}, 0)
    await task


def test_a_job_that_the_test_blocks_keeps_its_entry(store, monkeypatch):
    monkeypatch.setattr(store_clock, "BLOCKED_SECONDS", 0.01)
    jobs, started, may_end, tries = Jobs(store), threading.Event(), threading.Event(), []

    @jobs.queue("q")
    def job(value, entry):
        tries.append(entry.tries)
        started.set()
        may_end.wait()

    with jobs:
        try:
            job.put("")
            assert started.wait(PATIENCE)
            store.advance(DAY)
        finally:
            may_end.set()
    assert (tries, job.queue.size()) == ([1], 0)


@pytest.mark.slow
def test_run_until_empty_retries_in_the_calling_thread(store):
    def job(entry):
        calls.append((entry.value, threading.current_thread(), store.advance(DAY)))
        if entry.value == b"bad":
            raise KeyError
        if entry.value == b"first":
            queue.put("second", delay=DAY)

    queue, calls = store.queue("q", max_tries=2), []
    for _ in range(2):
        queue.put("bad")
        queue.put("first")
        store.run_until_empty(queue, job)
    assert sorted(value for value, _, _ in calls[:4]) == [b"bad", b"bad", b"first", b"second"]
    assert {thread for _, thread, _ in calls} == {threading.current_thread()}
    assert (len(calls), queue.size(), queue.dead()) == (8, 0, [b"bad"] * 2)


def test_misuse_is_reported(store):
    queue = store.queue("q")
    for delay in (100, 0):
        queue.put("", delay=delay)
        with pytest.raises(LookupError, match="no free consumer"):
            store.run_until_empty(queue)
    with pytest.raises(WaitTimeoutError, match="keep adding entries"):
        store.run_until_empty(queue, lambda entry: queue.put(""), timeout=0.05)
    with pytest.raises(TypeError, match="not async"):
        store.run_until_empty(queue, asyncio.sleep)
    with pytest.raises(TypeError, match="must be a queue"):
        store.run_until_empty("q", print)
    with pytest.raises(ValueError, match="another store"):
        store.run_until_empty(BlockingTemporaryStore().queue("q"), print)
    with (
        pytest.raises(TypeError, match="need a TemporaryStore"),
        store.redirect(Jobs(TemporaryStore())),
    ):
        pass
    for time, message in [
        (-1, "negative"),
        (START, "cannot go back"),
        (START.replace(tzinfo=None), "time zone"),
        (START.replace(year=3000), "beyond"),
    ]:
        with pytest.raises(ValueError, match=message):
            store.advance(time)


@in_store
async def test_registered_async_jobs_are_redirected(store):
    def decorated(function):
        return functools.wraps(function)(lambda number: function(-number))

    own = TemporaryStore()
    jobs, seen = Jobs(own), []

    @jobs.queue("plain")
    @decorated
    def plain(number: int):
        seen.append((number, threading.current_thread() is threading.main_thread()))

    @jobs.queue("async")
    async def awaited(number: int):
        seen.append(number)

    @jobs.schedule("nightly", cron="@daily")
    async def nightly():
        await awaited.put(3)

    with store.redirect(jobs):
        for number, job in enumerate((plain, awaited), start=1):
            await job.put(number, delay=100)
            await store.run_until_empty(job)
        async with jobs:
            await store.advance(DAY)
            assert seen == [(-1, False), 2, 3]
    assert plain.queue.internals.store is own
