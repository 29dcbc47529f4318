"""Fixtures and helpers that run ``sample_tasks`` on a test store."""

import inspect
import io
from datetime import timedelta
from importlib import import_module
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from django.conf import LazySettings, settings
from django.core.management import call_command
from django.test import override_settings

from clusterconsensus.jobs.tasks.store_calls import drive
from clusterconsensus.store import Entry
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

MODULE = "tests.django_backends.sample_tasks"
QUEUE = "django-tasks:default:default"
DAILY = {f"{MODULE}.echo": "0 3 * * *"}


def configured(**options):
    backend = {
        "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
        "QUEUES": [],
        "OPTIONS": {"STORE": f"{MODULE}.store", **options},
    }
    return override_settings(TASKS={"default": backend, "other": backend})


@pytest.fixture
def own_settings():
    """Settings that last for one test."""
    own, previous = LazySettings(), settings._wrapped
    own.configure()
    settings._wrapped = own._wrapped
    yield
    settings._wrapped = previous


@pytest.fixture
def app(own_settings, monkeypatch):
    """The module of the tasks, on a test store."""
    framework = import_module("clusterconsensus.django.tasks.framework")
    with configured(), BlockingTemporaryStore() as store:
        module = import_module(MODULE)
        monkeypatch.setattr(module, "store", store)
        monkeypatch.setattr(module, "calls", [])
        monkeypatch.setattr(module, "hook", None)
        monkeypatch.setattr(module, "framework", framework, raising=False)
        yield module


def backend(app, alias="default"):
    return app.framework.package.task_backends[alias]


def work(app, name="default", alias="default"):
    with backend(app, alias).jobs([name]):
        app.store.run_until_empty(app.store.queue(f"django-tasks:{alias}:{name}"), timeout=PATIENCE)


async def refuse(*arguments):
    return False


def refreshed(result):
    result.refresh()
    return result


def keys(app):
    return [kv.key for kv in app.store.range("django-tasks:").kvs]


def failing(app, attempts, message="no luck"):
    """Enqueue a task whose first attempts raise."""

    def hook(context):
        if context.attempt <= attempts:
            raise ValueError(f"{message} {context.attempt}")
        return context.attempt

    app.hook = hook
    return app.call_hook.enqueue()


def failed_command(*arguments):
    module = import_module("clusterconsensus.django.management.commands.clusterconsensus_failed")
    call_command(module.Command(), *arguments, stdout=(output := io.StringIO()))
    return output.getvalue().splitlines()


def next_night(app, zone):
    now = app.store.advance(0).astimezone(ZoneInfo(zone))
    return now.replace(hour=3, minute=0, second=0, microsecond=0) + timedelta(days=now.hour >= 3)


def registered(app):
    until(lambda: len(app.store.range(".schedules/").kvs) == 2)


def in_store(app, function):
    """Call a function with the async store, in its event loop."""

    async def call():
        result = function(wrapped(app.store))
        return await result if inspect.iscoroutinefunction(function) else result

    return bridge_of(app.store).call(call)


def deliver(app, result, token, held=True, tries=1, is_last_try=False):
    """Run a task as a worker does whose entry has a token, without acknowledging it."""
    from clusterconsensus.django.tasks.execution import Execution

    records = backend(app)._records()
    entry_id = drive(records.entry_id("default", result.id))
    lease = SimpleNamespace(alive=held, may_go_on=lambda: held)
    entry = Entry(entry_id.encode(), result, tries, token, lease, is_last_try)
    Execution(backend(app), records).run(result, entry)


@pytest.fixture
def signalled(app):
    seen = []

    def receive(sender, task_result, **kwargs):
        seen.append((sender.__name__, task_result.status))

    names = "task_enqueued", "task_started", "task_finished"
    signals = [getattr(app.framework.signals, name) for name in names]
    for signal in signals:
        signal.connect(receive)
    yield seen
    for signal in signals:
        signal.disconnect(receive)
