"""A waiter learns from the event of a release that it is first, and only if that is true."""

import asyncio

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.store.client.watch_feed import MAX_FIRST_WAITERS
from clusterconsensus.store.replicated.indexes import WORTH_INDEXING
from tests.store.client.rig import simulate

SETTLE_SECONDS = 0.2  # of virtual time


async def join(store, name="x"):
    lock = store.lock(name, ttl=60)
    task = asyncio.create_task(lock.acquire())
    await asyncio.sleep(SETTLE_SECONDS)
    return lock, task


async def admitted(waiters):
    await asyncio.sleep(SETTLE_SECONDS)
    return [task.done() and not task.cancelled() and task.result() for _, task in waiters]


@pytest.mark.slow_with(remote=[True], count=[WORTH_INDEXING + 4])
@pytest.mark.costly(6)
@pytest.mark.parametrize("nested", [0, 1, 2 * WORTH_INDEXING])
@pytest.mark.parametrize("count", [4, WORTH_INDEXING + 4])
@pytest.mark.parametrize("remote", [False, True])
def test_waiter_that_gives_up_does_not_admit_its_successor(remote, count, nested):
    async def main(rig):
        [member] = await rig.cluster("a")
        store = await rig.client() if remote else member
        for number in range(nested):
            await member.put(f"lock/x/nested/{number}", "")
        waiters = [await join(store) for _ in range(count)]
        waiters.pop(1)[1].cancel()
        while waiters:
            assert await admitted(waiters) == [True] + [False] * (len(waiters) - 1)
            await waiters.pop(0)[0].release()

    simulate(main)


@pytest.mark.parametrize("remote", [False, True])
def test_waiter_that_is_deleted_with_its_blocker_joins_again(remote):
    async def main(rig):
        [member] = await rig.cluster("a")
        await join(member)
        lock, task = await join(await rig.client() if remote else member)
        await member.delete_range("lock/")
        deleted_in = member.known_revision
        assert await task
        assert lock.token > deleted_in

    simulate(main)


@pytest.mark.slow
def test_more_waiters_are_admitted_at_once_than_a_client_remembers():
    async def main(rig):
        [member] = await rig.cluster("a")
        client, lease = await rig.client(), await member.lease(60).start()
        names = [str(number) for number in range(2 * MAX_FIRST_WAITERS)]
        await asyncio.gather(*(member.put(f"lock/{name}/0", "", lease=lease) for name in names))
        waiters = await asyncio.gather(*(join(client, name) for name in names))
        assert not any(await admitted(waiters))
        await lease.end()
        assert all(await admitted(waiters))
        assert 0 < client.sent["read"] < len(names)

    simulate(main)


def test_cleanup_of_cancelled_task_can_wait_after_another_local_waiter():
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client()
        ahead = [await join(client) for _ in range(2)]

        async def acquire_in_cleanup():
            asyncio.current_task().cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.Event().wait()
            return await client.lock("x").acquire()

        last = [(None, asyncio.create_task(acquire_in_cleanup()))]
        for lock, _ in ahead:
            assert await admitted(last) == [False]
            await lock.release()
        assert await admitted(last) == [True]

    simulate(main)


@pytest.mark.parametrize("operation", [b'"enqueue"', b'"take"'])
@pytest.mark.parametrize("outage_seconds", [0, 7])
def test_request_that_arrives_after_its_cleanup_leaves_nothing(operation, outage_seconds):
    async def main(rig):
        [member] = await rig.cluster("a")
        client, delayed = await rig.client(), []
        await client.queue("q").put("entry")

        def delay(exchange):
            if operation not in exchange.body:
                return None
            delayed.append(exchange)
            return "silent"

        client.fault = delay
        lock, take = client.lock("x", timeout=1), client.queue("q", ttl=10).take(timeout=1)
        with pytest.raises(OutcomeUnknownError):
            await (lock if operation == b'"enqueue"' else take).__aenter__()
        await asyncio.sleep(outage_seconds)
        client.fault = lambda exchange: None
        await asyncio.sleep(1)
        delayed[0].fault = None  # as when a frozen member resumes
        late = asyncio.create_task(delayed[0].serve({}))
        await asyncio.sleep(1)
        late.cancel()
        assert not member.state.leases
        async with member.lock("x", timeout=0), member.queue("q").take(timeout=0) as entry:
            assert entry.tries == 1

    simulate(main)


def test_cut_off_master_closes_soon_after_it_has_stepped_down():
    async def main(rig):
        a, *_ = await rig.cluster("abc", election_timeout_seconds=1.0)
        await a.participant.transfer_master("a")
        await asyncio.sleep(1)
        rig.isolate("a")
        began = rig.world.now
        await a.aclose()
        await a.participant.aclose()
        assert rig.world.now - began < 3.5

    simulate(main)
