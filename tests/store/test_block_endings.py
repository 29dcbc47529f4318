"""However a block or a wait ends, its caller learns why, and its keys go."""

import asyncio
import contextlib
import logging
from unittest.mock import AsyncMock, Mock

import pytest

from clusterconsensus import DeniedError, NoMasterError, OutcomeUnknownError, SessionExpiredError
from clusterconsensus.store import LeaseLostError, WaitTimeoutError
from clusterconsensus.store.caller import keeper
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes import queue as queues
from clusterconsensus.store.recipes.awaiting import awaiting
from tests.store.virtual import hold, in_virtual_time, started, stop

BLOCKS = {
    "lease": lambda store: store.lease(4),
    "lock": lambda store: store.lock("x", ttl=4),
    "group": lambda store: store.group("x", ttl=4).join("a"),
    "double barrier": lambda store: store.double_barrier("x", 1, "a", ttl=4),
    "queue": lambda store: store.queue("x", ttl=4).take(),
}


@in_virtual_time
async def test_failed_block_waits_for_its_release_and_a_cancelled_one_only_briefly(cluster):
    for name, block in BLOCKS.items():
        for error in (KeyError, asyncio.CancelledError):
            store = cluster.process()
            await store.queue("x").put("")
            with contextlib.suppress(error):
                async with block(store):
                    began, store.response_seconds = store.now(), 0.5
                    raise error
            waited = store.now() - began
            least = 0.2 if name in ("group", "double barrier") else 0.5  # they exclude no others
            assert waited >= least if error is KeyError else waited < 0.3, name
            await store.aclose()
            assert not cluster.state.leases, name
            assert not (await store.range("barrier/")).kvs


@in_virtual_time
async def test_block_can_be_entered_after_a_refusal(cluster):
    store = cluster.process()
    await store.queue("x").put("")
    for create in BLOCKS.values():
        block, store.change = create(store), Mock(side_effect=DeniedError("denied"))
        with pytest.raises(DeniedError):
            await hold(block)
        del store.change
        await hold(block, 0)


@in_virtual_time
async def test_party_that_gives_up_leaves_at_once_and_keeps_the_error_of_its_block(cluster):
    store = cluster.process()
    barrier = store.double_barrier("x", 2, "a", timeout=1)
    with pytest.raises(WaitTimeoutError, match="did not arrive"):
        await hold(barrier)
    assert not cluster.state.leases
    await stop(await started(hold(barrier)))
    await asyncio.sleep(0.1)
    assert not cluster.state.leases
    other = await started(hold(store.double_barrier("x", 2, "b"), 2))
    with pytest.raises(KeyError):
        async with barrier:
            raise KeyError
    store.response_seconds = 60
    await asyncio.sleep(1.5)
    store.response_seconds = 0
    await stop(other)  # while it awaits its release
    await asyncio.sleep(60)
    assert not (await store.range()).kvs


@in_virtual_time
async def test_member_that_leaves_while_it_rejoins_stays_away(cluster):
    store = cluster.process()
    async with store.group("x", ttl=1).join("a"):
        store.change = Mock(side_effect=NoMasterError("outage"))
        await asyncio.sleep(2)
    del store.change
    await asyncio.sleep(2)
    assert (await store.group("x").members(), store.internals.tasks) == ({}, {})


def stall(store, seconds):
    """Let the store's clock jump, as it does while its event loop is blocked."""
    now = store.now
    store.now = lambda: now() + seconds


