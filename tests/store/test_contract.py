"""Every recipe behaves the same on every kind of store, and leaves no key, lease, task or watch."""

import asyncio
import contextlib
import itertools

import pytest

from clusterconsensus import ConsensusError, ParticipantClosedError
from clusterconsensus.store import InvalidOperationError, LeaseLostError, WaitTimeoutError
from clusterconsensus.store.local import StoreOnParticipant
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import RevokeLease
from tests.store import contract
from tests.store.contract import TTL, at_every_point, on
from tests.store.virtual import hold, stop
from tests.support.patience import PATIENCE, until

EXCLUSIVE = {
    b"lock/": lambda store, **more: store.lock("x", ttl=TTL, **more),
    b"semaphore/": lambda store, **more: store.semaphore("x", 1, ttl=TTL, **more),
    b"rwlock/": lambda store, **more: store.write_lock("x", ttl=TTL, **more),
    b"election/": lambda store, **more: store.election("x", ttl=TTL).lead("a", **more),
}


@pytest.fixture(autouse=True)
def patient(kind, monkeypatch):
    """Keep a slow machine from looking like a cluster that does not respond."""
    if kind in contract.IMPAIRED:
        return
    monkeypatch.setattr("clusterconsensus.store.caller.waiting.ATTEMPT_SECONDS", PATIENCE)
    monkeypatch.setattr("clusterconsensus.store.caller.key_store.CLOSE_SECONDS", PATIENCE)


async def queued(setup, prefix, work):
    """Start a task, and wait until it has added a key below a prefix."""
    count = len(setup.keys(prefix))
    task = asyncio.create_task(work)
    await until(lambda: len(setup.keys(prefix)) > count or task.done())
    return task


@pytest.mark.essential
@pytest.mark.slow_with(kind=["blocking"])
@pytest.mark.sample(2, "kind")
@on(*contract.ALL)
async def test_locks_admit_one_waiter_at_a_time_in_order(setup):
    async def work(prefix, number):
        async with EXCLUSIVE[prefix](setup.store) as lock:
            assert lock.held
            assert lock.token == min(kv.create_revision for kv in setup.keys(prefix))
            order.append(number)

    for prefix, make in EXCLUSIVE.items():
        order = []
        async with make(setup.other):
            tasks = [await queued(setup, prefix, work(prefix, number)) for number in range(3)]
            assert not order
        await asyncio.gather(*tasks)
        assert order == [0, 1, 2]


@pytest.mark.essential
@pytest.mark.sample(2, "kind")
@on(*contract.ALL)
async def test_readers_share_until_a_writer_waits(setup):
    store = setup.store
    async with setup.other.read_lock("x", ttl=TTL):
        await asyncio.create_task(hold(store.read_lock("x", ttl=TTL), 0))
        writer = await queued(setup, b"rwlock/", hold(store.write_lock("x", ttl=TTL), 0))
        reader = await queued(setup, b"rwlock/", hold(store.read_lock("x", ttl=TTL), 0))
        found = await store.read_lock("x").describe()
        assert [each.holds for each in found] == [True, False, False]
    await asyncio.gather(writer, reader)


@pytest.mark.slow
@on(*contract.ALL)
async def test_every_wait_times_out(setup):
    store = setup.store
    await store.barrier("x").raise_()
    for timeout in (0, 0.02):
        for make in EXCLUSIVE.values():
            async with make(setup.other):
                with pytest.raises(WaitTimeoutError, match="'x' was not acquired"):
                    await asyncio.create_task(hold(make(store, timeout=timeout)))
        with pytest.raises(WaitTimeoutError, match="no entry"):
            await hold(store.queue("x", ttl=TTL).take(timeout=timeout))
        with pytest.raises(WaitTimeoutError, match="not lowered"):
            await store.barrier("x").wait(timeout=timeout)
        with pytest.raises(WaitTimeoutError, match="did not arrive"):
            await hold(store.double_barrier("x", 2, "a", ttl=TTL, timeout=timeout))
    await store.barrier("x").lower()
    await store.barrier("x").wait(timeout=0)


