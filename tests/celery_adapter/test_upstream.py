"""The guard of the runner of Celery's own tests."""

import pytest

from tests.celery_adapter.upstream_plugin import refuse_other_servers


def test_guard_allows_only_the_own_valkey(monkeypatch):
    monkeypatch.setenv("REDIS_HOST", "127.0.0.1")
    monkeypatch.setenv("REDIS_PORT", "1")
    refuse_other_servers("socket.connect", (None, ("127.0.0.1", 1)))  # no socket is opened
    with pytest.raises(PermissionError):
        refuse_other_servers("socket.connect", (None, ("127.0.0.1", 2)))
