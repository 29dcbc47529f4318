"""Requeued messages, connections that are not being read, and closing channels."""

import asyncio
import select
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.worker import state
from kombu import Queue

from clusterconsensus.celery import deliveries, events, messages, prefetch
from clusterconsensus.sync.wrapper import wrapped
from tests.celery_adapter.broker_parts import new_prefetch
from tests.celery_adapter.broker_readers import held, keys
from tests.celery_adapter.broker_site import application
from tests.harness.waiting import until
from tests.store.virtual import in_virtual_time
from tests.support.patience import PATIENCE

TASK = messages.encode({"body": "", "headers": {"task": "a"}, "properties": {"delivery_info": {}}})


def pause_requeues(monkeypatch, seconds):
    monkeypatch.setattr(deliveries, "REQUEUE_PAUSES_SECONDS", [seconds])


# -- requeues


def test_requeued_tasks_follow_the_later_ones_even_after_their_pauses(app, read, monkeypatch):
    pause_requeues(monkeypatch, 0)
    for name in ("bad", "worse", "mail", "bill"):
        app.send_task(name)
    reader = read()
    for _ in range(2):
        reader.next().requeue()
    assert reader.finish(4) == ["mail", "bill", "bad", "worse"]


def test_requeued_task_lets_lower_priorities_run_and_can_be_purged(app, store, read, monkeypatch):
    pause_requeues(monkeypatch, 1000)
    app.send_task("bad", priority=0, countdown=-1)
    reader = read()
    reader.next().requeue()
    app.send_task("mail", priority=9)
    assert reader.finish(1) == ["mail"]
    assert app.control.purge() == 1
    assert keys(store, "queue/") == keys(store, "celery/delayed/") == []


def test_tasks_of_a_stopped_consumer_keep_their_positions(app, read, monkeypatch):
    pause_requeues(monkeypatch, 1000)
    for name in "abcd":
        app.send_task(name)
    reader = read(prefetch=2)
    reader.next()
    reader.next()
    reader.connection.close()
    assert read().finish(4) == list("abcd")


@pytest.mark.parametrize("is_revoked", [False, True])
def test_requeue_and_purge_do_not_change_whether_a_task_is_revoked(app, store, read, is_revoked):
    result = app.send_task("a", countdown=-1)
    reader = read()
    message = reader.next()
    if is_revoked:
        result.revoke()
    message.requeue()
    reader.connection.default_channel.queue_purge("unused")
    reader.finish(1)
    assert (result.id in state.revoked) == is_revoked
    assert keys(store, "queue/") == keys(store, "celery/delayed/") == []


def test_deleting_the_former_delay_key_does_not_revoke_a_requeued_task(app, store, read):
    result = app.send_task("a", countdown=-1)
    reader = read()
    for _ in range(2):
        [former_key] = keys(store, "celery/delayed/")
        reader.next().requeue()
        store.delete(former_key)  # as a purge does that has read it, and then missed its entry
    message = reader.next()
    assert result.id not in state.revoked
    result.revoke()
    message.requeue()
    reader.finish(1)
    assert result.id in state.revoked


@pytest.mark.slow
@pytest.mark.usefixtures("present_readers")
@pytest.mark.parametrize("protocol", [1, 2])
def test_each_delivery_from_the_tenth_is_logged(app, read, monkeypatch, caplog, protocol):
    pause_requeues(monkeypatch, 0)
    app.conf.task_protocol = protocol
    app.send_task("shop.convert", task_id="the id")
    reader = read()
    for delivery in range(1, 12):
        message = reader.next()
        assert caplog.text.count("'shop.convert' with the id 'the id'") == max(0, delivery - 9)
        message.requeue()


