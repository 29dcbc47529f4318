"""Leases from the holder's side, and the keys and counters that expire with them."""

import asyncio

import pytest

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store import InvalidOperationError, LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.caller.key_store import CLOSE_SECONDS
from clusterconsensus.store.model.operations import RevokeLease
from tests.store.virtual import hold, in_virtual_time, started


@pytest.mark.essential
@pytest.mark.parametrize("ttl", [1, 10])
@in_virtual_time
async def test_lock_survives_an_outage_of_two_thirds_of_its_ttl(cluster, ttl):
    store = cluster.process()
    for percent in range(0, 52, 3):
        async with store.lock("x", ttl=ttl) as lock:
            await asyncio.sleep(ttl * percent / 100)
            store.is_partitioned = True
            await asyncio.sleep(ttl * 2 / 3)
            store.is_partitioned = False
            await asyncio.sleep(ttl)
            assert lock.held


@in_virtual_time
async def test_holder_stops_before_its_lease_expires_despite_slow_responses(cluster):
    store = cluster.process()
    lease = await store.lease(10).start()
    store.response_seconds = 3
    await asyncio.sleep(30)
    assert lease.alive
    store.is_partitioned = True
    await lease.wait_lost()
    assert lease.id in cluster.state.leases
    assert (lease.alive, lease.was_lost, lease.seconds_left) == (False, True, 0)


@in_virtual_time
async def test_revocation_reaches_only_its_holder_even_if_a_callback_fails(cluster):
    store = cluster.process()
    async with store.lease(8) as revoked, store.lease(8) as kept:
        revoked.on_lost(lambda: 1 / 0)
        await store.change(RevokeLease(revoked.id))
        await asyncio.wait_for(revoked.wait_lost(), 2.1)
        await asyncio.sleep(20)
        assert kept.alive
    assert not kept.was_lost


@in_virtual_time
async def test_release_is_retried_after_an_outage(cluster):
    store = cluster.process()
    holder = await started(hold(store.lock("x", ttl=10)))
    store.is_partitioned = True
    holder.cancel()
    await asyncio.sleep(0.3)
    assert holder.cancelled()
    store.is_partitioned = False
    await asyncio.sleep(6)
    assert not cluster.state.leases


@in_virtual_time
async def test_close_does_not_release_the_lock_of_a_block_that_still_runs(cluster):
    store, other = cluster.process(), cluster.process()

    async def slow_to_stop():
        async with store.lock("x"):
            try:
                await asyncio.sleep(100)
            finally:
                await asyncio.sleep(5)

    task = await started(slow_to_stop())
    await asyncio.wait_for(store.aclose(), 3)
    assert not await other.lock("x").acquire(timeout=2)
    with pytest.raises(LeaseLostError, match="the store was closed"):
        await task


@in_virtual_time
async def test_block_can_close_its_own_store(cluster):
    store = cluster.process()
    with pytest.raises(LeaseLostError, match="the store was closed"):
        async with store.lock("x"):
            await store.aclose()
    assert not cluster.state.leases
    assert store.now() < 1


@in_virtual_time
async def test_close_ends_during_an_outage(cluster):
    store = cluster.process()
    await store.lock("x", ttl=600).acquire()
    store.is_partitioned = True
    await asyncio.wait_for(store.aclose(), 3)
    assert not store.internals.tasks


@in_virtual_time
async def test_misused_lease_is_rejected(cluster):
    store = cluster.process()
    with pytest.raises(LeaseNotFoundError, match="not started"):
        await store.put("x", "", lease=store.lease(1))
    async with store.lease(1) as lease:
        with pytest.raises(ValueError, match="together"):
            await store.put("x", "", lease=lease, ttl=1)
    with pytest.raises(RuntimeError, match="only once"):
        await lease.start()
    for ttl in (0, -1, float("nan"), float("inf"), "1", 1e10):
        with pytest.raises((ValueError, TypeError, InvalidOperationError), match="ttl"):
            await store.put("x", "", ttl=ttl)
    assert await store.get("x") is None


@pytest.mark.essential
@in_virtual_time
async def test_key_expires_after_its_latest_put_even_if_the_writer_has_closed(cluster):
    store, reader = cluster.process(), cluster.process()
    for key in "xy":
        await store.put(key, "old", ttl=5)
    await asyncio.sleep(4)
    await store.put("x", "new", ttl=5)
    await store.put("y", "permanent")
    await store.aclose()
    await asyncio.sleep(4.9)
    assert await reader.get("x") == b"new"
    await asyncio.sleep(0.5)
    assert (await reader.get("x"), await reader.get("y")) == (None, b"permanent")


