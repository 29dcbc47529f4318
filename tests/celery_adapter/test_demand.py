"""When a channel claims ahead of its reader, and what that costs."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus.celery import messages
from clusterconsensus.celery.deliveries import QueueFeed
from clusterconsensus.celery.prefetch import REFILL_SECONDS
from clusterconsensus.celery.reader import ABSENCE_SECONDS, Reader
from clusterconsensus.store.model.operations import RevokeLease
from tests.celery_adapter.broker_parts import new_prefetch
from tests.store.virtual import in_virtual_time

TASK = messages.encode({"body": "", "headers": {"task": "a"}, "properties": {"delivery_info": {}}})


def test_reader_wants_a_message_in_advance_only_after_a_quick_return(monkeypatch):
    def deliver_one():
        assert reader.wants_message
        return True

    clock = Mock(**{"monotonic.return_value": 0})
    monkeypatch.setattr("clusterconsensus.celery.reader.time", clock)
    reader = Reader(deliver_one)
    reader.read(timeout=0)
    assert reader.wants_message
    for is_quick in (True, False, True):
        clock.monotonic.return_value += ABSENCE_SECONDS * (0.5 if is_quick else 2)
        assert reader.is_present == is_quick
        assert is_quick or not reader.wants_message
        reader.read(timeout=0)
        assert reader.wants_message == is_quick


@in_virtual_time
async def test_acknowledgement_of_a_slow_reader_claims_nothing(cluster):
    store = cluster.process()
    channel = new_prefetch(is_waiting=False, is_slow=True, wants_message=False)
    await store.queue("celery:a").put_many([TASK] * 2)
    await channel.add_feed(store, QueueFeed("a"))
    await channel.resume(store)
    await asyncio.sleep(1)
    await channel.acknowledge(store, *channel.deliveries.held)
    await asyncio.sleep(1)
    assert channel.deliveries.held == {}


@in_virtual_time
@pytest.mark.parametrize(("is_slow", "has_backlog"), [(True, False), (False, True)])
async def test_one_read_resumes_all_queues(cluster, is_slow, has_backlog):
    store = cluster.process()
    channel = new_prefetch(is_waiting=False, is_slow=is_slow)
    for queue in "ab":
        await store.queue(f"celery:{queue}").put(TASK)
        await channel.add_feed(store, QueueFeed(queue, has_backlog=has_backlog))
    await channel.resume(store)
    await asyncio.sleep(1)
    assert len(channel.deliveries.held) == 2


@in_virtual_time
async def test_idle_channel_does_not_poll(cluster):
    channel = new_prefetch()
    channel._advance = Mock(wraps=channel._advance)
    await channel.add_feed(cluster.process(), QueueFeed("a"))
    await asyncio.sleep(10 * REFILL_SECONDS)
    assert channel._advance.call_count == 1


@in_virtual_time
async def test_hub_does_not_wait_for_its_acknowledgement(cluster):
    store = cluster.process()
    channel = new_prefetch(hub=Mock())
    await store.queue("celery:a").put(TASK)
    await channel.deliveries.fetch(store, "a")
    await channel.acknowledge(store, *channel.deliveries.held)
    [settlement] = channel.deliveries.settlements
    await settlement
    assert await store.queue("celery:a").size() == 0


@in_virtual_time
async def test_claim_that_overtakes_an_acknowledgement_takes_no_room(cluster):
    store = cluster.process()
    channel = new_prefetch().deliveries
    await store.queue("celery:a").put(TASK)
    await channel.fetch(store, "a")
    await cluster.apply(RevokeLease(*cluster.state.leases))
    store.is_partitioned = True
    removal = channel.acknowledge(*channel.held.values())
    other, feed = cluster.process(), QueueFeed("a")
    claim = channel.begin_claim(other, feed)
    assert await channel.receive(other, feed, claim, room=lambda: 1) == []
    assert channel.held == {}
    store.is_partitioned = False
    await removal