@pytest.mark.slow
@on(*contract.ALL)
async def test_holder_is_notified_of_a_forced_release(setup):
    async def work(block, prefix, revokes):
        async with block as held:
            [kv] = setup.keys(prefix)
            try:
                other = setup.other
                await (other.change(RevokeLease(kv.lease)) if revokes else other.delete(kv.key))
                await until(lambda: setup.kind in contract.BLOCKING and not held.held)
            finally:
                assert not held.held

    queue = setup.store.queue("x", ttl=TTL)
    await queue.put("entry")
    for revokes in (False, True):
        blocks = {prefix: make(setup.store) for prefix, make in EXCLUSIVE.items()}
        for prefix, block in {**blocks, b"queue/x/claims/": queue.take()}.items():
            with pytest.raises(LeaseLostError):
                await work(block, prefix, revokes)
    async with queue.take() as entry:
        assert entry.tries == 3


@pytest.mark.slow
@on(*contract.ALL)
async def test_queue_keeps_its_order_around_dead_letters(setup):
    queue, seen = setup.store.queue("x", ttl=TTL, max_tries=2), []
    for value, priority in (("3", 200), ("bad", 100), ("1", 100), ("2", 100), ("0", 0)):
        await queue.put(value, priority=priority)
    for _ in range(6):
        with contextlib.suppress(ValueError):
            async with queue.take() as entry:
                seen.append(f"{entry.value.decode()}:{entry.tries}")
                int(entry.value)
    assert seen == ["0:1", "bad:1", "bad:2", "1:1", "2:1", "3:1"]
    assert (await queue.dead(), await queue.size()) == ([b"bad"], 0)
    consumer = await queued(setup, b".consumers/", hold(queue.take(), 0))
    assert await queue.revive() == 1
    await consumer


@pytest.mark.sample(2, "kind")
@on(*contract.ALL)
async def test_typed_entry_keeps_its_id_as_a_dead_letter(setup):
    queue = setup.store.queue("x", list[int], ttl=TTL, max_tries=1)
    ids = [await setup.other.queue("x").put("text"), await queue.put([1], delay=-1)]
    with pytest.raises(KeyError):
        async with queue.take() as entry:
            raise KeyError(entry.value)
    letters = await queue.dead_letters()
    assert [each.id for each in letters] == ids == [ids[0], entry.id]
    assert letters[0].error.startswith("failed to decode the entry: DecodeError")
    assert (letters[1].error, letters[1].tries) == ("KeyError: [1]", 1)
    assert (await queue.revive(ids[1]), await queue.discard()) == (1, 1)
    await hold(queue.take(), 0)


@pytest.mark.slow
@on(*contract.ALL)
async def test_loop_of_takes_leaves_the_next_entry_untried(setup):
    queue = setup.store.queue("x", int, ttl=TTL)
    for number in range(11):
        await queue.put(number)
    for number, each in enumerate([queue] * 10 + [setup.other.queue("x", int, ttl=TTL)]):
        async with each.take() as entry:
            assert (entry.value, entry.tries) == (number, 1)


@pytest.mark.sample(1, "kind")
@on(*contract.ALL)
async def test_queue_delivers_the_largest_value_after_a_delay(setup):
    queue, value = setup.store.queue("x", ttl=TTL), b"v" * MAX_VALUE_BYTES
    with pytest.raises(InvalidOperationError, match=str(MAX_VALUE_BYTES)):
        await queue.put(value + b"v")
    await queue.put(value, delay=0.05)
    async with queue.take() as entry:
        assert entry.value == value


@pytest.mark.slow
@on(*contract.ALL)
async def test_queue_runs_a_job_until_the_store_is_closed(setup):
    def job(entry):
        tries.append(entry.tries)
        if entry.tries == 1:
            raise ParticipantClosedError("an error of the job must not end the loop")

    tries = []
    await setup.other.queue("x").put("entry")
    consumer = asyncio.create_task(setup.store.queue("x", ttl=TTL).run(job))
    await until(lambda: setup.keys(b".consumers/") and not setup.keys(b"queue/"))
    await setup.store.__aexit__(None, None, None)
    assert (await consumer, tries) == (None, [1, 2])


@pytest.mark.sample(1, "kind")
@on(*contract.ALL)
async def test_counter_returns_each_sum_once(setup):
    stores = [setup.store, setup.other] * 5
    sums = await asyncio.gather(*(store.counter("x").add() for store in stores))
    assert sorted(sums) == list(range(1, 11))
    assert await setup.store.counter("x").add(-(2**70)) == 10 - 2**70
    await setup.store.put("counter/x", "text")
    with pytest.raises(InvalidOperationError, match="must be an integer"):
        await setup.store.counter("x").add()
    await setup.store.delete("counter/x")


