"""The rate and the order of a worker with a pool, whose store is far away."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from clusterconsensus import NotAppliedError
from clusterconsensus.celery import messages
from clusterconsensus.celery.deliveries import QueueFeed
from clusterconsensus.celery.reader import ABSENCE_SECONDS
from clusterconsensus.store.model.atomic_operations import Settle, Take, Verdict
from clusterconsensus.store.model.errors import LeaseNotFoundError
from tests.celery_adapter.broker_parts import new_prefetch
from tests.celery_adapter.virtual_workers import PoolWorker, disturb, numbered
from tests.store.virtual import in_virtual_time, started, stop

ROUND_TRIP, TASK_SECONDS = 0.04, 0.01


@pytest.fixture(autouse=True)
def pool(monkeypatch):
    """Provide Celery's state of a worker, and let readers use virtual time."""
    state = SimpleNamespace(reserved_requests=set(), active_requests=set())
    clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr("clusterconsensus.celery.reader.time", clock)
    monkeypatch.setattr("clusterconsensus.celery.reader.worker_state", lambda: state)
    return state


def distant_store(cluster):
    store = cluster.process()
    store.response_seconds = ROUND_TRIP - 0.001  # the rest is the mean delay of a request
    return store


def count_returns(cluster):
    settlements = [each for each in cluster.changes if isinstance(each, Settle)]
    return sum(each.verdict == Verdict.UNSEEN for each in settlements)


async def claim_ahead(cluster, round_trip=ROUND_TRIP):
    """Return a store and a channel that has just received four messages, and four early ones."""
    store, channel = cluster.process(), new_prefetch(hub=object())
    await store.queue("celery:a").put_many(numbered(60))
    store.response_seconds = round_trip
    await channel.set_limit(store, 4)
    await channel.add_feed(store, QueueFeed("a"))
    for _ in range(80):
        await asyncio.sleep(round_trip / 8)
        for tag in list(channel.deliveries.held):
            await channel.acknowledge(store, tag)
    for _ in range(24):
        if channel.early:
            break
        await asyncio.sleep(round_trip / 8)
    assert (len(channel.deliveries.held), len(channel.early)) == (8, 4)
    return store, channel


@pytest.mark.slow
@in_virtual_time
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("concurrency", "limit"), [(4, 4), (1, 4), (4, 16)])
async def test_worker_gets_its_prefetch_count_in_each_round_trip(
    cluster, pool, concurrency, limit, is_late
):
    rng, store, first, last = random.Random(1), distant_store(cluster), 50, 146
    await store.queue("celery:a").put_many(numbered(last + 3 * limit))
    worker = PoolWorker(store, pool, concurrency=concurrency, is_late=is_late)
    await worker.run(last + 1, limit, lambda: TASK_SECONDS * rng.uniform(0.5, 1.5))
    assert worker.numbers() == list(range(len(worker.received)))
    rate = (last - first) / (worker.ends[last] - worker.ends[first])
    assert rate > 0.9 * limit / ROUND_TRIP


@pytest.mark.slow
@in_virtual_time
async def test_large_prefetch_count_is_claimed_in_few_rounds(cluster):
    store, channel = cluster.process(), new_prefetch()
    await store.queue("celery:a").put_many(numbered(255))
    store.response_seconds = 1
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(8.5)  # the rounds double from 1 to 128
    assert len(channel.deliveries.held) == 255


@in_virtual_time
async def test_rounds_start_small_again_after_a_failure(cluster):
    async def change_over_narrow_link(operation, *, timeout=None):
        if not isinstance(operation, Take):
            return await change(operation)
        in_flight.append(operation)
        try:
            await asyncio.sleep(ROUND_TRIP)
            if len(in_flight) > 4:
                raise NotAppliedError("timed out")
            return await change(operation)
        finally:
            in_flight.remove(operation)

    store, channel, in_flight = cluster.process(), new_prefetch(), []
    await store.queue("celery:a").put_many(numbered(20))
    change, store.change = store.change, change_over_narrow_link
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(30)
    assert len(channel.deliveries.held) == 20