@in_virtual_time
async def test_pause_of_a_requeued_task_grows_to_ten_seconds(cluster):
    store = cluster.process()
    channel = new_prefetch().deliveries
    await store.queue("celery:a").put(TASK)
    pauses = []
    for _ in range(14):
        began = store.now()
        feed = deliveries.QueueFeed("a")
        claim = channel.begin_claim(store, feed, waits=True)
        await channel.receive(store, feed, claim, room=lambda: 1)
        pauses.append(store.now() - began)
        await channel.requeue(*channel.held.values())
    assert pauses[1] < 0.1
    assert pauses[-3:] == pytest.approx([10] * 3, abs=0.1)


def store_reply(app, task_id, status):
    request = SimpleNamespace(reply_to=app.backend.oid, correlation_id=task_id, children=[])
    app.backend.store_result(task_id, 1, status, request=request)


@pytest.mark.slow
def test_polled_state_of_the_rpc_backend_is_neither_paused_nor_logged(store, monkeypatch, caplog):
    pause_requeues(monkeypatch, 1000)
    with application(result_backend="rpc://") as app:
        store_reply(app, "id", "STARTED")
        assert {app.AsyncResult("id").state for _ in range(11)} == {"STARTED"}
        assert not [key for key in keys(store, "queue/") if "/claims/" in key]
    assert "delivered" not in caplog.text


# -- connections that are not being read


def test_consumer_claims_nothing_before_its_first_read(app, store, read):
    app.send_task("a")
    unread = read()
    revision = store.range("none").revision
    assert Queue("celery")(unread.connection).get()
    assert store.range("none").revision == revision + 1


@pytest.mark.parametrize("sent_before", [0, 3])
def test_absent_reader_leaves_its_messages_to_another_and_resumes(app, read, sent_before):
    for name in ["long", *["mail"] * sent_before]:
        app.send_task(name)
    busy = read(prefetch=4)
    long = busy.next()
    app.send_task("mail")
    idle = read()
    for _ in range(sent_before + 1):
        message = idle.next()
        assert not message.delivery_info["redelivered"]
        message.ack()
    idle.connection.close()
    long.ack()
    app.send_task("next")
    assert busy.finish(1) == ["next"]


def test_hub_that_is_blocked_in_a_timer_returns_its_message_and_resumes(app, store, read):
    reader = read()
    hub = Mock()
    reader.connection.register_with_event_loop(hub)
    socket, on_readable = hub.add_reader.call_args.args
    on_readable()
    until(lambda: keys(store, ".consumers/"))
    app.send_task("a")
    until(lambda: not keys(store, ".consumers/") and not held(store))
    while not held(store):
        assert select.select([socket], [], [], PATIENCE)[0]
        on_readable()


@pytest.mark.slow
def test_result_of_the_rpc_backend_becomes_ready_after_an_earlier_get(store):
    with application(result_backend="rpc://") as app:
        store_reply(app, "first", "SUCCESS")
        assert app.AsyncResult("first").get(timeout=PATIENCE) == 1
        store_reply(app, "second", "SUCCESS")
        until(lambda: not keys(store, ".consumers/"))
        until(app.AsyncResult("second").ready)
        app.backend.result_consumer.stop()


@pytest.fixture
def slow_readers(monkeypatch):
    """Treat a reader as absent as soon as it leaves."""
    monkeypatch.setattr("clusterconsensus.celery.reader.ABSENCE_SECONDS", 0)
    monkeypatch.setattr(prefetch, "ABSENCE_SECONDS", 0.001)


@pytest.mark.usefixtures("slow_readers")
def test_rare_reads_without_a_timeout_receive_messages(app, read):
    app.send_task("a")
    until(read().poll, pause=0.05)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_readers")
def test_queues_of_a_slow_reader_take_turns(app, read):
    for queue in "aaaaaabbbbbb":
        app.send_task(queue, queue=queue)
    assert set(read("a", "b", prefetch=4).finish(6)) == {"a", "b"}


