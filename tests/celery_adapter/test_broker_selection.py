"""The broker acts only on the store and the namespace that its URL selects."""

import contextlib
import logging
from types import SimpleNamespace

import pytest
from celery import Celery, signals
from celery.exceptions import ImproperlyConfigured
from celery.worker import state
from kombu import uuid

from clusterconsensus.celery import stores
from clusterconsensus.celery.beat import Scheduler
from tests.celery_adapter.broker_readers import WEEK, Reader, keys
from tests.celery_adapter.broker_site import application

SHOP = "clusterconsensus://?namespace=shop"


@pytest.mark.parametrize("url", ["redis://127.0.0.1:1/0", "memory://;clusterconsensus://"])
def test_command_for_another_broker_is_refused_with_the_remedy(app, store, url):
    app.send_task("a")
    transport = "clusterconsensus.celery:Transport"
    with application(broker_url=url, broker_transport=transport) as old:
        for command in (old.control.purge, lambda: old.send_task("b")):
            with pytest.raises(ImproperlyConfigured, match="remove the setting broker_transport"):
                command()
    assert store.queue("celery:celery").size() == 1


@pytest.fixture
def shop(store):
    with application(broker_url=SHOP) as shop:
        yield shop


def test_namespace_has_its_own_queues_bindings_and_revocations(app, shop, store, read):
    delayed = shop.send_task("later", countdown=WEEK)
    revoked_id = uuid()
    shop.control.revoke(revoked_id)
    own_keys = keys(store)
    assert all(key.startswith(("celery.shop/", "queue/celery.shop:")) for key in own_keys)

    app.control.revoke(delayed.id)
    assert app.control.purge() == 0
    reader = read(app.control.mailbox.get_queue("worker"))
    reader.connection.default_channel.queue_delete("celery")
    reader.poll()
    assert revoked_id not in state.revoked
    assert set(own_keys) <= set(keys(store))


def test_commands_and_events_reach_only_their_namespace(app, shop):
    with contextlib.ExitStack() as stack:
        readers = {}
        for name, each in {"default": app, "shop": shop}.items():
            connection = stack.enter_context(each.connection())
            queues = [each.control.mailbox.get_queue("a"), each.events.Receiver(connection).queue]
            readers[name] = (each, Reader(connection, queues, prefetch=1))
        for name, (each, reader) in readers.items():
            each.control.broadcast(name)
            each.events.Dispatcher(reader.connection).send("task-sent", method=name)
        for name, (_, reader) in readers.items():
            assert [reader.next().payload["method"] for _ in range(2)] == [name, name]


@pytest.mark.essential
@pytest.mark.parametrize(
    ("path", "options", "named"),
    [
        ("/1", {}, "path '1'"),
        ("/staging", {}, "path 'staging'"),
        ("", {"transport_options": {"global_keyprefix": "shop"}}, "global_keyprefix"),
        ("", {"transport_options": {"namespace": "shop"}}, "option namespace"),
        ("", {"virtual_host": "shop"}, "virtual_host"),
    ],
)
def test_separator_of_another_broker_needs_a_namespace(app, caplog, path, options, named):
    stores.warn_once.cache_clear()
    refusal = pytest.raises(ImproperlyConfigured, match=rf"{named}.*\?namespace=NAME")
    with app.connection(f"clusterconsensus://{path}", **options) as connection, refusal:
        connection.connect()
    for _ in range(2):
        with app.connection(f"clusterconsensus://{path}?namespace=shop", **options) as connection:
            connection.connect()
    assert caplog.text.count(named) == 1


@pytest.mark.parametrize("path", ["/0", "//", "/%2F"])
def test_default_path_and_a_path_of_results_keep_their_data(store, path):
    with application(broker_url=f"clusterconsensus://{path}") as app:
        app.conf.result_backend = "clusterconsensus:///1"
        result = app.send_task("a")
        app.backend.mark_as_done(result.id, 42)
        assert store.queue("celery:celery").size() == store.range("celery/results/").count == 1


def test_beat_refuses_a_path_of_the_result_backend_whose_store_it_uses(store):
    app = Celery(broker="memory://", backend="clusterconsensus:///1", set_as_current=False)
    with app, pytest.raises(ImproperlyConfigured, match="path '1'"):
        Scheduler(app, lazy=True).last_runs  # noqa: B018 - the first use selects the store


@pytest.mark.parametrize(("url", "count"), [(SHOP, 1), ("memory://", 0)])
def test_starting_worker_logs_its_store_only_if_that_is_its_broker(caplog, url, count):
    caplog.set_level(logging.INFO, "clusterconsensus.celery")
    with application(broker_url=url, broker_transport=None) as app:
        signals.celeryd_after_setup.send("worker", instance=SimpleNamespace(app=app))
    assert caplog.text.count("the broker is the namespace 'shop' of") == count