@in_virtual_time
@pytest.mark.parametrize("steps", range(6))
@pytest.mark.parametrize("error", [NotAppliedError, LeaseNotFoundError])
async def test_round_that_fails_as_it_is_cancelled_ends_quietly(cluster, error, steps):
    async def change_or_fail(operation, *, timeout=None):
        if isinstance(operation, Take):
            answers.append(asyncio.get_running_loop().create_future())
            await answers[-1]
        return await change(operation)

    store, channel, feed, answers = cluster.process(), new_prefetch(), QueueFeed("a"), []
    await store.queue("celery:a").put_many(numbered(9))
    change, store.change = store.change, change_or_fail
    await channel.add_feed(store, feed)
    await asyncio.sleep(0.1)
    answers.pop().set_result(None)
    await asyncio.sleep(0.1)
    task, (first, _) = channel._rounds[feed].task, answers
    first.set_exception(error("failed"))
    for _ in range(steps):
        await asyncio.sleep(0)
    await channel.remove_feed(store, feed)
    await asyncio.sleep(5)
    assert task.cancelled() or task.result() is None
    assert not channel._feeds
    channel._reader.fail.assert_not_called()


@in_virtual_time
async def test_delay_keys_of_a_round_are_read_in_one_round_trip(cluster):
    async def ask_from_afar(questions, **options):
        await asyncio.sleep(ROUND_TRIP)
        return await ask_all(questions, **options)

    store, deliveries, feed = distant_store(cluster), new_prefetch().deliveries, QueueFeed("a")
    for number, value in enumerate(numbered(8)):
        key = f"delay/{number}" if number % 4 else None
        payload = messages.decode(value) | {messages.DELAY_KEY_FIELD: key}
        await store.queue("celery:a").put(messages.encode(payload), id_key=key)
    await store.delete("delay/5")
    ask_all, store.ask_all = store.ask_all, ask_from_afar
    began_at = store.now()
    claim = deliveries.begin_claim(store, feed, count=8)
    payloads = await deliveries.receive(store, feed, claim, room=lambda: 8)
    assert store.now() - began_at < 3 * ROUND_TRIP
    assert [each["headers"]["number"] for each in payloads] == list(range(8))
    assert [each["headers"]["number"] for each in payloads if each.get("is_revoked")] == [5]


@in_virtual_time
@pytest.mark.parametrize("is_late", [False, True])
async def test_long_tasks_are_not_claimed_ahead(cluster, pool, is_late):
    rng, store = random.Random(1), distant_store(cluster)
    await store.queue("celery:a").put_many(numbered(40))
    worker = PoolWorker(store, pool, concurrency=4, is_late=is_late)
    running = await started(worker.run(100, 4, lambda: rng.uniform(1, 3)))
    await asyncio.sleep(1)
    cluster.reset_counts()
    await asyncio.sleep(12)
    assert len(worker.ends) > 16
    assert count_returns(cluster) == 0
    await stop(running)


@pytest.mark.slow
@in_virtual_time
async def test_tasks_that_end_together_are_not_claimed_too_soon(cluster, pool):
    store = distant_store(cluster)
    await store.queue("celery:a").put_many(numbered(80))
    worker = PoolWorker(store, pool, concurrency=8, is_late=True)
    running = await started(worker.run(100, 8, lambda: 5 * ROUND_TRIP))
    await asyncio.sleep(2)
    assert len(worker.ends) > 50
    assert count_returns(cluster) == 0
    await stop(running)