@in_virtual_time
@pytest.mark.parametrize("reason", ["EXPIRED", "BLOCKED", "REVOKED", "CLOSED"])
async def test_lost_lease_names_its_reason_despite_earlier_short_stalls(cluster, reason, caplog):
    store, lost = cluster.process(), Mock()
    lease = await store.lease(3).start()
    lease.on_lost(Mock(side_effect=ZeroDivisionError))
    lease.on_lost(lost)
    for _ in range(3):
        stall(store, 0.6)
        await asyncio.sleep(1)
    lease.check()
    assert (store.leases, lease.was_lost) == ({lease.id: lease}, False)
    assert 2 < lease.seconds_left < 3
    match reason:
        case "EXPIRED":
            store.is_partitioned = True
        case "BLOCKED":
            stall(store, 3)
            assert (lease.was_lost, lease.seconds_left) == (True, 0)
        case "REVOKED":
            await cluster.apply(RevokeLease(lease.id))
        case "CLOSED":
            await store.aclose()
    await lease.wait_lost(timeout=3)
    lease.on_lost(lost)
    with pytest.raises(LeaseLostError, match=f"was lost: {getattr(keeper, reason)}$"):
        lease.check()
    assert (lost.call_count, store.leases, lease.alive) == (2, {}, False)
    assert "ZeroDivisionError" in caplog.text


@in_virtual_time
async def test_lease_that_was_not_lost_is_reported_as_not_held(cluster):
    lease = cluster.process().lease(1)
    for step in (lease.end, lambda: hold(lease, 0)):
        await step()
        with pytest.raises(LeaseLostError, match="is not held"):
            lease.check()


@in_virtual_time
async def test_leases_beyond_one_renewal_are_all_renewed(cluster, monkeypatch):
    monkeypatch.setattr(keeper, "MAX_RENEWALS", 2)
    store = cluster.process()
    leases = [await store.lease(1).start() for _ in range(5)]
    await asyncio.sleep(2)
    assert all(each.alive for each in leases)
    assert {len(each.ids) for each in cluster.changes[5:]} == {1, 2}


@in_virtual_time
async def test_cancellation_that_coincides_with_a_loss_stays_a_cancellation(cluster):
    store = cluster.process()
    holder = await started(hold(store.lock("x")))
    [lease] = store.leases.values()
    lease.on_lost(holder.cancel)
    await store.delete_range("lock/")
    await asyncio.wait([holder])
    assert holder.cancelled()


@in_virtual_time
async def test_unknown_request_is_repeated_until_it_is_resolved_but_only_for_a_ttl(cluster):
    for error, retries in [
        (None, {1}),
        (NoMasterError("not applied"), {1}),
        (SessionExpiredError("forgotten"), {1}),
        (OutcomeUnknownError("again"), {20, 21}),
    ]:
        store = cluster.process()
        store.change = Mock(side_effect=OutcomeUnknownError("timed out"))
        store.retry = AsyncMock(side_effect=error)
        with pytest.raises(OutcomeUnknownError):
            await hold(store.lock("x", ttl=2))
        del store.change
        await asyncio.sleep(3)
        assert store.retry.call_count in retries
        assert (store.retry.call_args.kwargs, store.internals.tasks) == ({"timeout": 1}, {})


@in_virtual_time
async def test_each_long_wait_logs_its_holder_once_for_all_waiters(cluster, caplog):
    caplog.set_level(logging.INFO, "clusterconsensus.store")
    store, other = cluster.process(), cluster.process()
    other.internals.owner = "host:1"
    for holder, seconds, names in [
        (store.lock("x", ttl=60, value=b"v\xff"), 11, ["v\ufffd in this process"]),
        (other.lock("x", ttl=60), 11, ["host:1"]),
        (other.lock("x", ttl=60), 9, []),
    ]:
        caplog.clear()
        holding = await started(hold(holder, seconds))
        waiters = [hold(store.lock("x", ttl=60), 1.5) for _ in range(2 if names else 1)]
        await asyncio.gather(holding, *waiters)
        assert [each.partition("held by ")[2] for each in caplog.messages] == names


