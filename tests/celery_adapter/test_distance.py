"""The rate and the order of a worker with a pool, whose store is far away."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from clusterconsensus.celery.deliveries import QueueFeed
from clusterconsensus.store.model.atomic_operations import Settle, Take
from clusterconsensus.store.recipes.held_entries import Claim
from tests.celery_adapter.broker_parts import new_prefetch
from tests.celery_adapter.virtual_workers import PoolWorker, disturb, numbered
from tests.store.virtual import at_levels

ROUND_TRIP, TASK_SECONDS = 0.04, 0.01


@pytest.fixture(autouse=True)
def pool(monkeypatch):
    """Provide Celery's state of a worker, and let readers use virtual time."""
    state = SimpleNamespace(reserved_requests=set(), active_requests=set())
    clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr("clusterconsensus.celery.reader.time", clock)
    monkeypatch.setattr("clusterconsensus.celery.reader.worker_state", lambda: state)
    return state


async def run_backlog(cluster, pool, concurrency, limit, is_late):
    """Return the tasks a second and the changes for each task, once the rounds have grown."""
    rng, store, count = random.Random(1), cluster.process(), 200
    await store.queue("celery:a").put_many(numbered(count + 2 * limit))
    store.response_seconds = ROUND_TRIP - 0.001  # the rest is the mean delay of a request
    worker = PoolWorker(store, pool, concurrency=concurrency, is_late=is_late)
    await worker.run(count, limit, lambda: TASK_SECONDS * rng.uniform(0.5, 1.5))
    assert worker.numbers() == list(range(len(worker.received)))
    changes = [each for each in cluster.changes if isinstance(each, Take | Settle)]
    return (count - 81) / (worker.ends[count - 1] - worker.ends[80]), len(changes) / count


@at_levels(9)
@pytest.mark.parametrize("is_late", [False, True])
async def test_multiplier_of_one_costs_a_task_one_round_trip_and_one_change(cluster, pool, is_late):
    rate, changes = await run_backlog(cluster, pool, 4, 4, is_late)
    assert rate > 0.85 * 4 / (ROUND_TRIP + is_late * TASK_SECONDS)
    assert changes < 1.1


@at_levels(9)
@pytest.mark.parametrize("is_late", [False, True])
async def test_prefetch_count_that_the_manual_recommends_keeps_the_pool_busy(
    cluster, pool, is_late
):
    rate, _ = await run_backlog(cluster, pool, 4, 36, is_late)
    assert rate > 0.95 * 4 / TASK_SECONDS


@at_levels(9)
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(("limit", "failure_rate"), [(4, 0), (4, 0.05), (16, 0.05)])
async def test_order_survives_claims_that_join_a_round(
    cluster, pool, monkeypatch, is_late, limit, failure_rate
):
    def note_extension(*arguments):
        extensions.append(extend(*arguments))
        return extensions[-1]

    extend, extensions = Claim.extend, []
    monkeypatch.setattr(Claim, "extend", note_extension)
    rng, store = random.Random(limit), cluster.process()
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many(numbered(40))
    disturb(store, rng, failure_rate)
    worker = PoolWorker(store, pool, concurrency=4, is_late=is_late, queues="ab")
    await worker.run(80, limit, lambda: rng.uniform(0, 2 * TASK_SECONDS))
    assert worker.numbers("a") == worker.numbers("b") == list(range(40))
    assert any(extensions)


@at_levels(9)
@pytest.mark.parametrize(("delay", "held"), [(0.4, [2, 4, 4]), (0.6, [3, 3, 4])])
async def test_round_is_open_for_half_a_round_trip(cluster, delay, held):
    store, channel = cluster.process(), new_prefetch(hub=object())
    await store.queue("celery:a").put_many(numbered(20))
    store.response_seconds = 1
    await channel.set_limit(store, 4)
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(10)
    first, second, *_ = channel.deliveries.held
    await channel.acknowledge(store, first)
    await asyncio.sleep(delay)
    assert channel.may_gather(second) == (delay > 0.5)
    await channel.acknowledge(store, second)
    await asyncio.sleep(1.1 - delay)
    for count in held:
        assert len(channel.deliveries.held) == count
        await asyncio.sleep(0.6)


@at_levels(9)
@pytest.mark.parametrize("state", ["waits", "abandoned", "has a result"])
async def test_claim_that_cannot_be_extended_claims_nothing_more(cluster, state):
    store = cluster.process()
    await store.queue("q").put_many([b"a", b"b"])
    claim = Claim(store, "q", ttl=40, waits=state == "waits")
    if state == "abandoned":
        claim.abandon()
    elif state == "has a result":
        await claim.entries()
    assert not claim.extend(1)
    await asyncio.sleep(1)
    assert len(cluster.state.leases) == (state != "abandoned")
