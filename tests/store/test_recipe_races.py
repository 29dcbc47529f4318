"""Recipes stay correct when something happens between two of their steps."""

import asyncio
from contextlib import aclosing

import pytest
from msgspec.structs import replace

from clusterconsensus.errors import DeniedError
from clusterconsensus.store import CompactedError, LeaseLostError, StoreState, WaitTimeoutError
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.recipes.breaking import break_lock
from clusterconsensus.store.recipes.lease_guard import LeaseGuard
from clusterconsensus.store.recipes.map_replica import MapReplica
from tests.store.virtual import hold, in_virtual_time, lagging, started, stop


def failing_watches(cluster, kind=CompactedError):
    """Return a store whose watches report nothing, and fail after a second."""

    async def watch(question):
        await asyncio.sleep(1)
        raise kind("the watch failed")
        yield

    store = cluster.process()
    store.watch_range = watch
    return store


def before_next_transaction(store, interfere):
    async def transaction(*arguments, **options):
        del store.transaction
        await interfere()
        return await store.transaction(*arguments, **options)

    store.transaction = transaction


def suspend(store, seconds):
    """Advance a store's clock without running its timers."""
    store.now = lambda now=store.now: now() + seconds


async def recreate(store, kv):
    await store.delete(kv.key)
    await store.put(kv.key, kv.value, lease=kv.lease)


async def newest(store, prefix):
    return max((await store.range(prefix)).kvs, key=lambda kv: kv.create_revision)


# -- locks


@in_virtual_time
async def test_holder_notices_that_its_key_was_deleted_and_put_again(cluster):
    store = failing_watches(cluster)
    holder = await started(hold(store.lock("x"), 5))
    await recreate(store, await newest(store, "lock/"))
    with pytest.raises(LeaseLostError):
        await holder


@in_virtual_time
async def test_waiter_whose_key_was_put_again_does_not_use_its_old_position(cluster):
    store, other = cluster.process(), cluster.process()
    first = await started(hold(other.lock("x")))
    waiter = asyncio.create_task(store.lock("x").acquire(timeout=1))
    await asyncio.sleep(0.01)  # before it watches its own key
    own = await newest(other, "lock/")
    await other.put("lock/x/successor", "")
    await recreate(other, own)
    await stop(first)
    assert not await waiter


@in_virtual_time
async def test_waiter_keeps_its_position_when_local_reads_are_stale(cluster):
    for store in (cluster.process(), failing_watches(cluster)):

        async def ask_all(ranges, *, consistency="linearizable", timeout=None):
            return (StoreState() if consistency == "local" else cluster.state).read_ranges(ranges)

        store.ask_all = ask_all
        first = await started(hold(cluster.process().lock("x"), 2))
        token = cluster.state.space.revision + 1
        async with store.lock("x") as lock:
            assert lock.token == token
        await first


@in_virtual_time
async def test_waiter_whose_lease_expires_joins_again(cluster):
    store = cluster.process()
    first = await started(hold(cluster.process().lock("x"), 5))
    waiter = await started(store.lock("x").acquire())
    suspend(store, 20)
    assert await waiter
    await first


@in_virtual_time
async def test_block_does_not_begin_after_its_lease_has_run_out_or_ended(cluster):
    store = cluster.process()
    lock, lease = store.lock("x"), await store.lease(10).start()
    await lease.end()
    with pytest.raises(LeaseLostError), LeaseGuard(lease.internals, "the lease"):
        pytest.fail("the block began")
    await lock.acquire()
    suspend(store, 20)
    with pytest.raises(LeaseLostError):
        async with lock.holding():
            pytest.fail("the block began")


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
@in_virtual_time
async def test_loss_does_not_hide_the_error_of_the_block(cluster, error):
    store = cluster.process()

    async def work(seconds):
        async with store.lock("x") as lock:
            await store.delete(lock.key)
            suspend(store, seconds)
            raise error

    for seconds in (0, 20):
        with pytest.raises(error):
            await work(seconds)


@in_virtual_time
async def test_lease_that_expires_during_the_release_is_not_a_loss(cluster):
    store, other = cluster.process(), cluster.process()
    async with store.lock("x") as lock:

        async def change_late(change, key=lock.key, **options):
            suspend(store, 20)
            await other.delete(key)
            return await other.change(change)

        store.change = change_late
    assert not cluster.state.leases


@in_virtual_time
async def test_breaking_spares_a_later_holder_with_the_same_key(cluster):
    store = cluster.process()
    await store.put("lock/x/1", "holder")
    first = await store.entry("lock/x/1")
    before_next_transaction(store, lambda: recreate(store, first))
    assert await break_lock(store, "lock", b"x") is None
    assert await store.get(first.key) == b"holder"


# -- queues and schedules


@in_virtual_time
async def test_dead_letter_is_revived_once(cluster):
    store = cluster.process()
    queue = store.queue("q")
    await store.put(queue.graves + b"1", "")
    before_next_transaction(store, cluster.process().queue("q").revive)
    assert await queue.revive() == 0
    assert await queue.size() == 1


