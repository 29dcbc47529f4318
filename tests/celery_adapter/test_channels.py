"""Which queues of a channel are stored, and what its ends, errors and forks leave."""

import json
import select
from unittest.mock import Mock

import msgspec
import pytest
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.celery import (
    Transport,
    broadcasts,
    events,
    messages,
)
from tests.harness.waiting import until
from tests.support.error_table import example
from tests.support.patience import PATIENCE


@pytest.fixture
def connection(store):
    with Connection(transport=Transport) as connection:
        yield connection


def bindings(store):
    return store.range("celery/bindings/").kvs


def consume(channel, queue, received):
    channel.Consumer([queue], on_message=received.append).consume()


@pytest.mark.parametrize(
    ("exchange", "kind", "options", "is_stored", "is_temporary"),
    [
        ("x", "direct", {"exclusive": True}, True, True),
        ("x", "fanout", {}, True, False),
        ("x", "fanout", {"exclusive": True}, False, True),
        ("x", "topic", {"durable": False}, True, False),
        ("x", "topic", {"auto_delete": True, "durable": True}, True, True),
        ("x", "topic", {"auto_delete": True}, False, True),
        ("celeryev", "topic", {"durable": True}, False, True),
        ("x.pidbox", "fanout", {}, False, True),
        ("reply.x.pidbox", "direct", {}, False, True),
    ],
)
def test_queue_is_stored_or_listens_by_its_exchange_and_options(
    connection, store, exchange, kind, options, is_stored, is_temporary
):
    channel, received = connection.channel(), []
    channel.exchange_declare(exchange, kind)
    channel.queue_declare("q", **options)
    for name in (exchange, exchange, ""):
        channel.queue_bind("q", name, None)
    assert [bool(kv.lease) for kv in bindings(store)] == [is_temporary]
    channel.basic_publish(message("1"), exchange, None)
    assert store.queue("celery:q").size() == is_stored
    assert bool(store.range("celery/broadcasts/").kvs) != is_stored
    channel.basic_consume("q", True, received.append, "tag")
    connection.drain_events(timeout=PATIENCE)
    info = {"exchange": exchange, "routing_key": "", "redelivered": False}
    assert [(each.payload, each.delivery_info) for each in received] == [(1, info)]
    channel.queue_delete("another")
    assert bindings(store)
    channel.queue_delete("q", if_empty=True)
    until(lambda: not bindings(store))


def message(body, headers=(), **properties):
    form = {"content-type": "application/json", "content-encoding": "utf-8"}
    properties["delivery_info"] = {}
    return form | {"body": body, "headers": dict(headers), "properties": properties}


def test_deleted_temporary_queue_can_be_declared_as_a_lasting_one_with_one_write(connection, store):
    channel, lasting = connection.channel(), Queue("q", Exchange("x", "fanout"))
    Queue("q", lasting.exchange, auto_delete=True)(channel).declare()
    channel.queue_delete("q")
    until(lambda: not bindings(store))
    lasting(channel).declare()
    [written] = bindings(store)
    lasting(connection.channel()).declare()
    assert (written.lease, bindings(store)) == (0, (written,))


def test_binding_without_a_routing_key_is_removed_by_another_channel(connection, store):
    connection.channel().queue_bind("q", "x", None)
    connection.channel().queue_unbind("q", "x", None)
    assert not bindings(store)


def test_message_without_headers_is_invalid():
    with pytest.raises(ValueError, match="not a message of this broker"):
        messages.decode(messages.encode(message("") | {"headers": None}))


def test_stored_temporary_queue_does_not_watch_broadcasts(connection, monkeypatch):
    monkeypatch.setattr(broadcasts, "listen", listen := Mock())
    (queue := Queue("q", Exchange("x"), auto_delete=True)(connection)).declare()
    assert (queue.get(), listen.called) == (None, False)


def test_listener_and_queue_of_one_exchange_each_get_a_message_once(connection, store):
    channel, exchange, received = connection.channel(), Exchange("x", "topic"), []
    for pattern in ("a.*", "*.b"):
        Queue("stored", exchange, pattern)(channel).declare()
    Queue("other", Exchange("x/y", "fanout"))(channel).declare()
    consume(channel, Queue("q", exchange, "#", auto_delete=True, durable=False), received)
    channel.basic_publish(message("1"), "x", "a.b")
    connection.drain_events(timeout=PATIENCE)
    assert [store.queue(f"celery:{name}").size() for name in ("stored", "other", "q")] == [1, 0, 0]
    assert len(received) == 1


def test_undecodable_broadcast_does_not_drop_the_rest_of_its_batch(connection, store):
    received = []
    consume(connection.channel(), Queue("q", Exchange("x.pidbox", "fanout")), received)
    values = [messages.encode(message("1")), b"no message", messages.encode(message("2"))]
    store.put("celery/broadcasts/x.pidbox", b"no batch")
    store.put("celery/broadcasts/x.pidbox", msgspec.msgpack.encode([("", each) for each in values]))
    for _ in range(2):
        connection.drain_events(timeout=PATIENCE)
    assert [each.payload for each in received] == [1, 2]


def test_only_a_transient_reply_expires(connection, store):
    for name, sent in {
        "reply": message("1", correlation_id="id", delivery_mode=1),
        "persistent reply": message("1", correlation_id="id", delivery_mode=2),
        "transient message": message("1", delivery_mode=1),
        "transient task": message("1", {"task": "a"}, correlation_id="id", delivery_mode=1),
    }.items():
        connection.default_channel.basic_publish(sent, "", name)
        [entry] = store.range(f"queue/celery:{name}/entries/").kvs
        assert bool(entry.lease) == (name == "reply")


