"""Loops that share a permit run one job at a time, take turns, and claim only what they run."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from clusterconsensus import ReadFailedError
from clusterconsensus.store import QuotaExceededError
from clusterconsensus.store.recipes.consumer import Consumer
from clusterconsensus.store.recipes.queue import end_with_finish
from clusterconsensus.store.recipes.schedule import loops_of
from clusterconsensus.store.running import loops
from clusterconsensus.store.running.executor import Executor
from clusterconsensus.store.running.permit import Permit
from tests.store.virtual import hold, in_virtual_time, started, stop


@pytest.fixture
def permit(tmp_path):
    with (tmp_path / "locks").open("w+b") as file:
        yield Permit(file.fileno())


@contextlib.asynccontextmanager
async def consuming(queue, permit, job, seats=None):
    queue.internals.use_permit(permit, seats)
    running = await started(queue.run(job))
    yield
    assert not running.done()
    await stop(running)


@in_virtual_time
@pytest.mark.parametrize("finishes", [False, True])
async def test_queues_take_turns_and_leave_other_entries_unclaimed(cluster, permit, finishes):
    async def job(entry):
        order.append((entry.value, round(store.now())))
        await asyncio.sleep(1)
        leases.append(len(cluster.state.leases))
        if finishes:
            end_with_finish(entry)
            await store.queue(entry.value).finish(entry, str(entry.token), "", revision=0)

    store, order, leases = cluster.process(), [], []
    a, b = store.queue("a"), store.queue("b")
    async with consuming(a, permit, job, seats=2), consuming(b, permit, job):
        await a.put_many(["a"] * 2)
        await b.put_many(["b"] * 4)
        await asyncio.sleep(8)
    assert order == [(name.encode(), second) for second, name in enumerate("ababbb")]
    assert (leases, permit.seats) == ([1] * 6, {b"a": 2})
    assert len(cluster.changes) == 2 + 5 + 6  # puts, separate claims and acknowledgements


@in_virtual_time
async def test_job_that_continues_after_finish_leaves_the_next_entry_to_others(cluster, permit):
    async def job(entry):
        await queue.finish(entry, "key", "", revision=0)
        states.append(await queue.status(ids[1]))
        await asyncio.sleep(60)

    queue, states = cluster.process().queue("q"), []
    ids = await queue.put_many(["a", "b"])
    async with consuming(queue, permit, job):
        assert states == ["waiting"]


@in_virtual_time
async def test_idle_loop_costs_nothing_and_starts_a_delayed_entry_on_time(cluster, permit):
    async def job(entry):
        starts.append(store.now() - began)

    store, starts = cluster.process(), []
    async with consuming(queue := store.queue("q"), permit, job):
        for changes in (5, 3):  # the first delay needs the replicated time
            cluster.reset_counts()
            began = store.now()
            await queue.put("", delay=2)
            await asyncio.sleep(1)
            assert not cluster.state.leases
            await asyncio.sleep(3)
            assert (len(cluster.changes), cluster.reads <= 2) == (changes, True)
    assert starts == pytest.approx([2, 2], abs=0.1)


@in_virtual_time
async def test_loop_claims_only_with_a_slot_and_returns_it_before_the_job(cluster, permit):
    async def job(entry):
        held.append(set(slots))

    def take_slot(name, entries):
        if entries > taken_by_others:
            slots.add(name)
        return entries > taken_by_others

    slots, held, taken_by_others = set(), [], 1
    permit.take_claim_slot, permit.return_claim_slot = take_slot, slots.discard
    async with consuming(queue := cluster.process().queue("q"), permit, job):
        await queue.put("")
        await asyncio.sleep(1)
        assert (held, cluster.reads < 100) == ([], True)
        taken_by_others = 0
        await asyncio.sleep(0.1)
        assert held == [set()]


@in_virtual_time
async def test_consumer_without_a_lease_reports_an_outage(cluster, permit):
    store = cluster.process()
    queue, store.ask_all = store.queue("q"), Mock(side_effect=ReadFailedError("outage"))
    queue.internals.use_permit(permit, None)
    with pytest.raises(ReadFailedError):
        await hold(queue.take())


@in_virtual_time
async def test_ticks_and_entries_wait_for_each_other(cluster, permit):
    async def job(work):
        order.append((type(work).__name__, round(store.now())))
        await asyncio.sleep(2)

    store, order = cluster.process(), []
    schedules = [store.schedule(name, every=9) for name in "st"]
    for each in schedules:
        loops_of(each).use_permit(permit, None)
    ticking = [await started(each.run(job)) for each in schedules]
    async with consuming(queue := store.queue("q"), permit, job):
        for delay in (8, 13):
            await queue.put("", delay=delay)
        await asyncio.sleep(17)
        assert (len(cluster.changes) < 30, len(cluster.state.leases)) == (True, 0)
    await stop(*ticking)
    assert order == [("Entry", 8), ("Tick", 10), ("Tick", 12), ("Entry", 14)]


@in_virtual_time
async def test_schedule_keeps_the_permit_while_the_thread_of_its_failed_job_runs(
    cluster, permit, monkeypatch
):
    class Lingering(Executor):
        async def call(self, tick):
            self.ends_at = store.now() + 5
            has_begun.set()
            raise TimeoutError

        async def until_ready(self):
            await asyncio.sleep(getattr(self, "ends_at", 0) - store.now())

    async def job(entry):
        starts.append(round(store.now() - began))

    monkeypatch.setattr(loops, "until_logged", lambda: asyncio.sleep(30))
    store, starts = cluster.process(), []
    failing, healthy = loops_of(store.schedule("a", every=1)), store.queue("b")
    failing.use_permit(permit, None)
    has_begun = asyncio.Event()
    running = await started(failing.run(loops.JobLoop(0), Lingering(job, None)))
    await has_begun.wait()
    began = store.now()
    async with consuming(healthy, permit, job):
        await healthy.put("1")
        await asyncio.sleep(10)
    await stop(running)
    assert starts == [5]


@in_virtual_time
async def test_loop_releases_the_permit_while_it_pauses_after_a_refused_claim(
    cluster, permit, monkeypatch
):
    queue = cluster.process().queue("q")
    await queue.put("a")
    claim = Mock(side_effect=QuotaExceededError("the store is full"))
    monkeypatch.setattr(Consumer, "_claim", claim)
    async with consuming(queue, permit, Mock()):
        await asyncio.sleep(0.5)
        assert claim.called
        assert await permit.try_acquire(b"other")
