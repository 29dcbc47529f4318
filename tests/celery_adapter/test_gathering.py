"""A busy worker gathers late acknowledgements, and no others."""

import asyncio
from unittest.mock import Mock

import pytest
from celery import signals
from celery.worker import state
from celery.worker.request import Request

from clusterconsensus.celery import messages, prefetch
from clusterconsensus.celery.deliveries import QueueFeed
from clusterconsensus.store.model.atomic_operations import Take
from tests.celery_adapter.broker_parts import new_prefetch
from tests.harness.waiting import until
from tests.store.virtual import in_virtual_time

TASK = messages.encode({"body": "", "headers": {"task": "a"}, "properties": {"delivery_info": {}}})


@pytest.fixture
def worker(app, store, read, monkeypatch):
    """Provide a function that gives four tasks to a worker, which gathers without a time limit."""

    def start(*, acks_late, waiting, hub):
        for name in "abcd":
            app.send_task(name)
        reader = read(prefetch=4)
        received = [reader.next() for _ in range(4)]
        reader.consumer.cancel()
        if hub:
            reader.connection.register_with_event_loop(Mock())

        @app.task(acks_late=acks_late, shared=False)
        def task():
            pass

        for message in received:
            request = Request(message, app=app, task=task)
            signals.task_received.send(sender=Mock(hub=None), request=request)
        monkeypatch.setattr(state, "reserved_requests", range(waiting + 2))
        monkeypatch.setattr(state, "active_requests", range(2))
        return reader.connection.default_channel, received

    monkeypatch.setattr(prefetch, "GATHER_SECONDS", 1000)
    return start


@pytest.mark.parametrize(
    ("acks_late", "waiting", "hub"), [(False, 9, True), (True, 0, True), (True, 9, False)]
)
def test_early_or_idle_acknowledgement_is_not_delayed(worker, store, acks_late, waiting, hub):
    _, received = worker(acks_late=acks_late, waiting=waiting, hub=hub)
    received[0].ack()
    until(lambda: store.queue("celery:celery").size() == 3)


@pytest.mark.parametrize("end", ["as many as wait", "close", "recover"])
def test_late_acknowledgements_wait_and_are_not_lost(worker, store, end):
    channel, received = worker(acks_late=True, waiting=3, hub=True)
    received[0].ack()
    received[1].ack()
    assert store.queue("celery:celery").size() == 4
    assert len(channel._prefetch.gathered) == 2
    {"close": channel.close, "recover": channel.basic_recover}.get(end, received[2].ack)()
    until(lambda: store.queue("celery:celery").size() == (1 if end == "as many as wait" else 2))


@in_virtual_time
async def test_gathered_acknowledgements_leave_after_ten_milliseconds_in_the_next_claims(cluster):
    store, channel = cluster.process(), new_prefetch(hub=Mock())
    await store.queue("celery:a").put_many([TASK] * 20)
    await channel.set_limit(store, 8)
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(1)
    cluster.reset_counts()
    for tag in list(channel.deliveries.held)[:3]:
        channel.gathered.append(tag)
        await channel.acknowledge_soon(store)
        await asyncio.sleep(0.003)
    assert len(channel.gathered) == 3
    await asyncio.sleep(0.0011)
    assert not channel.gathered
    await asyncio.sleep(1)
    assert [isinstance(each, Take) and bool(each.done) for each in cluster.changes] == [True] * 3
    assert len(channel.deliveries.held) == len(cluster.state.leases) == 8


@in_virtual_time
@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_acknowledgement_does_not_wait_for_a_round_in_flight(cluster, is_partitioned):
    store, channel = cluster.process(), new_prefetch(hub=Mock())
    await store.queue("celery:a").put_many([TASK] * 4)
    await channel.set_limit(store, 2)
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(1)
    store.response_seconds = 5
    store.is_partitioned = is_partitioned
    first, second = channel.deliveries.held
    await channel.acknowledge(store, first)
    await asyncio.sleep(0.1)
    store.is_partitioned = False
    await channel.acknowledge(store, second)
    await asyncio.sleep(0.1)
    assert await store.queue("celery:a").size() == (3 if is_partitioned else 2)
    await asyncio.sleep(30)
    assert await store.queue("celery:a").size() == 2


@in_virtual_time
async def test_acknowledgements_that_end_during_a_round_leave_in_the_next_at_once(cluster):
    store, channel = cluster.process(), new_prefetch(hub=Mock())
    await store.queue("celery:a").put_many([TASK] * 20)
    await channel.set_limit(store, 4)
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(1)
    cluster.reset_counts()
    store.response_seconds = 0.002
    first, *others = channel.deliveries.held
    assert not channel.may_gather(first)
    await channel.acknowledge(store, first)
    assert all(map(channel.may_gather, others))
    channel.gathered.extend(others)
    await channel.acknowledge_soon(store)
    await asyncio.sleep(0.009)
    assert len(channel.deliveries.held) == 4
    assert [isinstance(each, Take) and bool(each.done) for each in cluster.changes] == [True] * 4
    await asyncio.sleep(1)  # a further round has claimed ahead
    assert not any(map(channel.may_gather, channel.deliveries.held))


@in_virtual_time
@pytest.mark.parametrize(("waiting", "held"), [(1, 2), (100, 1)])
async def test_round_waits_for_an_acknowledgement_only_if_many_tasks_wait(cluster, waiting, held):
    store, channel = cluster.process(), new_prefetch(hub=Mock(), waiting_tasks=waiting)
    await store.queue("celery:a").put_many([TASK] * 20)
    store.response_seconds = 0.004
    await channel.set_limit(store, 2)
    await channel.add_feed(store, QueueFeed("a"))
    await asyncio.sleep(0.015)
    assert len(channel.deliveries.held) == held