@pytest.mark.parametrize(("exchange", "kind"), [("x", "fanout"), ("reply.x.pidbox", "direct")])
def test_other_message_is_taken_neither_for_an_event_nor_for_a_command(
    connection, store, monkeypatch, exchange, kind
):
    monkeypatch.setattr(events, "send_event", send_event := Mock())
    Exchange(exchange, kind)(connection).declare()
    body = json.dumps({"method": "revoke", "arguments": {"task_id": "id"}})
    connection.default_channel.basic_publish(message(body, {"hostname": "a"}), exchange, "")
    assert (store.range().kvs, send_event.called) == ((), False)


def test_outage_fails_no_event_and_repeats_no_broadcast(connection, monkeypatch):
    channel = connection.channel()
    Queue("q", Exchange("celeryev", "topic"), "#")(channel).declare()
    monkeypatch.setattr(broadcasts, "broadcast", Mock(side_effect=example(OutcomeUnknownError)))
    channel.basic_publish(message("1", {"hostname": "a"}), "celeryev", "a")
    with pytest.raises(OperationalError, match="may have been sent"):
        channel.basic_publish(message("1"), "celeryev", "a")


@pytest.mark.parametrize("body", [None, "", "ä\n", b"\xff\n\n"])
def test_body_is_stored_once_and_unchanged(body):
    found = messages.decode(messages.encode(message(body, body_encoding="base64")))
    assert found["body"] == (body.encode() if isinstance(body, str) else body or b"")
    assert found["properties"]["body_encoding"] is None


def test_error_of_a_callback_buries_another_message_only_in_a_worker(connection, store, caplog):
    channel = connection.channel()
    channel.basic_consume("q", False, Mock(side_effect=KeyError("its own")), "tag")
    channel.basic_publish(message("1"), "", "q")
    with pytest.raises(KeyError, match="its own"):
        connection.drain_events(timeout=PATIENCE)
    connection.register_with_event_loop(Mock())
    channel.basic_publish(message("2"), "", "q")
    connection.drain_events(timeout=PATIENCE)
    [letter] = until(store.queue("celery:q").dead_letters)
    assert ("its own" in letter.error, "is now a dead letter" in caplog.text) == (True, True)


def test_late_calls_on_a_closed_channel_need_no_store(connection, store):
    closed, listening = connection.channel(), connection.channel()
    closed.basic_publish(message("1"), "", "q")
    tag = closed.basic_get("q").delivery_tag
    closed.close()
    closed.basic_ack(tag)
    closed.basic_cancel("unknown")
    assert closed.closed
    listening.basic_reject(tag := listening.basic_get("q").delivery_tag)
    listening.basic_ack(tag)
    assert store.queue("celery:q").size() == 0
    store.close()
    listening.basic_ack(None)


def test_forked_child_closes_a_channel_without_returning_its_messages(connection, monkeypatch):
    channel = connection.channel()
    channel.basic_publish(message("1"), "", "q")
    assert channel.basic_get("q")
    monkeypatch.setattr("clusterconsensus.celery.channel.os", Mock(getpid=lambda: 0))
    channel.close()
    assert connection.channel().basic_get("q") is None


@pytest.mark.usefixtures("present_readers")
def test_hub_gets_commands_before_tasks_one_at_a_time_and_then_sleeps(connection, monkeypatch):
    monkeypatch.setattr(broadcasts, "MAX_BUFFERED", 1)
    for _ in range(2):
        connection.register_with_event_loop(hub := Mock())
    (reader, on_readable), received = hub.add_reader.call_args.args, []
    consume(channel := connection.channel(), Queue("tasks"), received)
    consume(connection.channel(), Queue("commands", Exchange("x.pidbox", "fanout")), received)
    on_readable()
    channel.basic_qos(prefetch_count=1)
    connection.transport.reader.wake = arrivals = Mock()
    for body, exchange in [("task", ""), ("dropped", "x.pidbox"), ("command", "x.pidbox")]:
        channel.basic_publish(message(json.dumps(body)), exchange, "tasks")
    until(lambda: arrivals.call_count == 3)
    del connection.transport.reader.wake
    connection.transport.reader.wake()
    for expected in (["command"], ["command", "task"], ["command", "task"]):
        assert select.select([reader], [], [], 0)[0]
        on_readable()
        assert [each.payload for each in received] == expected
    assert not select.select([reader], [], [], 0)[0]


def test_wakeups_without_a_message_do_not_extend_a_timeout(connection, monkeypatch):
    latch = Mock(**{"wait.side_effect": [True, True, False]})
    monkeypatch.setattr("clusterconsensus.celery.reader.Latch", create := Mock(return_value=latch))
    monkeypatch.setattr(
        "clusterconsensus.celery.reader.time",
        Mock(monotonic=iter([100, 101, 104, 106, 106]).__next__),
    )
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=5)
    assert ([each.args[0] for each in latch.wait.mock_calls], create.call_count) == ([4, 1, 0], 3)


def test_consumer_reports_the_first_of_its_errors(connection):
    for error in (OSError("the cause"), OSError("its effect")):
        connection.transport.reader.fail(error)
    with pytest.raises(OperationalError, match="the cause"):
        connection.drain_events(timeout=0)
