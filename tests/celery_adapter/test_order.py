"""The only consumer of a queue gets its messages in the order in which they were stored."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from clusterconsensus import NoMasterError, NotAppliedError
from clusterconsensus.celery import deliveries, prefetch
from clusterconsensus.celery.deliveries import QueueFeed
from clusterconsensus.store.model.atomic_operations import RenewLeases, Settle, Take
from tests.celery_adapter.broker_parts import new_prefetch
from tests.celery_adapter.broker_site import Site
from tests.celery_adapter.virtual_workers import SoloWorker, disturb, numbered
from tests.store.virtual import in_virtual_time, started


@pytest.fixture(autouse=True)
def virtual_readers(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr("clusterconsensus.celery.reader.time", clock)


@pytest.mark.slow
@in_virtual_time
@pytest.mark.parametrize("failure_rate", [0, 0.05])
@pytest.mark.parametrize("limit", [1, 4, 16, 0])
async def test_order_survives_long_tasks_slow_responses_and_failures(cluster, limit, failure_rate):
    rng, store = random.Random(limit), cluster.process()
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many(numbered(25))
    disturb(store, rng, failure_rate)
    worker = SoloWorker(store, "ab")
    await worker.run(50, limit, lambda: rng.choice([0, 0, 0, rng.uniform(0.15, 0.5)]))
    assert worker.numbers("a") == worker.numbers("b") == list(range(25))
    assert not any(each["properties"]["delivery_info"]["redelivered"] for each in worker.received)


@in_virtual_time
async def test_next_round_runs_while_the_reader_takes_the_previous_one(cluster):
    store = cluster.process()
    await store.queue("celery:a").put_many(numbered(100))
    store.response_seconds = 0.04
    worker, began = SoloWorker(store), store.now()
    await worker.run(100, 16, lambda: 0.01)
    assert worker.numbers() == list(range(100))
    assert store.now() - began < 1.25  # the tasks take 1 s, and a pause for each round 0.4 s


@in_virtual_time
async def test_round_in_flight_does_not_overtake_the_messages_of_an_absent_reader(cluster):
    store = cluster.process()
    await store.queue("celery:a").put_many(numbered(12))
    store.response_seconds = 1
    worker = SoloWorker(store)
    await worker.run(12, 8, lambda: 0.6 if len(worker.received) == 2 else 0)
    assert worker.numbers() == list(range(12))


@in_virtual_time
async def test_other_consumer_gets_the_unseen_messages_of_an_absent_reader(cluster):
    store = cluster.process()
    await store.queue("celery:a").put_many(numbered(12))
    worker = SoloWorker(store)
    running = await started(worker.run(4, 8, lambda: 60 if len(worker.received) == 4 else 0.01))
    await asyncio.sleep(1)
    other = new_prefetch().deliveries
    payloads = [await other.fetch(cluster.process(), "a") for _ in range(8)]
    assert [each and each["headers"]["number"] for each in payloads] == list(range(4, 12))
    await running


@in_virtual_time
async def test_claim_waits_for_a_return_that_an_outage_delays_beyond_a_lease(cluster):
    async def refuse_returns(operation, *, timeout=None):
        if isinstance(operation, Settle) and store.now() < 2 * deliveries.LEASE_SECONDS:
            await cluster.apply(RenewLeases((operation.lease,)))  # as a new master extends it
            raise NoMasterError("no master")
        return await change(operation)

    store = cluster.process()
    await store.queue("celery:a").put_many(numbered(3))
    change, store.change = store.change, refuse_returns
    closed = new_prefetch().deliveries
    await closed.fetch(store, "a")
    closed.release_unseen(*closed.held.values())
    with pytest.raises(NotAppliedError, match="earlier messages were returned"):
        await new_prefetch().deliveries.fetch(store, "a")
    worker = SoloWorker(store)
    await worker.run(3, 4, lambda: 0)
    assert worker.numbers() == [0, 1, 2]


@in_virtual_time
async def test_return_of_one_queue_does_not_delay_another(cluster):
    store, channel = cluster.process(), new_prefetch().deliveries
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many(numbered(1))
    await channel.fetch(store, "a")
    store.is_partitioned = True
    returning = channel.release_unseen(*channel.held.values())
    await asyncio.sleep(1)
    store.is_partitioned = False
    assert await channel.fetch(store, "b")
    assert not returning.done()


def test_reader_that_returns_while_its_messages_do_gets_the_oldest():
    def release_and_read(delivery):
        taken.append(feed.pop())

    channel, feed, taken = new_prefetch(), QueueFeed("a"), []
    channel.deliveries.release_unseen = release_and_read
    for tag in "abcd":
        feed.unseen.append({"properties": {"delivery_tag": tag}})
        channel.deliveries.held[tag] = tag
    channel._release_unseen(feed)
    assert [each["properties"]["delivery_tag"] for each in taken] == ["a", "b"]


@in_virtual_time
@pytest.mark.parametrize("limit", [1, 2, 4, 16])
async def test_two_backlogs_get_equal_turns(cluster, limit):
    store = cluster.process()
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many(numbered(40))
    worker = SoloWorker(store, "ab")
    await worker.run(40, limit, lambda: 0.001)
    assert abs(len(worker.numbers("a")) - 20) <= limit


@in_virtual_time
async def test_two_backlogs_divide_the_room_that_is_freed_at_once(cluster):
    store, channel = cluster.process(), new_prefetch()
    await channel.set_limit(store, 16)
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many(numbered(40))
        await channel.add_feed(store, QueueFeed(queue))
    await asyncio.sleep(1)
    channel.gathered.extend(list(channel.deliveries.held)[:6])
    earlier = set(channel.deliveries.held)
    await channel.acknowledge_soon(store)
    await asyncio.sleep(1)
    assert sorted(tag[0] for tag in set(channel.deliveries.held) - earlier) == list("aaabbb")


@in_virtual_time
async def test_get_whose_lease_expires_before_the_response_claims_again(cluster):
    store = cluster.process()
    await store.queue("celery:a").put_many(numbered(2))
    store.response_seconds = 2 * deliveries.LEASE_SECONDS
    getting = await started(new_prefetch().deliveries.fetch(store, "a"))
    store.response_seconds = 0.001
    assert (await getting)["headers"] == {"number": 0}


@in_virtual_time
async def test_round_has_a_limit_and_few_claims_pass_the_end_of_a_backlog(cluster, monkeypatch):
    monkeypatch.setattr(prefetch, "MAX_ROUND", 4)
    store, channel = cluster.process(), new_prefetch()
    await store.queue("celery:a").put_many(numbered(12))
    store.response_seconds = 1
    cluster.reset_counts()
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(0.5)
    for count in (1, 3, 7, 11, 12, 12):
        await asyncio.sleep(1)
        assert len(channel.deliveries.held) == count
    claims = [each for each in cluster.changes if isinstance(each, Take)]
    assert [each.wait for each in claims] == [True, *[False] * 14, True]


@pytest.mark.slow
def test_solo_worker_keeps_the_order_when_the_master_is_killed(tmp_path):
    with Site(tmp_path, "abc", task_acks_late=True) as site:
        sent = [str(number) for number in range(120)]
        for number, text in enumerate(sent):
            site.send("note", text)
            if number % 20 == 10:
                site.send("nap", 0.3)  # the worker's unseen messages return meanwhile
        master = site.until(site.master)
        site.worker("--prefetch-multiplier=16", pool="solo", concurrency=1)
        site.wait_for("20")
        site.served.kill(master)
        site.wait_for(*sent)
        assert site.notes() == sent
