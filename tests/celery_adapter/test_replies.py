"""Replies to control commands: in the background, through outages, and of any size."""

import asyncio
import json
from contextlib import aclosing
from unittest.mock import Mock

import msgspec
import pytest
from kombu import Queue
from kombu.exceptions import OperationalError

from clusterconsensus import NoMasterError
from clusterconsensus.celery import broadcasts, link, replies
from clusterconsensus.celery.bindings import Binding
from clusterconsensus.store import QuotaExceededError
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES, MIB
from clusterconsensus.sync.wrapper import wrapped
from tests.celery_adapter.broker_parts import ACCESS
from tests.celery_adapter.broker_readers import keys
from tests.harness.waiting import until
from tests.store.virtual import in_virtual_time
from tests.support.error_table import example
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background

EXCHANGE = "reply.celery.pidbox"
REQUESTER = Binding(EXCHANGE, "requester", "oid", True)
CHUNKS = "celery/replies/"


class Worker:
    """The mailbox of a worker, whose command ``text`` returns a text of a given length."""

    def __init__(self, app, connection):
        self.connection = connection
        self.before_reply = Mock()
        handlers = {"text": lambda state, length: self.before_reply() and "x" * length}
        self.node = app.control.mailbox.Node("w", handlers=handlers)
        self.listen()

    def listen(self):
        self.node.channel = self.connection.channel()
        self.node.listen()

    def serve_one(self):
        self.connection.drain_events(timeout=PATIENCE)


@pytest.fixture
def worker(app):
    with app.connection() as connection:
        yield Worker(app, connection)


def request(app, worker, length):
    def broadcast():
        return app.control.broadcast(
            "text", {"length": length}, reply=True, limit=1, timeout=PATIENCE
        )

    requester = Background(broadcast)
    worker.serve_one()
    [reply] = requester.outcome()
    return reply["w"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "length", [0, MAX_VALUE_BYTES - 100, 16 * MIB, replies.MAX_REPLY_BYTES - len('{"w": ""}')]
)
def test_reply_up_to_the_limit_arrives_and_leaves_no_chunk(app, store, worker, length):
    reply = request(app, worker, length)
    assert (len(reply), reply.strip("x")) == (length, "")
    until(lambda: not keys(store, CHUNKS))


def test_reply_above_the_limit_becomes_an_error_that_names_it(app, store, worker, monkeypatch):
    monkeypatch.setattr(replies, "MAX_REPLY_BYTES", 2 * MIB)
    error = request(app, worker, 2 * MIB - len('{"w": ""}') + 1)["error"]
    assert f"the reply of {2 * MIB + 1} bytes was not delivered" in error
    assert "limit of 2 MiB" in error
    assert not keys(store, CHUNKS)


def fail_requests(store, monkeypatch):
    def fail(*_, **__):
        raise NoMasterError("no master")

    for name in ("ask_all", "change"):
        monkeypatch.setattr(wrapped(store), name, fail)


def test_first_reply_of_a_worker_neither_waits_nor_fails_in_an_outage(app, store, worker, caplog):
    async def hang(*_, **__):
        await has_timed_out.wait()
        raise NoMasterError("no master")

    has_timed_out = asyncio.Event()
    command = {"method": "text", "arguments": {"length": 1}, "ticket": "1"}
    command["reply_to"] = {"exchange": EXCHANGE, "routing_key": "oid"}
    with app.connection() as connection:  # the pool, which the reply uses, stays unconnected
        exchange = app.control.mailbox.exchange
        connection.Producer().publish(command, exchange=exchange, declare=[exchange])
        with pytest.MonkeyPatch.context() as patch:
            worker.before_reply = lambda: patch.setattr(wrapped(store), "ask_all", hang) or True
            assert Background(worker.serve_one).outcome() is None
            connection.connect().link.call_async(lambda _: set_event(has_timed_out))
            until(lambda: "dropped the reply to a control command: no master" in caplog.text)
    worker.before_reply = Mock()
    assert request(app, worker, 2) == "xx"


async def set_event(event):
    event.set()


