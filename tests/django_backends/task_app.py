"""Fixtures and helpers that run ``sample_tasks`` on a test store."""

from importlib import import_module
from types import SimpleNamespace

import pytest
from django.conf import LazySettings, settings
from django.test import override_settings

from clusterconsensus.store import Entry
from clusterconsensus.testing import BlockingTemporaryStore
from tests.patience import PATIENCE

MODULE = "tests.django_backends.sample_tasks"
QUEUE = "django-tasks:default:default"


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


def refreshed(result):
    result.refresh()
    return result


def keys(app):
    return [kv.key for kv in app.store.range("django-tasks:").kvs]


def deliver(app, result, token, held=True, tries=1, is_last_try=False):
    """Run a task as a worker does whose entry has a token, without acknowledging it."""
    from clusterconsensus.django.tasks.execution import Execution

    records = backend(app)._records()
    entry_id = records.entry_id("default", result.id)
    entry = Entry(entry_id.encode(), result, tries, token, SimpleNamespace(alive=held), is_last_try)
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