@pytest.mark.sample(1, "kind")
@on("embedded", "remote", "shared", *contract.BLOCKING, *contract.IMPAIRED)
async def test_counter_reports_its_time_left_and_is_reset(setup):
    limit, total = setup.store.counter("x", ttl=600), setup.store.counter("y")
    assert await limit.seconds_left() == await total.seconds_left() == 0
    await setup.other.counter("x", ttl=300).add(5)
    await total.add()
    assert 200 < await limit.seconds_left() <= 300
    async with asyncio.timeout(PATIENCE):  # a logged deadline may be a little later than the TTL
        while await limit.seconds_left() == 300:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert await total.seconds_left() == float("inf")
    for counter in (limit, total, total):
        await counter.reset()
        assert await counter.value() == await counter.seconds_left() == 0
    assert await limit.add() == 1
    assert 500 < await limit.seconds_left() <= 600
    await limit.reset()
    with pytest.raises(InvalidOperationError, match="limit"):
        await setup.store.counter("x" * 2**21).seconds_left()


@pytest.mark.sample(2, "kind")
@on(*contract.ALL)
async def test_map_rejects_a_value_that_readers_cannot_decode(setup):
    prices = setup.store.map("x", float)
    revision = await prices.set("tea", 1.5)
    for value in (float("inf"), "cheap"):
        with pytest.raises(ValueError, match="could not decode"):
            await prices.set("tea", value)
        with pytest.raises(ValueError, match="could not decode"):
            await prices.replace("tea", value, revision)
    assert await prices.items() == {"tea": 1.5}
    await prices.delete("tea")


@pytest.mark.slow
@on(*contract.ALL)
async def test_blocks_can_be_entered_again(setup):
    store = setup.store
    group, queue = store.group("x", ttl=TTL), store.queue("x", ttl=TTL)
    presence, claim, lock = group.join("a", "data"), queue.take(), store.lock("x", ttl=TTL)
    parties = [store.double_barrier("x", 2, name, ttl=TTL) for name in ("a", "b/1")]
    for value in (b"1", b"2"):
        await queue.put(value)
        async with presence, claim as entry, lock as held:
            assert (entry.value, held.held) == (value, True)
            assert await group.members() == {"a": b"data"}
        await asyncio.gather(*(hold(party, 0) for party in parties))


@pytest.mark.sample(1, "kind")
@on(*contract.BLOCKING)
async def test_closing_waits_for_a_thread_to_leave_its_block(setup):
    lock = setup.store.lock("x", ttl=TTL)
    held = await lock.__aenter__()
    closing = asyncio.create_task(setup.store.close())
    await until(lambda: not held.held)
    assert await setup.other.lock("x").contenders() == [b""]
    assert not closing.done()
    with pytest.raises(LeaseLostError):
        await lock.__aexit__(None, None, None)
    await closing


@pytest.mark.sample(2, "kind")
@on(*contract.ASYNCHRONOUS)
async def test_closing_ends_holders_before_their_locks_are_released(setup):
    store, inside, still_locked = setup.store, asyncio.Event(), []

    async def work():
        async with store.lock("x", ttl=TTL) as lock, store.group("x", ttl=TTL).join("a"):
            try:
                inside.set()
                await asyncio.Event().wait()
            finally:
                assert not lock.held
                still_locked.append(await setup.other.entry(lock.key) is not None)

    holder = asyncio.create_task(work())
    await inside.wait()
    waiters = [await queued(setup, b"lock/", hold(store.lock("x", ttl=TTL)))]
    waiters += [asyncio.create_task(hold(store.queue("x", ttl=TTL).take())) for _ in range(3)]
    await until(lambda: setup.keys(b".consumers/"))
    await store.aclose()
    errors = await asyncio.gather(holder, *waiters, return_exceptions=True)
    assert list(map(type, errors)) == [LeaseLostError] + 4 * [ParticipantClosedError]
    assert still_locked == [True]


# An embedded store is also the other one.
@pytest.mark.sample(2, "kind")
@on("virtual", "remote", "shared", *contract.BLOCKING, *contract.IMPAIRED_CLIENTS)
async def test_closing_ends_every_wait(setup):
    store = setup.store
    async with contextlib.AsyncExitStack() as held:
        waiters = []
        for prefix, make in EXCLUSIVE.items():
            await held.enter_async_context(make(setup.other))
            waiters.append(await queued(setup, prefix, hold(make(store))))
        waiters.append(await queued(setup, b".consumers/", hold(store.queue("x", ttl=TTL).take())))
        await store.__aexit__(None, None, None)
        errors = await asyncio.gather(*waiters, return_exceptions=True)
        assert list(map(type, errors)) == 5 * [ParticipantClosedError]


