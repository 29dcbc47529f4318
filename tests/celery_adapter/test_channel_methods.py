"""Each public method of Kombu's channel works with its keywords, or the manual lists it."""

import inspect
from unittest.mock import Mock

import pytest
from kombu import Exchange, Queue
from kombu.exceptions import ChannelError
from kombu.transport import virtual

from clusterconsensus.celery import purging
from tests.celery_adapter.broker_readers import WEEK, keys
from tests.harness.waiting import until
from tests.support.documents import values
from tests.support.patience import PATIENCE

PUBLIC = {
    name: inspect.signature(method)
    for name, method in inspect.getmembers(virtual.Channel, inspect.isfunction)
    if not name.startswith("_")
}


@pytest.fixture
def channel(app):
    with app.connection() as connection:
        yield connection.default_channel


def send(channel, *bodies):
    for body in bodies:
        channel.Producer().publish(body, "q")


def test_each_method_accepts_the_arguments_of_kombu_or_is_listed_as_unsupported(channel):
    send(channel, 1)
    required = {
        "arguments": {},
        "body": b"",
        "callback": print,
        "consumer_tag": "tag",
        "delivery_tag": "unknown",
        "destination": "y",
        "exchange": "x",
        "message": channel.prepare_message(b""),
        "no_ack": False,
        "queue": "q",
        "raw_message": channel.basic_get("q"),
        "routing_key": "k",
    }
    unsupported = set()
    for name, signature in PUBLIC.items():
        _, *parameters = signature.parameters.values()
        keywords = {
            each.name: required[each.name] if each.default is each.empty else each.default
            for each in parameters
            if each.kind is each.POSITIONAL_OR_KEYWORD
        }
        with channel.connection.client.channel() as fresh:
            method = getattr(fresh, name)
            assert list(inspect.signature(method).parameters)[: len(keywords)] == list(keywords)
            try:
                method(**keywords)
            except NotImplementedError:
                unsupported.add(name)
    assert unsupported == set(values("celery/unsupported-channel-methods"))


def test_multiple_acknowledges_the_messages_up_to_its_tag(channel):
    send(channel, 1, 2, 3)
    received = [channel.basic_get("q") for _ in range(3)]
    received[1].ack(multiple=True)
    channel.basic_recover(requeue=True)
    assert channel.basic_get("q").payload == 3
    assert channel.basic_get("q") is None


def test_recover_delivers_each_prefetched_message_once(app, store, read):
    for name in "abc":
        app.send_task(name)
    reader = read(prefetch=3)
    reader.next()
    reader.consumer.recover(requeue=True)
    assert sorted(reader.finish(3)) == list("abc")
    assert keys(store, "queue/") == []


@pytest.mark.parametrize(
    ("kind", "routing_key"), [("direct", "^a.*\\ä b"), ("topic", "a-b.*.#"), ("fanout", "")]
)
def test_bindings_of_other_connections_are_listed(app, channel, kind, routing_key):
    with app.connection() as other:
        Queue("q", Exchange("x", kind), routing_key)(other).declare()
    assert list(channel.list_bindings()) == [("q", "x", routing_key)]
    assert [(key, queue) for key, _, queue in channel.get_table("x")] == [(routing_key, "q")]


def test_deletions_remove_the_bindings_of_other_connections(app, store, channel):
    with app.connection() as other:
        for queue, exchange in ("px", "py", "qx", "qy"):
            Queue(queue, Exchange(exchange))(other).declare()
    send(channel, 1)
    channel.queue_delete("p")
    channel.queue_delete("q", False, True)
    channel.exchange_delete("x")
    channel.exchange_delete("y", if_unused=True)
    assert list(channel.list_bindings()) == [("q", "y", "")]
    assert store.queue("celery:q").size() == 1


def test_passive_declaration_finds_any_queue_but_only_own_exchanges(channel):
    assert channel.queue_declare("unknown", passive=True) == ("unknown", 0, 0)
    channel.exchange_declare("x")
    channel.exchange_declare("x", passive=True)
    assert channel.get_exchanges() == ["x"]
    channel.exchange_delete("x")
    with pytest.raises(ChannelError):
        channel.exchange_declare("x", passive=True)


def test_get_reads_the_queue_of_a_listener(channel):
    queue = Queue("q", Exchange("x", "fanout"), auto_delete=True)(channel)
    queue.declare()
    channel.Producer().publish(1, exchange="x")
    assert until(queue.get).payload == 1


@pytest.mark.slow
def test_purge_command_scans_the_delay_keys_once_and_a_deletion_never(
    app, store, channel, monkeypatch
):
    scan = Mock(wraps=purging.remove_stray_delay_keys)
    monkeypatch.setattr(purging, "remove_stray_delay_keys", scan)
    monkeypatch.setattr(purging, "COMMAND_GAP_SECONDS", PATIENCE)
    monkeypatch.setattr(purging, "MAX_OPERATIONS", 2)
    for queue in "abbbcde":
        app.send_task("task", queue=queue, countdown=WEEK)
    store.queue("celery:c").put(b"unreadable")
    channel.queue_delete("d")
    assert (scan.call_count, len(keys(store, "celery/delayed/"))) == (0, 6)
    assert [channel.queue_purge(queue) for queue in "abc"] == [1, 3, 2]
    assert (scan.call_count, len(keys(store, "celery/delayed/"))) == (1, 1)

    channel.queue_purge("a")  # a repeated queue begins another command, and so does a gap
    monkeypatch.setattr(purging, "COMMAND_GAP_SECONDS", 0)
    channel.queue_purge("b")
    assert scan.call_count == 3