@pytest.mark.essential
@in_virtual_time
async def test_counter_expires_after_its_first_addition(cluster):
    counter, sums = cluster.process().counter("x", ttl=5), []
    for _ in range(7):
        sums.append(await counter.add())
        await asyncio.sleep(2)
    assert sums == [1, 2, 3, 1, 2, 3, 1]


@in_virtual_time
async def test_group_member_rejoins_after_a_loss(cluster):
    store, group = cluster.process(), cluster.process().group("x")
    async with store.group("x", ttl=2).join("a"):
        await store.delete("group/x/a")
        await asyncio.sleep(1)
        assert await group.members() == {"a": b""}
        store.is_partitioned = True
        await asyncio.sleep(3)
        assert await group.members() == {}
        store.is_partitioned = False
        await asyncio.sleep(11)
        assert await group.members() == {"a": b""}
    assert not cluster.state.leases


@pytest.mark.slow
@in_virtual_time
async def test_early_renewals_keep_a_grace_period_free_during_an_outage(cluster):
    store, reserve = cluster.process(), 2.75  # the defaults of the lock command
    async with store.lease(10) as lease:
        store.internals.keeper.renew_earlier(reserve / lease.ttl)
        for phase in range(25):
            for step in range(70 + phase):
                store.is_partitioned = step < 60
                await asyncio.sleep(0.1)
                assert lease.seconds_left > reserve


@in_virtual_time
async def test_expired_lease_is_not_revived_by_a_late_renewal(cluster):
    store = cluster.process()
    lease = await store.lease(10).start()
    store.response_seconds = 0.2
    await asyncio.sleep(2.6)  # the first renewal is in flight
    lease.check()
    store.now = lambda: asyncio.get_running_loop().time() + 8  # the host was suspended
    assert not lease.alive
    await asyncio.sleep(0.2)
    with pytest.raises(LeaseLostError, match="not renewed in time"):
        lease.check()
    await lease.end()
    assert lease.was_lost
    await asyncio.wait_for(lease.wait_lost(), 1)


@pytest.mark.parametrize("seconds", [9.95, 15])
@in_virtual_time
async def test_lease_is_not_used_if_every_response_comes_too_late(cluster, seconds):
    store = cluster.process()
    store.response_seconds = seconds
    with pytest.raises(LeaseLostError):
        await store.lease(10).start()
    await asyncio.sleep(20)
    assert not cluster.state.leases


@in_virtual_time
async def test_close_ends_a_lease_that_is_being_granted(cluster):
    store = cluster.process()
    store.response_seconds = 0.5
    starting = await started(store.lease(10).start())
    await store.aclose()
    with pytest.raises(ParticipantClosedError):
        await starting
    assert not cluster.state.leases


@in_virtual_time
async def test_close_waits_for_a_cancelled_block_and_releases_its_lock(cluster):
    store = cluster.process()

    async def work():
        async with store.lock("x"):
            try:
                await asyncio.sleep(100)
            finally:
                await asyncio.sleep(1)

    task = await started(work())
    await store.aclose()
    assert not cluster.state.leases
    with pytest.raises(LeaseLostError):
        await task


@in_virtual_time
async def test_ended_lease_is_not_renewed_or_reported_as_lost(cluster):
    store = cluster.process()
    async with store.lease(10) as lease:
        store.is_partitioned = True
        await asyncio.sleep(3)
        store.is_partitioned = False
    await asyncio.sleep(0.1)
    assert "lease renewal" not in [task.get_name() for task in asyncio.all_tasks()]
    await store.aclose()
    assert not lease.was_lost


@pytest.mark.parametrize("stalls", [False, True])
@in_virtual_time
async def test_close_waits_for_releases_as_long_as_they_make_progress(cluster, stalls):
    async def one_at_a_time(change, **options):
        async with link:
            await asyncio.sleep(1000 if stalls and next(numbers) == 4 else 0.9 * CLOSE_SECONDS)
            return await send(change, **options)

    store, link, numbers = cluster.process(), asyncio.Lock(), iter(range(5))
    for number in range(5):
        assert await store.lock(str(number), ttl=600).acquire()
    send, store.change, began = store.change, one_at_a_time, store.now()
    await store.aclose()
    assert store.now() - began == pytest.approx((5 if stalls else 4.5) * CLOSE_SECONDS, abs=0.1)
    assert (await store.range("lock/")).count == stalls
