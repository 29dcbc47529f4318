"""Schedules and delayed entries after the replicated clock was a year ahead, and is reset."""

import asyncio
import time

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.state import Context, hooks_of
from clusterconsensus.store import Store, Transaction, WaitTimeoutError
from clusterconsensus.store.replicated.clock_reset import STEP_KEYS
from tests.participant import helpers
from tests.store.virtual import EPOCH, in_virtual_time, only_at_levels, started, stop

DAY = 86_400
YEAR = 365 * DAY


def now():
    return asyncio.get_running_loop().time()


def reset(cluster):
    """Set the clock back to the true time; return the number of steps."""
    setback, cluster.epoch = cluster.epoch - EPOCH, EPOCH
    context = Context(0, 0, EPOCH + now(), 0)
    return len(list(hooks_of(cluster.state).adjust_times(context, setback)))


async def record_ticks(store, ticks, name="x", seconds=0):
    async for tick in store.schedule(name, every=60):
        await asyncio.sleep(seconds)
        ticks.append((tick.time.timestamp() - EPOCH, tick.held))


async def take(queue, timeout):
    async with queue.take(timeout=timeout) as entry:
        return entry.value, round(now())


@in_virtual_time
async def test_schedules_continue_on_time(cluster):
    ticked, registered = [], []
    cluster.epoch += YEAR
    tasks = [await started(record_ticks(cluster.process(), ticked))]
    await asyncio.sleep(70)
    tasks.append(await started(record_ticks(cluster.process(), registered, "y")))
    reset(cluster)
    await asyncio.sleep(120)
    await stop(*tasks)
    assert ticked == [(YEAR + 60, True), (120, True), (180, True)]
    assert registered == ticked[1:]


@in_virtual_time
async def test_running_job_keeps_its_lease(cluster):
    ticks = []
    cluster.epoch += YEAR
    task = await started(record_ticks(cluster.process(), ticks, seconds=30))
    await asyncio.sleep(70)
    reset(cluster)
    await asyncio.sleep(90)
    await stop(task)
    assert ticks == [(YEAR + 60, True), (120, True)]


@pytest.mark.parametrize("writes", [0, 1], ids=["registration", "claim"])
@in_virtual_time
async def test_runner_that_read_the_wrong_time_cannot_write_it_afterwards(cluster, writes):
    apply, transactions, ticks = cluster.apply, [], []

    async def reset_first(change):
        if isinstance(change, Transaction):
            if len(transactions) == writes:
                reset(cluster)
            transactions.append(change)
        return await apply(change)

    cluster.epoch += YEAR
    cluster.apply = reset_first
    task = await started(record_ticks(cluster.process(), ticks))
    await asyncio.sleep(130)
    await stop(task)
    assert [due for due, _ in ticks] == [60, 120][writes:]


@in_virtual_time
async def test_delayed_entries_are_due_when_their_producers_meant(cluster):
    queue = cluster.process().queue("a/b")
    await queue.put("before", delay=500)
    await asyncio.sleep(1)
    cluster.epoch += YEAR
    await queue.put("elapsed", delay=9)
    await queue.put("pending", delay=99)
    await asyncio.sleep(19)
    reset(cluster)
    taken = [await take(queue, 1000) for _ in range(3)]
    assert taken == [(b"elapsed", 20), (b"pending", 100), (b"before", 500)]


@only_at_levels(4, reason="the test upgrades the cluster")
async def test_entry_delayed_before_the_upgrade_keeps_the_rest_of_its_delay(cluster):
    queue = cluster.process().queue("q")
    cluster.epoch += YEAR
    await queue.put("old", delay=100)
    assert not any(kv.value for kv in cluster.state.space.keys.values(b"queue/q/tries", b"queue/r"))
    waiting = await started(take(queue, 1000))
    cluster.level = FEATURE_LEVEL
    reset(cluster)
    assert await waiting == (b"old", 100)


@pytest.mark.slow
@in_virtual_time
async def test_many_timers_are_moved_in_steps_and_other_keys_stay(cluster):
    store, count = cluster.process(), 2 * STEP_KEYS
    others = {".schedules/x": "?", "schedule/x/y": "", "queue/q/tries/due/z": "", "queue/": ""}
    for key, value in others.items():
        await store.put(key, value)
    cluster.epoch += YEAR
    for _ in range(count):
        await store.queue("q").put("entry", delay=10)
    size = len(cluster.state.space.keys)
    assert reset(cluster) >= 3 * count / STEP_KEYS
    assert len(cluster.state.space.keys) == size
    assert all(cluster.state.space.keys.get(key.encode()).version == 1 for key in others)
    await asyncio.sleep(10.1)
    for _ in range(count):
        await take(store.queue("q"), 0)


def test_only_member_reports_the_skew_and_is_reset_permanently(tmp_path):
    error = 0

    def member():
        environment = Environment(wall_seconds=lambda: time.time() + error)
        return Store("a", members={"a": address}, directory=tmp_path, environment=environment)

    async def main():
        nonlocal error
        async with member() as store:
            await store.queue("q").put("next month", delay=30 * DAY)
            error = YEAR
            await store.queue("q").put("soon", delay=0.01)
        error = 0
        async with member() as store:
            await store.put("any", "write")
            assert store.participant.status().clock_skews["a"] == pytest.approx(-YEAR, abs=600)
            await store.participant.reset_clock()
        async with member() as store:
            assert (await take(store.queue("q"), 60))[0] == b"soon"
            with pytest.raises(WaitTimeoutError):
                await take(store.queue("q"), 0)
            assert store.participant.status().replicated_time <= time.time()

    ports = helpers.Ports()
    address = ports.take()
    try:
        helpers.run(main())
    finally:
        ports.close()
