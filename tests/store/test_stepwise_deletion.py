"""No step of ``kv delete --prefix`` starts work that the deleted keys were holding back."""

import asyncio
import contextlib
import itertools

import pytest

from clusterconsensus import NoMasterError
from clusterconsensus.cli.commands import kv
from clusterconsensus.store import LeaseLostError, Range, WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Take
from clusterconsensus.store.model.limits import MAX_KEY_BYTES
from clusterconsensus.store.model.operations import SetQuota
from tests.store.virtual import hold, in_virtual_time, started, stop

WEEK = 7 * 86400
STEP = 4
NAMES = ("q", "q/d", "q/f", "q2")
"""The keys of the second and third queue sort between those of the first."""


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(kv, "DELETED_AT_ONCE", STEP)


async def delete(cluster, prefix, before_step=lambda: asyncio.sleep(0.3)):
    """Delete a prefix, and await ``before_step()`` between each read and its change."""
    store = cluster.process()
    change = store.change

    async def delayed(request, **options):
        await before_step()
        return await change(request, **options)

    store.change = delayed
    return await kv.delete_prefix(store, prefix)


def keys(cluster, prefix=b""):
    return [each.key for each in cluster.state.space.keys.values() if each.key.startswith(prefix)]


async def runnable(store, name, max_tries=1):
    """Run all entries that a consumer can get, and return their values."""
    values = []
    with contextlib.suppress(WaitTimeoutError):
        while True:
            async with store.queue(name, max_tries=max_tries).take(timeout=0) as entry:
                values.append(entry.value)
    return values


async def fill(store, name, leases):
    """Add entries that must not run: dead, backing off, held by a consumer, and delayed."""
    for options in [{"max_tries": 1}, {"backoff": 3000}] * 2:
        await store.queue(name).put("failed")
        with contextlib.suppress(KeyError):
            async with store.queue(name, **options).take():
                raise KeyError
    for _ in range(3):
        await store.queue(name).put("held")
        await store.internals.atomic(Take(name.encode(), 5, next(leases), WEEK), object, None)
    for _ in range(5):
        await store.queue(name).put("delayed", delay=WEEK)


@pytest.mark.essential
@pytest.mark.parametrize("prefix", [b"", b"queue/", b"queue/q", b"queue/q/", b"queue/q/d/"])
@in_virtual_time
async def test_no_entry_can_run_between_two_steps(cluster, prefix):
    async def check():
        for name in NAMES:
            assert await runnable(store, name, max_tries=5) == []

    store, leases = cluster.process(), itertools.count(1)
    for name in NAMES:
        await fill(store, name, leases)
    before, doomed = keys(cluster), keys(cluster, prefix)
    revision = cluster.state.space.revision
    assert await delete(cluster, prefix, check) == len(doomed)
    assert keys(cluster) == [key for key in before if key not in doomed]
    sizes = [
        sum(event.kv.key in doomed for event in events)
        for number, events in cluster.state.space.history
        if number > revision
    ]
    assert max(sizes) <= 3 * STEP  # the rest of the entries of two nested queues


@pytest.mark.parametrize("steps", range(1, 6))
@in_virtual_time
async def test_interruption_neither_repeats_a_single_try_nor_strands_an_entry(cluster, steps):
    async def fail_at_last():
        if next(counter) == steps:
            raise NoMasterError("partitioned")

    store, counter = cluster.process(), itertools.count()
    for lease in range(1, 7):
        await store.queue("q").put("its consumer has died")
        await store.internals.atomic(Take(b"q", 1, lease, 1), object, None)
    for _ in range(6):
        await store.queue("q").put("delayed", delay=100)
    await asyncio.sleep(5)
    with pytest.raises(NoMasterError):
        await delete(cluster, b"queue/q/", fail_at_last)
    assert await runnable(store, "q") == []
    await asyncio.sleep(100)
    assert set(await runnable(store, "q")) <= {b"delayed"}
    assert await store.queue("q").size() == 0
    await delete(cluster, b"queue/q/")
    assert not keys(cluster)


