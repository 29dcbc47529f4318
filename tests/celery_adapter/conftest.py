"""Fixtures that all tests of the Celery adapter share."""

import contextlib

import pytest

from clusterconsensus.celery.stores import access_for
from clusterconsensus.testing import BlockingTemporaryStore
from tests.celery_adapter.broker_readers import Reader
from tests.celery_adapter.broker_site import application
from tests.support.patience import PATIENCE


@pytest.fixture
def store():
    """Provide an empty store, which the adapter uses in this process. Its clock can ``advance``."""
    with BlockingTemporaryStore() as temporary, temporary.redirect(access_for(None).store):
        yield temporary


@pytest.fixture
def app(store):
    """Provide an application whose broker is the store."""
    with application() as app:
        yield app


@pytest.fixture
def read(app):
    """Provide a function that starts a consumer of the application's queues."""
    with contextlib.ExitStack() as stack:
        yield lambda *queues, prefetch=1: Reader(
            stack.enter_context(app.connection_for_read()), queues or ["celery"], prefetch
        )


@pytest.fixture
def present_readers(monkeypatch):
    """Let consumers keep their prefetched messages, however long the test leaves them unread."""
    monkeypatch.setattr("clusterconsensus.celery.reader.ABSENCE_SECONDS", PATIENCE)
