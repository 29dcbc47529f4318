"""A storage logs why it failed, and does not wait beyond its timeout for a lazy store."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from flask import Flask
from flask_limiter import Limiter
from flask_limiter.commands import cli

from clusterconsensus import ConsensusError, NoMasterError, SettingsError, rate_limits, sync
from clusterconsensus.rate_limits import STORAGE_URI, AsyncStorage, Storage
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.support.patience import PATIENCE
from tests.sync.helpers import until


@pytest.fixture
def store():
    yield (store := sync.Store.from_env(lazy=True))
    store.close()


@pytest.fixture(params=["blocking", "async"])
def caller_with(request, store):
    """Return a function that creates a storage, and returns a function that calls its methods."""

    def caller_with(timeout):
        if request.param == "blocking":
            storage = Storage(store=store, timeout=timeout)
            return lambda name, *values: getattr(storage, name)(*values)
        storage = AsyncStorage(store=wrapped(store), timeout=timeout)
        return lambda name, *values: calls.call(lambda: getattr(storage, name)(*values))

    with store.loop_thread as calls:
        yield caller_with
        calls.call(wrapped(store).aclose)


def causes(caplog):
    return [text for text in caplog.messages if "rate limiter" in text]


def test_wrong_variable_is_logged_once_a_minute(caller_with, monkeypatch, caplog):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", "data # on the second disk")
    call = caller_with(PATIENCE)
    for now, lines in [(0, 1), (59, 1), (60, 2), (119, 2)]:
        monkeypatch.setattr(rate_limits, "time", SimpleNamespace(monotonic=lambda now=now: now))
        with pytest.raises(SettingsError):
            call("incr", "key", 60)
        assert not call("check")
        assert len(causes(caplog)) == lines
    assert "CLUSTERCONSENSUS_DIRECTORY" in causes(caplog)[0]


def test_closed_store_is_logged(caplog):
    with BlockingTemporaryStore() as store:
        storage = Storage(store=store)
    with pytest.raises(ConsensusError):
        storage.get("key")
    assert "closed" in causes(caplog)[0]


@pytest.mark.parametrize("fails", [False, True])
def test_slow_start_times_out_and_continues(caller_with, store, monkeypatch, caplog, fails):
    class Slow(TemporaryStore):
        async def start(self):
            await asyncio.to_thread(gate.wait, PATIENCE)
            if fails:
                raise SettingsError("the port is in use")
            await super().start()

    gate, call = threading.Event(), caller_with(0.01)
    monkeypatch.setattr(wrapped(store), "_create", Slow)
    for name, *values in [("incr", "k", 60), ("get_expiry", "k"), ("get_sliding_window", "k", 60)]:
        with pytest.raises(NoMasterError, match=r"timeout of 0\.01 s"):
            call(name, *values)
    assert not call("check")
    gate.set()
    until(lambda: causes(caplog))
    [cause] = causes(caplog)
    assert ("the port is in use" if fails else "did not start within") in cause
    assert fails or caller_with(PATIENCE)("incr", "k", 60) == 1


def test_flask_limiter_shows_its_configuration():
    with BlockingTemporaryStore() as store:
        app = Flask(__name__)
        Limiter(lambda: "all", app=app, storage_uri=STORAGE_URI, storage_options={"store": store})
        result = app.test_cli_runner().invoke(cli, ["config"], catch_exceptions=False)
    assert (result.exit_code, "OK" in result.output) == (0, True)