@pytest.mark.sample(1, "kind")
@on("embedded", "remote", "shared", *contract.IMPAIRED)
async def test_loops_that_retry_at_once_neither_block_closing_nor_acquire(setup):
    store, entered, attempts = setup.store, [], itertools.count()

    async def retry(make):
        while next(attempts) < 100_000:  # a loop that never yields would hang the test
            with contextlib.suppress(ConsensusError):
                async with make() as block:
                    entered.append(block)
                    await getattr(block, "lease", block).wait_lost()

    blocks = [store.election("x", ttl=TTL).lead, lambda: store.lease(TTL)]
    tasks = [asyncio.create_task(retry(make)) for make in blocks]
    await until(lambda: len(entered) == 2)
    await store.aclose()
    assert (len(entered), [task.done() for task in tasks]) == (2, [False, False])
    await stop(*tasks)


@on("embedded")
async def test_closed_store_refuses_locks_while_its_participant_runs(setup):
    await StoreOnParticipant.aclose(setup.store)
    with pytest.raises(ParticipantClosedError):
        await setup.store.lock("x", ttl=TTL).acquire()


@pytest.mark.slow
@on(*contract.ASYNCHRONOUS)
async def test_uncontended_blocks_can_be_cancelled_anywhere(setup):
    for make in (
        *EXCLUSIVE.values(),
        lambda store: store.read_lock("x", ttl=TTL),
        lambda store: store.lease(TTL),
        lambda store: store.group("x", ttl=TTL).join("a"),
        lambda store: store.double_barrier("x", 1, "a", ttl=TTL),
    ):
        await at_every_point(
            setup, lambda point, make=make: contract.cancel_at(point, hold(make(setup.store), 0))
        )


async def blocked(setup, point, work):
    """Start work that is cancelled at a point, and wait until it has ended or watches a key."""
    task = asyncio.create_task(contract.cancel_at(point, work))
    await until(lambda: task.done() or len(setup.state.watches))
    return task


@pytest.mark.slow
@on(*contract.ASYNCHRONOUS)
async def test_waits_can_be_cancelled_anywhere(setup):
    store, other = setup.store, setup.other

    async def lock(point):
        async with other.lock("x", ttl=TTL):
            task = await blocked(setup, point, hold(store.lock("x", ttl=TTL), 0))
        return await task

    async def semaphore(point):
        async with other.semaphore("x", 2, ttl=TTL), other.semaphore("x", 2, ttl=TTL):
            task = await blocked(setup, point, hold(store.semaphore("x", 2, ttl=TTL), 0))
        return await task

    async def barrier(point):
        await other.barrier("x").raise_()
        task = await blocked(setup, point, store.barrier("x").wait())
        await other.barrier("x").lower()
        return await task

    async def double_barrier(point):
        task = await blocked(setup, point, hold(store.double_barrier("x", 2, "a", ttl=TTL), 0))
        partner = asyncio.create_task(hold(other.double_barrier("x", 2, "b", ttl=TTL), 0.01))
        await asyncio.wait([task])
        await stop(partner)
        return task.result()

    async def observer(point):
        async def observe():
            async with contextlib.aclosing(store.election("x").observe()) as leaders:
                while not await anext(leaders):
                    pass

        task = await blocked(setup, point, observe())
        async with other.election("x", ttl=TTL).lead("a"):
            return await task

    for scenario in (lock, semaphore, barrier, double_barrier, observer):
        await at_every_point(setup, scenario)


@pytest.mark.slow
@on(*contract.ASYNCHRONOUS)
async def test_cancelled_take_counts_only_delivered_tries(setup):
    queue = setup.store.queue("x", ttl=TTL)

    async def scenario(point):
        tries = []

        async def consume():
            async with queue.take() as entry:
                tries.append(entry.tries)
                await asyncio.sleep(0)

        task = await blocked(setup, point, consume())
        await queue.put("entry")
        was_cancelled = await task
        await until(lambda: not setup.store.internals.tasks)
        if await queue.size():
            await consume()
        assert tries in ([1], [1, 2])
        return was_cancelled

    await at_every_point(setup, scenario)
