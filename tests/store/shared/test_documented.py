"""The examples of the page on web applications run, and stay short."""

import asyncio
import contextlib
import os
from http.client import HTTPConnection
from pathlib import Path

import pytest

from clusterconsensus.cli import main
from clusterconsensus.store import LeaseLostError
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.shared.helpers import stop_member
from tests.support.documents import example, tabs, value
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.transport.http.helpers import listening

BLOCKING, ASYNC = tabs("web")


def short(source, lines):
    assert len(source.splitlines()) <= lines
    return source


def run(source, **names):
    exec(source, names)
    return names


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def worker(tmp_path, monkeypatch):
    """Return a function that creates the store of a worker on a laptop."""
    variable = value("web/laptop-variable").split("=", 1)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv(*variable)
    yield lambda: run(BLOCKING, __name__=__name__)["store"]
    stop_member(Path(variable[1]).expanduser())


@pytest.mark.slow
def test_two_workers_share_a_store(worker):
    with worker() as first, worker() as second:
        first.put("key", "value", timeout=PATIENCE)
        first.close()
        assert second.get("key", timeout=PATIENCE) == b"value"


@pytest.mark.slow
@pytest.mark.usefixtures("worker")
def test_blocking_and_async_workers_return_the_stated_responses():
    async def post_to_fastapi(app):
        async with app.router.lifespan_context(app), listening(app) as listener:
            return await asyncio.to_thread(post, listener.address)

    def post(address):
        with contextlib.closing(HTTPConnection(address, timeout=PATIENCE)) as web:
            web.request("POST", path)
            return web.getresponse().read().decode()

    path = value("web/request").removeprefix("POST ")
    stated = [value("web/first-response"), value("web/second-response")]
    flask = run(BLOCKING, __name__=__name__)
    with flask["store"]:
        first = flask["app"].test_client().post(path).text.strip()
        second = asyncio.run(post_to_fastapi(run(ASYNC)["app"]))
    assert [first, second] == stated


def test_settings(store):
    names = run(short(example("web/settings"), 3), store=store)
    assert names["page_size"] == 50
    store.map("settings", int).set("page-size", 70)
    until(lambda: names["settings"]["page-size"] == 70)


@pytest.mark.slow
def test_expiring_key_and_rate_limit(store):
    def is_allowed():
        return run(short(example("web/rate-limit"), 1), store=store, user="ada")["allowed"]

    assert run(short(example("web/sessions"), 5), store=store)["quotes"].get(["EUR"]) == {}
    assert [is_allowed() for _ in range(101)] == [True] * 100 + [False]
    assert store.get("session/42") == b"ada"
    store.expire_leases()
    assert (store.get("session/42"), is_allowed()) == (None, True)


@pytest.mark.slow
def test_see_and_break_a_lock(worker, capsys):
    def operate(lock):
        for command in short(example("web/break-lock"), 2).splitlines():
            assert lock.held
            assert main(command.split()[1:]) == 0
            assert f":{os.getpid()}" in capsys.readouterr().out

    with worker() as shared, pytest.raises(LeaseLostError), shared.lock("import") as lock:
        operate(lock)