@pytest.mark.slow
@in_virtual_time
async def test_entries_that_are_added_meanwhile_neither_run_early_nor_leave_keys(cluster):
    async def add():
        for name in NAMES:
            assert await runnable(store, name) == []
        if (name := next(names, None)) is not None:
            await store.queue(name).put("delayed", delay=WEEK)

    store, names = cluster.process(), iter(NAMES[:3] * 10)
    for _ in range(20):
        await store.queue("q/d").put("delayed", delay=WEEK)
    await delete(cluster, b"queue/q/", add)
    assert not keys(cluster, b"queue/")


@in_virtual_time
async def test_waiting_consumers_get_no_delayed_entry_but_a_later_one(cluster):
    queue, values = cluster.process().queue("q"), []
    for _ in range(20):
        await queue.put("delayed", delay=WEEK)
    loops = [await started(queue.run(lambda entry: values.append(entry.value))) for _ in range(2)]
    await delete(cluster, b"queue/q/")
    await queue.put("later")
    await asyncio.sleep(1)
    await stop(*loops)
    assert values == [b"later"]


@in_virtual_time
async def test_prefix_within_a_queue_deletes_no_other_key(cluster):
    await fill(cluster.process(), "q", itertools.count(1))
    for part in (b"tries/", b"c", b"entries/"):
        prefix = b"queue/q/" + part
        others = [key for key in keys(cluster) if not key.startswith(prefix)]
        assert await delete(cluster, prefix) > STEP
        assert keys(cluster) == others


@pytest.mark.parametrize(
    "name",
    [
        b"/" * 200,
        b"x" * (MAX_KEY_BYTES - 9),
        pytest.param(b"x" * 60_000 + b"/" * 100, marks=pytest.mark.slow),
    ],
    ids=["deep", "long", "both"],
)
@in_virtual_time
async def test_keys_that_exceed_the_limits_of_a_step_are_deleted(cluster, name):
    store = cluster.process()
    for number in range(9):
        await store.put(b"queue/%b/%d" % (name, number), "")
    assert await delete(cluster, b"queue/") == 9
    assert not keys(cluster)


@in_virtual_time
async def test_full_store_is_emptied(cluster):
    await fill(cluster.process(), "q", itertools.count(1))
    await cluster.apply(SetQuota(1))
    await delete(cluster, b"queue/")
    assert not keys(cluster)


@pytest.mark.parametrize("kind", ["lock", "semaphore", "write_lock", "election"])
@in_virtual_time
async def test_waiter_is_admitted_only_when_no_earlier_key_is_left(cluster, kind):
    async def contend(store):
        if kind == "election":
            block = store.election("x").lead("name")
        else:
            block = getattr(store, kind)("x", *[1] * (kind == "semaphore"))
        with contextlib.suppress(LeaseLostError):
            async with block:
                waiters = cluster.state.query(Range(b"a", b"z")).kvs
                first = min(waiters, key=lambda each: each.create_revision)
                admitted.append(first.create_revision)
                await asyncio.sleep(5)

    admitted = []
    tasks = [await started(contend(cluster.process())) for _ in range(12)]
    await delete(cluster, b"")
    await asyncio.gather(*tasks)
    assert len(set(admitted)) == len(tasks)
    assert not keys(cluster)


@pytest.mark.slow
@in_virtual_time
async def test_ticks_are_not_repeated_and_members_of_a_group_return(cluster):
    async def run(name):
        async for tick in store.schedule(name, every=2):
            ticks.append((name, tick.time))

    store, ticks, names = cluster.process(), [], list("abcdefghijkl")
    tasks = [await started(run(name)) for name in names]
    tasks += [await started(hold(store.group("g").join(name))) for name in names]
    await asyncio.sleep(5)
    await delete(cluster, b"", lambda: asyncio.sleep(1.1))
    deleted = len(ticks)
    await asyncio.sleep(10)
    assert len(keys(cluster, b"group/g/")) == len(names)
    await stop(*tasks)
    assert len(set(ticks)) == len(ticks)
    assert {name for name, _ in ticks[deleted:]} == set(names)
