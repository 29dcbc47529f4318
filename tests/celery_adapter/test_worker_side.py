"""The broker and the backend within a worker, tested without a worker's process."""

import asyncio
import contextlib
import select
import signal
from unittest.mock import Mock, call

import pytest
from celery import exceptions, signals, states
from celery.app.task import Context
from celery.worker import state
from kombu import Exchange, Queue, uuid

from clusterconsensus import NoMasterError
from clusterconsensus.celery import (
    events,
    outages,
    result_watch,
    time_limits,
)
from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.wire import Events
from clusterconsensus.sync.wrapper import wrapped
from tests.celery_adapter import backend_support, broker_site
from tests.celery_adapter.broker_parts import ACCESS
from tests.harness.waiting import until
from tests.store.recorded import Requests
from tests.store.virtual import in_virtual_time
from tests.support.patience import PATIENCE


@pytest.fixture
def app(store):
    with broker_site.application() as app:
        yield app


def test_hub_is_woken_for_each_message_and_never_blocks_the_store(app, store):
    hub, received = Mock(), []
    with app.connection_for_read() as connection:
        connection.register_with_event_loop(hub)
        reader, on_readable = hub.add_reader.call_args.args
        connection.Consumer([Queue("celery")], on_message=received.append).consume()
        for name in "ab":
            app.send_task(name)
        while len(received) < 2:
            assert select.select([reader], [], [], PATIENCE)[0]
            on_readable()
        for _ in range(2000):  # more than the socket's buffer holds
            connection.transport.reader.wake()
        for message in received:
            message.ack()
        until(lambda: not store.queue("celery:celery").size())
    hub.remove.assert_any_call(reader)
    assert reader.fileno() == -1


def test_task_with_a_body_of_the_wrong_shape_becomes_a_dead_letter(app, store):
    errors = [AttributeError, KeyError, TypeError, ValueError]
    with app.connection_for_read() as connection:
        connection.Consumer([Queue("celery")], on_message=Mock(side_effect=errors)).consume()
        for _ in errors:
            app.send_task("task")
            connection.drain_events(timeout=PATIENCE)
    assert len(store.queue("celery:celery").dead()) == len(errors)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_starting_worker_learns_of_earlier_revocations(app, serializer):
    app.conf.task_serializer = serializer
    app.control.revoke(id := uuid())
    with app.connection_for_read() as connection:
        app.control.mailbox.Node("worker").listen(connection.default_channel)
        assert id not in state.revoked
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)
    assert id in state.revoked


def test_unbound_queue_receives_nothing(app, store):
    with app.connection_for_write() as connection:
        queue = Queue("own", Exchange("orders"), "key")(connection.default_channel)
        for step in (queue.declare, queue.queue_unbind):
            step()
            connection.Producer().publish("body", exchange="orders", routing_key="key")
            assert store.queue("celery:own").size() == 1


def test_success_with_acks_late_is_stored_before_its_chord_is_closed(store):
    app = backend_support.application()
    app.send_task, callback = Mock(), app.signature("callback")

    @app.task(shared=False, acks_late=True)
    def part():
        request = Context(id="part", group="g", group_index=0, chord=dict(callback))
        app.backend.mark_as_done("part", 1, request)

    app.backend.apply_chord(("g", []), callback)
    app.backend.set_chord_size("g", 1)
    requests = Requests(wrapped(store))
    part.apply(throw=True)
    closed = [type(each) for each, *_ in requests].index(RevokeLease)
    assert b"celery/results/part" in [getattr(each, "key", b"") for each, *_ in requests[:closed]]


def test_hard_time_limit_without_an_outage_is_stored_without_a_pause(store, monkeypatch):
    monkeypatch.setattr(time_limits, "time", clock := Mock(monotonic=lambda: 100))
    app = backend_support.application()
    app.backend.mark_as_failure("id", exceptions.TimeLimitExceeded(1))
    assert (app.backend.get_state("id"), clock.sleep.called) == (states.FAILURE, False)


@pytest.mark.parametrize(
    ("started", "has_hub", "is_killed"), [(89, True, True), (89.9, True, False), (89, False, False)]
)
def test_delayed_hard_time_limit_kills_only_the_process_of_the_running_try(
    store, monkeypatch, started, has_hub, is_killed
):
    monkeypatch.setattr(time_limits, "time", Mock(monotonic=lambda: 0, time=lambda: 100))
    consumer, id = Mock(hub=has_hub), uuid()
    requests = [
        Mock(id=id, time_start=1, worker_pid="of an earlier try"),
        Mock(id=id, time_start=started, worker_pid="running"),
        Mock(id=id, time_start=None, worker_pid=None),
        Mock(id=uuid(), time_start=1, worker_pid="of another task"),
    ]
    for request in requests:
        signals.task_received.send(sender=consumer, request=request)
    backend_support.application().backend.mark_as_failure(id, exceptions.TimeLimitExceeded(10))
    assert consumer.pool.mock_calls == [call.terminate_job("running", signal.SIGKILL)] * is_killed


@in_virtual_time
async def test_events_without_a_listener_are_not_written(cluster):
    await events.send_event(cluster.process(), ACCESS, "events", "key", b"event")
    await asyncio.sleep(1)
    assert cluster.changes == []


@in_virtual_time
async def test_consumer_outlasts_an_outage_with_pauses_and_one_warning(cluster, caplog):
    store, fail = cluster.process(), Mock()
    attempt = Mock(side_effect=[NoMasterError("none"), NoMasterError("none"), asyncio.sleep(0, 7)])
    assert (await outages.retry_during_outage(attempt, fail), fail.called) == (7, False)
    assert store.now() == pytest.approx(2 * OUTAGE_RETRY_SECONDS)
    assert [each.levelname for each in caplog.records].count("WARNING") == 1


@in_virtual_time
@pytest.mark.parametrize("keys", [[b"a"], [b"a", b"b"]])
async def test_wait_on_a_shared_store_misses_no_value_between_its_requests(cluster, keys):
    async def next_events(question):
        async with store.watch_range(question) as watch:
            return Events(0, *await anext(watch))

    store = cluster.process()
    store._next_events = next_events
    async with contextlib.aclosing(result_watch.watch_values(store, keys)) as stream:
        assert await anext(stream) == []
        for value in (b"1", b"2"):
            await store.put(keys[-1], value)
            assert [kv.value for kv in await asyncio.wait_for(anext(stream), 1)] == [value]