@in_virtual_time
async def test_callers_of_a_task_are_found_through_each_way_of_waiting(cluster):
    async def helper():
        await asyncio.sleep(0.1)
        found.append(awaiting(asyncio.current_task()))

    found = []
    await asyncio.create_task(helper())
    await asyncio.gather(helper(), asyncio.sleep(1))
    await asyncio.shield(helper())
    await asyncio.wait([asyncio.create_task(helper())])
    await asyncio.wait_for(asyncio.create_task(helper()), 1)
    async with asyncio.TaskGroup() as group:
        group.create_task(helper())
    unawaited = asyncio.create_task(helper())
    await asyncio.sleep(1)
    await unawaited
    assert found == [[asyncio.current_task()]] * 6 + [[]]


@in_virtual_time
async def test_job_can_change_the_delay_of_its_entry_only_while_it_holds_it(cluster):
    queue = cluster.process().queue("q", max_tries=3, backoff=0.5)
    await queue.put("")
    for adjust, delay, is_last in [
        (queues.end_with_finish, 0.5, False),
        (lambda entry: queues.set_backoff(entry, 1, 1.5), 1.5, False),
        (lambda entry: queues.postpone(entry, 2), 2, True),
    ]:
        with contextlib.suppress(KeyError):
            async with queue.take() as entry:
                adjust(entry)
                failure = queues.failure_of(entry)
                assert (entry.is_last_try, queues.charged_tries(entry)) == (is_last, entry.tries)
                raise KeyError
        assert cluster.changes[-1].delay == delay
        assert type(failure).__name__ == "Reject" if is_last else failure == cluster.changes[-1]
        adjust(entry)
        queues.count_outage(entry)
        queues.accompany(entry, 0, pytest.fail)
        assert (queues.failure_of(entry), queues.charged_tries(entry)) == (None, entry.tries)
    await queue.put("")
    async with queue.take() as entry:
        await queue.finish(entry, "key", "", revision=0)
        assert queues.failure_of(entry) is None


@in_virtual_time
@pytest.mark.parametrize("loss", ["outage", "counted outage", "stall", "deletion"])
async def test_only_an_outage_refunds_the_try_of_a_lost_entry(cluster, loss):
    async def work():
        async with queue.take() as entry:
            if loss == "counted outage":
                queues.count_outage(entry)
            stall(store, 3 * (loss == "stall"))
            if loss == "deletion":
                await store.delete_range(queue.claims)
            store.is_partitioned = "outage" in loss
            await asyncio.sleep(60)

    store = cluster.process()
    queue = store.queue("q", ttl=2, max_tries=2)
    await queue.put("")
    with pytest.raises(LeaseLostError, match="the entry of queue 'q' was lost"):
        await work()
    store.is_partitioned = False
    await asyncio.sleep(5)
    async with queue.take(timeout=0) as entry:
        assert entry.tries == (1 if loss == "outage" else 2)


@in_virtual_time
async def test_lock_in_the_cleanup_of_a_cancelled_task_reports_its_loss(cluster):
    async def work():
        try:
            await asyncio.sleep(60)
        finally:
            await hold(store.lock("x"))

    store = cluster.process()
    task = await started(work())
    task.cancel()
    await asyncio.sleep(0.1)
    await store.delete_range("lock/")
    with pytest.raises(LeaseLostError):
        await task


@in_virtual_time
async def test_task_that_runs_the_acquire_of_another_may_release(cluster):
    async def use(acquiring):
        assert await acquiring
        await lock.release()

    lock = cluster.process().lock("x")
    await asyncio.create_task(use(lock.acquire()))
    assert await lock.contenders() == []


@in_virtual_time
async def test_job_can_stop_its_queue_or_close_its_store_without_waiting_for_itself(cluster):
    async def job(entry):
        await (queue.stop() if entry.value == b"stop" else store.aclose())
        ended.append(entry.value)

    ended = []
    for value in ("stop", "close"):
        store = cluster.process()
        queue = store.queue(value)
        await queue.put_many([value] * 2)
        await asyncio.wait_for(queue.run(job), 1)
    assert ended == [b"stop", b"close"]