@pytest.mark.parametrize("is_durable", [False, True])
def test_mailbox_that_is_reset_in_an_outage_receives_commands_after_it(
    app, store, worker, monkeypatch, is_durable
):
    monkeypatch.setattr("clusterconsensus.store.caller.waiting.OUTAGE_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(link, "PROBING_SECONDS", PATIENCE)
    monkeypatch.setattr(worker.node.mailbox, "queue_exclusive", False, raising=False)
    monkeypatch.setattr(worker.node.mailbox, "queue_durable", is_durable, raising=False)
    worker.node.channel.close()
    until(lambda: not keys(store, "celery/bindings/"))
    with pytest.MonkeyPatch.context() as patch:
        fail_requests(store, patch)
        worker.listen()
        with pytest.raises(OperationalError):
            Queue("tasks")(worker.node.channel).declare()
    until(lambda: keys(store, "celery/bindings/"))
    assert request(app, worker, 2) == "xx"


def test_closing_channel_waits_for_its_reply(app, store, monkeypatch):
    async def slow_broadcast(*arguments):
        await asyncio.sleep(0.02)
        await broadcast(*arguments)

    broadcast = broadcasts.broadcast
    monkeypatch.setattr(broadcasts, "broadcast", slow_broadcast)
    monkeypatch.setattr(replies, "FLUSH_SECONDS", PATIENCE)
    store.put(REQUESTER.key(ACCESS), msgspec.json.encode(REQUESTER))
    with app.connection() as connection:
        connection.Producer().publish({}, "oid", exchange=EXCHANGE, headers={"ticket": "1"})
    assert keys(store, "celery/broadcasts/")


# -- in virtual time


def prepared(length):
    payload = {
        "body": json.dumps({"w": "x" * length}),
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"ticket": "1"},
        "properties": {"delivery_info": {}},
    }
    return replies.prepare_reply(payload, EXCHANGE, "oid")


async def send_large_reply(store):
    """Return the message that a listener of any release gets."""
    revision = await store.put(REQUESTER.key(ACCESS), msgspec.json.encode(REQUESTER))
    await replies.send_reply(store, ACCESS, prepared(2 * MIB))
    async with aclosing(broadcasts.listen(store, ACCESS, REQUESTER, revision)) as stream:
        return await anext(stream)


async def count_chunks(store):
    await asyncio.sleep(1)
    return len((await store.range(CHUNKS)).kvs)


@in_virtual_time
async def test_late_requester_gets_an_error_and_the_chunks_expire(cluster):
    notice = await send_large_reply(store := cluster.process())
    assert "must read it within" in json.loads(notice["body"])["w"]["error"]
    assert await count_chunks(store) == 3
    await asyncio.sleep(broadcasts.BROADCAST_SECONDS + 2)
    assert await count_chunks(store) == 0
    await store.compact(await store.put("key", ""))
    assert await replies.with_whole_body(store, ACCESS, notice) == notice


@in_virtual_time
@pytest.mark.parametrize("is_compacted", [False, True])
async def test_chunks_are_read_after_a_compaction_or_by_two_listeners(cluster, is_compacted):
    notice = await send_large_reply(store := cluster.process())
    if is_compacted:
        await store.compact(await store.put("key", ""))
    for _ in range(1 if is_compacted else 2):
        whole = await replies.with_whole_body(store, ACCESS, notice)
        assert len(json.loads(whole["body"])["w"]) == 2 * MIB
        assert await count_chunks(store) == 0


@in_virtual_time
async def test_reply_that_exceeds_the_quota_becomes_an_error_and_leaves_no_chunk(cluster):
    async def put_or_refuse(key, value, **options):
        if key.startswith(CHUNKS) and key.endswith("/1"):
            raise example(QuotaExceededError)
        return await put(key, value, **options)

    store = cluster.process()
    put, store.put = store.put, put_or_refuse
    refusal = await send_large_reply(store)
    assert "quota" in json.loads(refusal["body"])["w"]["error"]
    assert await count_chunks(store) == 0


@in_virtual_time
@pytest.mark.parametrize("leaves_after_seconds", [0, 1.5])
async def test_reply_to_a_departed_requester_leaves_nothing(cluster, leaves_after_seconds):
    store, requester = cluster.process(), cluster.process()
    store.response_seconds = 1
    if leaves_after_seconds:
        await requester.put(REQUESTER.key(ACCESS), msgspec.json.encode(REQUESTER))
    await replies.send_reply(store, ACCESS, prepared(2 * MIB))
    await asyncio.sleep(leaves_after_seconds)
    assert bool((await requester.range(CHUNKS)).kvs) == bool(leaves_after_seconds)
    await requester.delete(REQUESTER.key(ACCESS))
    await asyncio.sleep(10)
    assert (await requester.range()).kvs == ()


@in_virtual_time
@pytest.mark.parametrize("limit", ["MAX_UNSENT_REPLIES", "MAX_UNSENT_BYTES"])
async def test_unsent_replies_are_limited(cluster, monkeypatch, caplog, limit):
    reply = prepared(10)
    monkeypatch.setattr(replies, limit, 2 if limit == "MAX_UNSENT_REPLIES" else 2 * reply.size)
    store = cluster.process()
    await store.put(REQUESTER.key(ACCESS), msgspec.json.encode(REQUESTER))
    for _ in range(2):
        cluster.reset_counts()
        for _ in range(3):
            await replies.send_reply(store, ACCESS, reply)
        await replies.flush_replies(store)
        assert len(cluster.changes) == 2
    assert caplog.text.count("have reached their limit") == 2
