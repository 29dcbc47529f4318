"""The broker and the backend handle one more result, event or message than a batch has."""

import asyncio
from contextlib import aclosing

import msgspec
import pytest

from clusterconsensus.celery import (
    broadcasts,
    deliveries,
    events,
    messages,
    prefetch,
    purging,
    result_watch,
)
from clusterconsensus.celery.bindings import Binding
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.store.model.operations import Put
from tests.celery_adapter.broker_parts import ACCESS, REVOCATIONS, new_prefetch
from tests.store.virtual import in_virtual_time


def message(body):
    return messages.encode({"body": body, "headers": {}, "properties": {"delivery_info": {}}})


@in_virtual_time
@pytest.mark.parametrize("count", [1, 2, result_watch.MAX_WATCHES + 1, MAX_OPERATIONS + 1])
async def test_wait_receives_each_stored_and_each_later_value_of_its_keys(cluster, count):
    keys = [b"%03d" % number for number in reversed(range(count))]
    async with aclosing(result_watch.watch_values(cluster.process(), keys)) as stream:
        for value in (b"stored", b"later", b"last"):
            for key in (*keys, b"000/other"):
                await cluster.apply(Put(key, value))
            found = []
            while len(found) < count:
                found += [(kv.key, kv.value) for kv in await anext(stream)]
            assert sorted(found, reverse=True) == [(key, value) for key in keys]


@in_virtual_time
async def test_events_beyond_a_batch_arrive_in_order(cluster):
    store, binding = cluster.process(), Binding("events", "monitor", ".*", True)
    revision = await store.put(binding.key(ACCESS), msgspec.json.encode(binding))
    bodies = [letter * (events.BATCH_BYTES // 2) for letter in (b"a", b"b", b"c")]
    async with aclosing(broadcasts.listen(store, ACCESS, binding, revision)) as stream:
        for _ in range(2):
            cluster.reset_counts()
            for body in bodies:
                await events.send_event(store, ACCESS, "events", "key", message(body))
            await asyncio.sleep(1)
            assert len(cluster.changes) == 2
            assert [(await anext(stream))["body"] for _ in bodies] == bodies


@in_virtual_time
async def test_consumer_holds_exactly_its_prefetch_count_as_that_rises(cluster, monkeypatch):
    monkeypatch.setattr(prefetch, "DEFAULT_PREFETCH", 8)
    store, consumer = cluster.process(), new_prefetch()
    await consumer.set_limit(store, 1)
    for name in "ab":
        await store.queue(f"celery:{name}").put_many([message(b"")] * 5)
        await consumer.add_feed(store, deliveries.QueueFeed(name))
    for limit in (1, 4, 0):
        await consumer.set_limit(store, limit)
        await asyncio.sleep(1)
        stored = [kv for kv in (await store.range("queue/")).kvs if b"/claims/" in kv.key]
        assert len(consumer.deliveries.held) == len(stored) == (limit or 8)


@in_virtual_time
async def test_revocation_and_purge_remove_more_delay_keys_than_one_change_has(cluster):
    store, ids = cluster.process(), [f"{number:03}" for number in range(MAX_OPERATIONS + 1)]
    command = {"method": "revoke", "arguments": {"task_id": ids}}
    await store.queue("q").put("", id_key=(kept := REVOCATIONS.new_delay_key("0", "q")))
    for remove in (
        lambda: REVOCATIONS.record_command(store, command),
        lambda: purging.remove_stray_delay_keys(store, ACCESS),
    ):
        for id in ids:
            await cluster.apply(Put(REVOCATIONS.new_delay_key(id, "q").encode(), b"gone"))
        await remove()
        assert [kv.key.decode() for kv in (await store.range("celery/delayed/")).kvs] == [kept]
    assert await REVOCATIONS.read_recent_ids(store) == ids


@in_virtual_time
async def test_consumer_with_room_takes_each_message_that_arrives_alone(cluster):
    store, consumer = cluster.process(), new_prefetch()
    await consumer.add_feed(store, deliveries.QueueFeed("a"))
    for count in (1, 2, 3):
        await store.queue("celery:a").put(message(b""))
        await asyncio.sleep(1)
        assert len(consumer.deliveries.held) == count