@in_virtual_time
async def test_runner_whose_key_is_deleted_does_not_claim_next_to_another(cluster):
    store, other = cluster.process(), cluster.process()
    schedule = store.schedule("s", every=5, ttl=7)
    async with schedule.claim():
        assert [lease.ttl for lease in cluster.state.leases.values()] == [7]

    async def replace_runner():
        [lease] = cluster.state.leases.values()
        key = max(lease.keys)
        await other.put(key + b"-successor", "")
        await other.delete(key)

    before_next_transaction(store, replace_runner)
    with pytest.raises(WaitTimeoutError):
        await hold(schedule.claim(timeout=8), 0)


@in_virtual_time
async def test_tick_has_the_token_of_its_runners_current_key(cluster):
    store = lagging(cluster, 1000)
    schedule = store.schedule("s", every=5)
    await hold(schedule.claim(), 0)

    def key():
        return max(cluster.state.leases[min(store.leases)].keys)

    before_next_transaction(store, lambda: store.delete(key()))
    async with asyncio.timeout(8), schedule.claim() as tick:
        assert tick.token == (await store.entry(key())).create_revision


@in_virtual_time
async def test_claim_of_an_idle_consumer_does_not_count_as_a_renewal(cluster):
    store = cluster.process()
    await store.queue("q").put("v", delay=5)
    began = store.now()
    async with store.queue("q", ttl=100).take():
        [lease] = store.leases.values()
        assert store.now() + lease.seconds_left < began + 100


@in_virtual_time
async def test_runner_does_not_claim_a_tick_whose_record_has_changed(cluster):
    store, taken = cluster.process(), []
    schedule = store.schedule("s", every=5)
    await hold(schedule.claim(), 0)

    async def claim_first():
        record, _, _ = await schedule.internals._read(None)
        taken.append(record.next)
        await schedule.internals._write(replace(record, tick=record.next))

    before_next_transaction(store, claim_first)
    async with schedule.claim() as tick:
        assert tick.time.timestamp() > taken[0]


# -- barriers


@in_virtual_time
async def test_waiter_passes_a_barrier_that_was_down_while_its_watch_failed(cluster):
    barrier = failing_watches(cluster).barrier("b")
    await barrier.raise_()
    waiter = await started(barrier.wait(timeout=5))
    await barrier.lower()
    await barrier.raise_()
    assert await waiter is None


@in_virtual_time
async def test_permanent_error_of_a_watch_ends_the_wait(cluster):
    barrier = failing_watches(cluster, DeniedError).barrier("b")
    await barrier.raise_()
    with pytest.raises(DeniedError):
        await barrier.wait(timeout=5)


@in_virtual_time
async def test_slow_party_does_not_end_the_next_round(cluster):
    store, other = cluster.process(), cluster.process()
    next_round = other.double_barrier("b", 1, "other")
    async with store.double_barrier("b", 1, "slow"):
        before_next_transaction(store, next_round.__aenter__)
    assert await store.entry("barrier/b/ready") is not None


# -- mirrors


@in_virtual_time
async def test_late_events_do_not_take_a_mirror_back(cluster):
    values = lagging(cluster, 0.2).map("m", int)
    mirror = await values.mirror()
    for value in (1, 2):
        await values.set("k", value)
    await mirror.refresh()
    await asyncio.sleep(0.3)
    assert mirror["k"] == 2


@in_virtual_time
async def test_mirror_is_confirmed_only_when_it_reaches_the_verified_revision(cluster):
    store = lagging(cluster, 1)
    for key in ("m/a", "m/b"):
        await store.put(key, "")
    replica = MapReplica(store, b"m/", bytes, 4)
    await replica.refresh(Deadline(None))
    loaded_at = replica.confirmed_at
    for key in ("m/a", "m/b"):
        await store.delete(key)
    assert not await replica._verify(Deadline(None))
    watching = await started(replica._watch(lambda: True))
    for size in (1, 0):
        await asyncio.sleep(1)
        assert (replica.size, replica.confirmed_at > loaded_at) == (size, size == 0)
    await stop(watching)


@in_virtual_time
async def test_healthy_mirror_stays_within_a_short_staleness_limit(cluster):
    mirror = await cluster.process().map("m", int).mirror(max_staleness_seconds=0.2)
    for _ in range(20):
        await asyncio.sleep(0.07)
        assert mirror.staleness_seconds < 0.2


# -- between a read and its watch


def after_next_read(store, interfere):
    async def ask_all(*arguments, **options):
        del store.ask_all
        found = await store.ask_all(*arguments, **options)
        await interfere()
        return found

    store.ask_all = ask_all


@in_virtual_time
async def test_mirror_and_map_watch_miss_no_change_after_their_first_read(cluster):
    store = cluster.process()
    values = store.map("m", int)
    after_next_read(store, lambda: values.set("a", 1))
    async with aclosing(values.watch()) as changes, asyncio.timeout(1):
        assert (await anext(changes)).value == 1
    after_next_read(store, lambda: values.set("b", 2))
    mirror = await values.mirror()
    await values.set("c", 3)
    await asyncio.sleep(0.1)
    assert dict(mirror) == {"a": 1, "b": 2, "c": 3}


@in_virtual_time
async def test_group_watch_misses_no_change_after_its_first_read(cluster):
    store = cluster.process()
    after_next_read(store, lambda: store.put("group/g/a", ""))
    async with aclosing(store.group("g").watch()) as views, asyncio.timeout(1):
        assert [await anext(views), await anext(views)] == [{}, {"a": b""}]
