"""The behaviour and cleanup of each recipe, on an in-memory store in virtual time."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from clusterconsensus import NoMasterError
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.store import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    LeaseLostError,
    Put,
    Transaction,
)
from clusterconsensus.store.model.operations import RevokeLease
from tests.store.memory import Far, MemoryStore


@pytest.fixture
def run():
    """Runs a coroutine function with a store, on virtual time."""

    def run(main):
        async def whole():
            store = MemoryStore()
            keeping = asyncio.get_running_loop().create_task(store.housekeeping.run())
            try:
                async with asyncio.timeout(1000):
                    await main(store)
                await store.aclose()
                await asyncio.sleep(100)  # every lease that was left has ended
                assert not store.state.leases
            finally:
                keeping.cancel()

        world = World(1)
        try:
            world.run(whole())
        finally:
            world.close()

    return run


def test_lock_is_granted_in_request_order(run):
    async def main(store):
        order, tokens = [], []

        async def work(number):
            await asyncio.sleep(number)
            async with store.lock("L") as lock:
                order.append(number)
                tokens.append(lock.token)
                await asyncio.sleep(50)  # far longer than its lease, which is renewed

        await asyncio.gather(*map(work, range(4)))
        assert order == [0, 1, 2, 3]
        assert tokens == sorted(set(tokens))

    run(main)


def test_uncontended_lock_costs_two_changes(run):
    async def main(store):
        async with store.lock("L"):
            pass
        assert store.submits == 2

    run(main)


def test_reentrant_acquire_raises(run):
    async def main(store):
        async with store.lock("L"):
            with pytest.raises(RuntimeError, match="not reentrant"):
                await store.lock("L").acquire()
            async with store.lock("other"):
                pass
        async with store.lock("L"):
            pass

    run(main)


def test_upgrading_a_read_lock_raises_after_another_reader_has_left(run):
    async def main(store):
        async def read():
            async with store.read_lock("R"):
                pass

        async with store.read_lock("R"):
            await asyncio.ensure_future(read())
            with pytest.raises(RuntimeError, match="not reentrant"):
                await store.write_lock("R").acquire()

    run(main)


def test_abandoned_acquire_leaves_no_key(run):
    async def main(store):
        async with store.lock("L"):
            assert not await _elsewhere(store.lock("L").acquire(timeout=5))
            waiting = asyncio.ensure_future(store.lock("L").acquire())
            await asyncio.sleep(1)
            waiting.cancel()
            await asyncio.sleep(1)
            assert len((await store.range("lock/")).kvs) == 1
        last = store.lock("L")
        assert await last.acquire(timeout=1)
        await last.release()

    run(main)


async def _elsewhere(call):
    return await asyncio.ensure_future(call)


def test_lost_lease_cancels_the_body(run):
    async def main(store):
        seen = []

        async def work():
            async with store.lock("L"):
                [lease] = store.state.leases
                await store.change(RevokeLease(lease))
                try:
                    await asyncio.sleep(1000)
                finally:
                    seen.append("cancelled")

        with pytest.raises(LeaseLostError):
            await work()
        assert seen == ["cancelled"]
        assert asyncio.current_task().cancelling() == 0

    run(main)


def test_semaphore_and_read_write_lock_limit_their_holders(run):
    async def main(store):
        inside = most = 0

        async def work(block):
            nonlocal inside, most
            async with block:
                inside += 1
                most = max(most, inside)
                await asyncio.sleep(1)
                inside -= 1

        await asyncio.gather(*(work(store.semaphore("S", 2)) for _ in range(5)))
        assert most == 2
        most = 0
        await asyncio.gather(*(work(store.read_lock("R")) for _ in range(5)))
        assert most == 5
        most = 0
        await asyncio.gather(*(work(store.write_lock("R")) for _ in range(3)))
        assert most == 1

    run(main)


def test_observer_sees_each_leader(run):
    async def main(store):
        seen = []

        async def observe():
            async for leader in store.election("E").observe():
                seen.append(leader)

        observing = asyncio.ensure_future(observe())
        await asyncio.sleep(1)
        for name in ("a", "b"):
            async with store.election("E").lead(name):
                assert await store.election("E").leader() == name.encode()
                await asyncio.sleep(1)
            await asyncio.sleep(1)
        observing.cancel()
        with suppress(asyncio.CancelledError):
            await observing
        assert seen == [None, b"a", None, b"b", None]

    run(main)


def test_queue_retries_a_failing_entry_until_it_is_a_dead_letter(run):
    async def main(store):
        queue = store.queue("Q", max_tries=2)
        for value, priority in (("late", 200), ("bad", 0), ("good", 100)):
            await queue.put(value, priority=priority)
        done = []
        for _ in range(4):
            with suppress(ValueError):
                async with queue.take() as entry:
                    if entry.value == b"bad":
                        raise ValueError
                    done.append(entry.value)
            await store.settle()
        assert done == [b"good", b"late"]
        with suppress(TimeoutError):
            async with asyncio.timeout(5), queue.take():
                pass
        assert await queue.dead() == [b"bad"]
        assert await queue.size() == 0
        assert await queue.revive() == 1
        async with queue.take() as entry:
            assert (entry.value, entry.tries) == (b"bad", 1)
        assert not (await store.range("queue/")).kvs

    run(main)


def test_counter_counts_each_addition_once(run):
    async def main(store):
        counters = [store.counter("C") for _ in range(3)]
        sums = await asyncio.gather(*(counter.add() for counter in counters for _ in range(10)))
        assert sorted(sums) == list(range(1, 31))
        assert await counters[0].value() == 30

    run(main)


def test_map_stores_typed_values(run):
    async def main(store):
        flags = store.map("flags", dict[str, int])
        watch = flags.watch()
        waiting = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(1)
        await flags.set("a", {"x": 1})
        change = await waiting
        assert (change.key, change.value) == ("a", {"x": 1})
        value, revision = await flags.get_with_revision("a")
        assert await flags.replace("a", {"x": 2}, revision)
        assert not await flags.replace("a", {"x": 3}, revision)
        assert await flags.items() == {"a": {"x": 2}}
        assert value == {"x": 1}
        await watch.aclose()

    run(main)


def test_group_lists_its_current_members(run):
    async def main(store):
        group = store.group("G")
        async with group.join("a", "x"), group.join("b"):
            assert await group.members() == {"a": b"x", "b": b""}
        assert await group.members() == {}

    run(main)


def test_barriers_block_their_waiters(run):
    async def main(store):
        barrier = store.barrier("B")
        await barrier.raise_()
        waiting = asyncio.ensure_future(barrier.wait())
        await asyncio.sleep(1)
        assert not waiting.done()
        await barrier.lower()
        await waiting
        began, ended = [], []

        async def work(number):
            await asyncio.sleep(number)
            async with store.double_barrier("D", 3, str(number)):
                began.append(asyncio.get_running_loop().time())
                await asyncio.sleep(number)
            ended.append(asyncio.get_running_loop().time())

        await asyncio.gather(*map(work, range(3)))
        assert max(began) - min(began) < 0.5
        assert min(ended) >= max(began) + 2

    run(main)


def test_transaction_accepts_strings(run):
    async def main(store):
        unset = Compare("color", CompareTarget.VERSION, CompareResult.EQUAL)
        put = Transaction(success=(Put("color", "blue"), Put("taste", "sweet")))
        assert (await store.transaction([unset], [put])).succeeded
        blue = Compare("color", CompareTarget.VALUE, CompareResult.EQUAL, value="blue")
        assert (await store.transaction([blue], [Delete("taste")])).succeeded
        assert [(kv.key, kv.value) for kv in (await store.range()).kvs] == [(b"color", b"blue")]

    run(main)


def test_slow_waiter_passes_a_barrier_that_was_raised_again(run):
    async def main(store):
        barrier = store.barrier("B")
        await barrier.raise_()
        waiting = asyncio.ensure_future(Far(store).barrier("B").wait())
        await asyncio.sleep(1)
        await barrier.lower()
        await barrier.raise_()
        await asyncio.wait_for(waiting, 10)

    run(main)


def test_double_barrier_keeps_consecutive_rounds_apart(run):
    async def main(store):
        rounds = {"fast": [], "other": [], "far": []}

        async def work(name, own_store):
            for number in range(20):
                async with own_store.double_barrier("D", 3, name):
                    rounds[name].append(number)
                    await asyncio.sleep(0)
                    assert {len(done) for done in rounds.values()} <= {number, number + 1}

        await asyncio.gather(work("fast", store), work("other", store), work("far", Far(store)))
        assert all(done == list(range(20)) for done in rounds.values())
        assert await store.get("barrier/D/ready") is None

    run(main)


class Slow(MemoryStore):
    """A store whose first change takes longer than a lease lives, as while a cluster forms."""

    async def change(self, change, *, timeout=None):
        if not self.submits:
            self.submits += 1
            await asyncio.sleep(15)
        return await super().change(change, timeout=timeout)


def test_lock_is_held_after_a_late_grant(run):
    async def main(_):
        store = Slow()
        async with store.lock("L") as lock:
            assert lock.held
            await asyncio.sleep(30)
            assert lock.held
        await store.aclose()

    run(main)


def test_lock_object_can_be_shared_between_tasks(run):
    async def main(store):
        inside, most = [], []

        async def work(block):
            async with block as held:
                assert held.held
                inside.append(held.token)
                most.append(len(inside))
                await asyncio.sleep(5)
                inside.remove(held.token)

        two, lock = store.semaphore("S", 2), store.lock("L")
        await asyncio.gather(*(work(two) for _ in range(6)))
        assert max(most) == 2
        most.clear()
        await asyncio.gather(*(work(lock) for _ in range(4)))
        assert most == [1] * 4
        assert not (await store.range()).kvs

    run(main)


def test_zero_timeout_acquires_only_a_free_lock(run):
    async def main(store):
        first, second = store.lock("L"), store.lock("L")
        assert await first.acquire(timeout=0)
        began = store.now()
        assert not await asyncio.create_task(second.acquire(timeout=0))
        assert store.now() - began < 0.1
        await first.release()
        assert await second.acquire(timeout=0)
        await second.release()

    run(main)


def test_contenders_lists_holder_and_waiters(run):
    async def main(store):
        async with store.lock("L", value="a"), store.lock("L/other"):
            waiting = asyncio.ensure_future(store.lock("L", value="b").acquire())
            await asyncio.sleep(1)
            assert await store.lock("L").contenders() == [b"a", b"b"]
            waiting.cancel()

    run(main)


def test_locks_with_nested_names_are_independent(run):
    async def main(store):
        async with store.lock("a/b"), store.election("jobs/eu").lead("x"):
            assert await store.lock("a").acquire(timeout=0)
            assert await store.election("jobs").leader() is None

    run(main)


def test_waiters_continue_after_a_snapshot_replaces_the_history(run):
    async def main(store):
        async def snapshot():
            """Install a snapshot, as a member that lagged too far does."""
            await asyncio.sleep(1)
            for number in range(5):
                await store.put("noise", str(number))
            await store.compact(store.state.space.revision)
            store.state.on_cluster_restored(0)
            await asyncio.sleep(1)

        lock, barrier, flags = store.lock("L"), store.barrier("B"), store.map("flags", int)
        await lock.acquire()
        await barrier.raise_()
        await flags.set("old", 1)
        await flags.set("same", 1)
        seen = []

        async def take():
            async with store.queue("Q").take() as entry:
                seen.append(entry.value)

        async def wait_for_lock():
            async with store.lock("L"):
                seen.append("lock")

        async def follow():
            async for change in flags.watch():
                seen.append((change.key, change.value))

        async def look():
            async for present in store.group("G").watch():
                seen.append(tuple(present))

        tasks = [asyncio.create_task(each()) for each in (take, wait_for_lock, barrier.wait)]
        others = [asyncio.create_task(each()) for each in (follow, look)]
        await snapshot()
        assert seen == [("old", 1), ("same", 1), (), ()]
        await flags.delete("old")
        await flags.set("new", 2)
        await lock.release()
        await barrier.lower()
        await store.queue("Q").put("x")
        async with store.group("G").join("me"):
            await asyncio.wait_for(asyncio.gather(*tasks), 10)
            await asyncio.sleep(1)
        assert {b"x", "lock", ("old", None), ("new", 2), ("me",)} <= {*seen}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    run(main)


def test_double_barrier_starts_a_new_round_after_all_parties_died(run):
    async def main(store):
        async def die():
            await store.double_barrier("D", 2, "x").__aenter__()

        await asyncio.gather(die(), store.double_barrier("D", 2, "y").__aenter__())
        for lease in tuple(store.leases.values()):
            await lease.end()
        assert await store.get("barrier/D/ready") is not None
        alone = asyncio.create_task(store.double_barrier("D", 2, "z").__aenter__())
        await asyncio.sleep(5)
        assert not alone.done()
        alone.cancel()
        await asyncio.gather(alone, return_exceptions=True)

    run(main)


def test_counter_rejects_an_amount_that_is_not_an_integer(run):
    async def main(store):
        for odd in (0.5, "1"):
            with pytest.raises(TypeError, match="must be an integer"):
                await store.counter("C").add(odd)
        assert await store.counter("C").add(1) == 1

    run(main)


def test_subtask_whose_acquire_failed_does_not_hold_the_lock(run):
    async def main(store):
        lock = store.lock("L")
        async with lock:
            assert lock.held

            async def other():
                assert not await lock.acquire(timeout=0)
                assert not lock.held
                with pytest.raises(RuntimeError, match="is not held"):
                    await lock.release()

            await asyncio.create_task(other())
            assert lock.held
        assert await asyncio.wait_for(lock.acquire(), 5), "in a task of its own"
        assert lock.held
        await lock.release()
        assert not (await store.range()).kvs

    run(main)


class Frozen(MemoryStore):
    """A store whose process freezes before it reads its first response."""

    was_frozen = False

    async def change(self, change, *, timeout=None):
        result = await super().change(change, timeout=timeout)
        if not self.was_frozen:
            self.was_frozen = True
            await asyncio.sleep(15)
            for lease in list(self.state.leases):
                await super().change(RevokeLease(lease))
        return result


@pytest.mark.parametrize(
    "used",
    [
        lambda store: store.lock("L"),
        lambda store: store.semaphore("S", 2),
        lambda store: store.election("E").lead("a"),
        lambda store: store.group("G").join("a"),
        lambda store: store.double_barrier("B", 1, "a"),
    ],
)
def test_process_frozen_while_joining_joins_again(used, run):
    async def main(_):
        store = Frozen()
        async with used(store):
            assert store.was_frozen
            assert len((await store.range()).kvs) >= 1
        await store.aclose()

    run(main)


class Silent(MemoryStore):
    """A store whose cluster has no majority."""

    async def change(self, change, *, timeout=None):
        await asyncio.sleep(timeout)
        raise NoMasterError("nobody leads")


def test_acquire_raises_if_the_cluster_does_not_respond(run):
    async def main(_):
        store = Silent()
        for timeout, most in ((0, 1), (5, 5)):
            began = store.now()
            with pytest.raises(NoMasterError):
                await store.lock("L").acquire(timeout=timeout)
            assert store.now() - began <= most
        await store.aclose()

    run(main)


def test_queue_name_with_a_reserved_part_is_rejected(run):
    async def main(store):
        assert await store.queue("dead/mails").size() == 0
        for name in ("mails/dead", "mails/entries/x"):
            with pytest.raises(ValueError, match="belong to another queue"):
                store.queue(name)

    run(main)


class Suspended(MemoryStore):
    """A store whose clock goes on while nothing else does."""

    blocked = 0.0

    def now(self):
        return super().now() + self.blocked


@pytest.mark.parametrize(
    "used", [lambda store: store.lock("L"), lambda store: store.election("E").lead("a")]
)
def test_loss_is_reported_after_the_body_blocked_the_loop(used, run):
    async def main(_):
        store = Suspended()
        with pytest.raises(LeaseLostError):
            async with used(store):
                store.blocked = 30.0  # by a call of ``time.sleep``, say
        async with store.lock("other") as lock:
            await lock.release()
        await store.aclose()

    run(main)


def test_long_wait_logs_the_holder(run, caplog):
    async def main(store):
        caplog.set_level("INFO")
        async with store.lock("L", value="host-a"):
            waiting = asyncio.ensure_future(store.lock("L").acquire())
            await asyncio.sleep(11)
            waiting.cancel()
        assert "waited 10 s for lock 'L', which is held by host-a in this process" in caplog.text

    run(main)


def test_block_exited_in_another_task_releases_its_lock(run):
    """This happens with abandoned generators and with fixtures."""

    async def main(store):
        stack = AsyncExitStack()
        await asyncio.ensure_future(stack.enter_async_context(store.lock("L")))
        await stack.aclose()
        async with store.lock("L") as lock:
            await lock.release()
            await lock.acquire()
        assert not (await store.range("lock/")).kvs

    run(main)


def test_map_stores_pydantic_models(run):
    class Limit(pytest.importorskip("pydantic").BaseModel):
        requests: int

    async def main(store):
        limits = store.map("limits", Limit)
        await limits.set("free", Limit(requests=10))
        with pytest.raises(ValueError, match="could not decode"):
            await limits.set("paid", {"requests": "many"})
        assert await limits.items() == {"free": Limit(requests=10)}

    run(main)