@in_virtual_time
async def test_slow_reader_gets_one_message_for_each_read(cluster):
    store = cluster.process()
    channel = new_prefetch(is_waiting=False, is_slow=True, wants_message=False)
    for queue in "ab":
        await store.queue(f"celery:{queue}").put_many([TASK] * 5)
        await channel.add_feed(store, deliveries.QueueFeed(queue, has_backlog=True))
    cluster.reset_counts()
    for queue in "abab":
        await channel.resume(store)
        await asyncio.sleep(1)
        [tag] = channel.deliveries.held
        assert tag.startswith(queue)
        await channel.acknowledge(store, tag)
    assert len(cluster.changes) == 8


@in_virtual_time
async def test_message_that_arrives_for_an_absent_reader_returns_at_once(cluster):
    store = cluster.process()
    channel = new_prefetch(is_waiting=False, is_present=False, wants_message=False)
    await channel.add_feed(store, deliveries.QueueFeed("a"))
    await channel.resume(store)
    await store.queue("celery:a").put(TASK)
    await asyncio.sleep(prefetch.ABSENCE_SECONDS / 2)
    assert (channel.deliveries.held, len(cluster.state.leases)) == ({}, 0)


# -- closing


def test_close_completes_the_acknowledgements_of_a_hub(app, store, read, monkeypatch):
    async def change_slowly(*arguments, **options):
        await asyncio.sleep(0.1)
        return await change(*arguments, **options)

    for name in "abc":
        app.send_task(name)
    reader = read(prefetch=3)
    received = [reader.next() for _ in range(3)]
    reader.connection.register_with_event_loop(Mock())
    change = wrapped(store).change
    monkeypatch.setattr(wrapped(store), "change", change_slowly)
    for message in received:
        message.ack()
    reader.connection.close()
    assert keys(store, "queue/") == []


@in_virtual_time
@pytest.mark.parametrize("acknowledges", [False, True])
async def test_close_returns_a_message_whose_claim_is_in_flight(cluster, acknowledges):
    store = cluster.process()
    channel = new_prefetch()
    await store.queue("celery:a").put_many([TASK] * 2)
    await channel.set_limit(store, 1)
    store.response_seconds = 1
    await channel.add_feed(store, deliveries.QueueFeed("a"))
    if acknowledges:
        await asyncio.sleep(2)
        store.spawn(channel.acknowledge(store, *channel.deliveries.held))
    await asyncio.sleep(0.5)
    await channel.close(store)
    assert len(cluster.state.leases) == 0


@in_virtual_time
@pytest.mark.parametrize("cancels_first", [False, True])
async def test_close_directly_after_an_acknowledgement_holds_no_message(cluster, cancels_first):
    store = cluster.process()
    channel = new_prefetch()
    feed = deliveries.QueueFeed("a")
    await store.queue("celery:a").put_many([TASK] * 2)
    await channel.set_limit(store, 1)
    await channel.add_feed(store, feed)
    await asyncio.sleep(1)
    store.spawn(channel.acknowledge(store, *channel.deliveries.held))
    if cancels_first:
        await store.spawn(channel.remove_feed(store, feed))
    await store.spawn(channel.close(store))
    assert len(cluster.state.leases) == 0


@in_virtual_time
async def test_close_in_an_outage_waits_once_for_all_queues(cluster):
    store = cluster.process()
    channel = new_prefetch()
    for queue in "abc":
        await store.queue(f"celery:{queue}").put(TASK)
        await channel.add_feed(store, deliveries.QueueFeed(queue))
    await asyncio.sleep(1)
    store.is_partitioned = True
    await channel.close(store)
    assert round(store.now()) == 1 + deliveries.CONFIRM_SECONDS


def test_close_sends_the_events_that_wait_for_their_batch(app, read, monkeypatch):
    monkeypatch.setattr(events, "BATCH_SECONDS", 1000)
    with app.connection_for_write() as connection:
        reader = read(app.events.Receiver(connection).queue)
        dispatcher = app.events.Dispatcher(connection)
        dispatcher.send("worker-online")
        reader.next()
        dispatcher.send("worker-offline")
    assert reader.next().payload["type"] == "worker-offline"