@in_virtual_time
@pytest.mark.parametrize("round_trip", [ROUND_TRIP, 1])
async def test_early_messages_return_within_a_round_trip_as_undelivered(cluster, round_trip):
    store, channel = await claim_ahead(cluster, round_trip)
    numbers = [payload["headers"]["number"] for _, payload in channel.early]
    await asyncio.sleep(min(round_trip + 0.005, ABSENCE_SECONDS) + 0.005)
    other = new_prefetch().deliveries
    for number in numbers:
        payload = await other.fetch(cluster.process(), "a")
        assert payload["headers"]["number"] == number
        assert not payload["properties"]["delivery_info"]["redelivered"]

    cluster.reset_counts()
    await channel.acknowledge(store, next(iter(channel.deliveries.held)))
    await asyncio.sleep(10 * round_trip)
    assert len(channel.deliveries.held) == 4
    assert count_returns(cluster) == 0


@in_virtual_time
async def test_gathered_acknowledgement_admits_the_oldest_early_message(cluster):
    store, channel = await claim_ahead(cluster)
    _, *later = channel.early
    channel.gathered.append(next(iter(channel.deliveries.held)))
    await channel.acknowledge_soon(store)
    assert list(channel.early) == later
    assert len(channel.gathered) == 1


@in_virtual_time
@pytest.mark.parametrize("end", ["close", "release_all"])
async def test_early_messages_return_with_the_others(cluster, end):
    store, channel = await claim_ahead(cluster)
    channel._reader.is_waiting = channel._reader.wants_message = False
    await getattr(channel, end)(store)
    assert not channel.early
    other = new_prefetch().deliveries
    payloads = [await other.fetch(store, "a") for _ in range(9)]
    flags = [each["properties"]["delivery_info"]["redelivered"] for each in payloads]
    assert flags == [True] * 4 + [False] * 5


@pytest.mark.slow_with(limit=[16])
@pytest.mark.costly(2)
@in_virtual_time
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("limit", "failure_rate"), [(4, 0), (4, 0.05), (16, 0.05)])
async def test_order_survives_returns_of_early_messages(
    cluster, pool, is_late, limit, failure_rate
):
    def task_seconds():
        return 0.5 if len(worker.received) % 40 >= 34 else rng.uniform(0, 2 * TASK_SECONDS)

    def note_return(feed):
        returned.append(worker.prefetch._has_early(feed))
        return release(feed)

    rng, store, returned = random.Random(limit), cluster.process(), []
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many(numbered(45))
    disturb(store, rng, failure_rate)
    worker = PoolWorker(store, pool, concurrency=4, is_late=is_late, queues="ab")
    release, worker.prefetch._release_early = worker.prefetch._release_early, note_return
    await worker.run(90, limit, task_seconds)
    assert worker.numbers("a") == worker.numbers("b") == list(range(45))
    assert not any(each["properties"]["delivery_info"]["redelivered"] for each in worker.received)
    assert any(returned) or failure_rate


@pytest.mark.slow
@in_virtual_time
async def test_queue_that_fills_later_gets_equal_turns(cluster, pool):
    store = distant_store(cluster)
    await store.queue("celery:a").put_many(numbered(100))
    worker = PoolWorker(store, pool, concurrency=4, is_late=True, queues="ab")
    running = await started(worker.run(100, 4, lambda: TASK_SECONDS))
    await asyncio.sleep(0.5)
    await cluster.process().queue("celery:b").put_many(numbered(60))
    earlier = len(worker.received)
    await running
    assert abs(len(worker.numbers("b")) - (len(worker.received) - earlier) / 2) <= 6


@pytest.mark.slow
@in_virtual_time
async def test_two_workers_share_a_backlog_and_return_nothing(cluster, pool):
    rng = random.Random(1)
    await cluster.process().queue("celery:a").put_many(numbered(120))
    workers = [PoolWorker(distant_store(cluster), pool, concurrency=4, is_late=True) for _ in "ab"]
    running = [
        await started(each.run(1000, 4, lambda: rng.expovariate(1 / TASK_SECONDS)))
        for each in workers
    ]
    await asyncio.sleep(1)
    assert sorted(workers[0].numbers() + workers[1].numbers()) == list(range(120))
    assert abs(len(workers[0].ends) - 60) <= 8
    assert count_returns(cluster) == 0
    await stop(*running)
