"""The documented storage under Flask-Limiter and slowapi."""

import asyncio
import contextlib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest
from fastapi import FastAPI, Request, Response
from flask import Flask

from clusterconsensus import sync
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.harness.members import stop_member
from tests.harness.ports import Ports
from tests.support.documents import example
from tests.support.patience import PATIENCE
from tests.transport.http.helpers import listening

# slowapi's own use of it.
pytestmark = pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction':DeprecationWarning")

EXAMPLE = example("web/flask-limiter")
STRATEGIES = pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])


def limiter_of(package, store, timeout=PATIENCE, **options):
    source = EXAMPLE.replace("flask_limiter", package).replace('"timeout": 2', '"timeout": timeout')
    names = {"store": store, "timeout": timeout, "options": options}
    exec(source.removesuffix(")\n") + "**options)", names)
    return names["limiter"]


def flask_app(store, **options):
    app, limiter = Flask(__name__), limiter_of("flask_limiter", store, **options)
    limiter.init_app(app)

    @app.get("/login")
    @limiter.limit("5 per minute")
    def login():
        return "welcome"

    return app


def fastapi_app(store, **options):
    app = FastAPI()
    limiter = app.state.limiter = limiter_of("slowapi", store, **options)

    @app.get("/async")
    @limiter.limit("5 per minute")
    async def in_loop(request: Request, response: Response):
        return "welcome"

    @app.get("/blocking")
    @limiter.limit("5 per minute")
    def in_thread(request: Request, response: Response):
        return "welcome"

    return app


def statuses(app, path, count):
    """Count the statuses of concurrent requests to an ASGI application."""

    def get(address):
        with contextlib.closing(HTTPConnection(address, timeout=PATIENCE)) as web:
            web.request("GET", path)
            return web.getresponse().status

    async def main():
        async with listening(app) as listener:
            calls = [asyncio.to_thread(get, listener.address) for _ in range(count)]
            return Counter(await asyncio.gather(*calls))

    return asyncio.run(main())


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        store.advance(60 - store.advance(0).timestamp() % 60)
        yield store


@pytest.mark.slow
@STRATEGIES
def test_concurrent_requests_to_three_flask_workers_get_exactly_the_limit(store, strategy):
    apps = [flask_app(store, strategy=strategy) for _ in range(3)]

    def login(number, address="10.0.0.1"):
        client = apps[number % 3].test_client()
        return client.get("/login", environ_base={"REMOTE_ADDR": address}).status_code

    for _ in range(2):
        with ThreadPoolExecutor(12) as threads:
            assert Counter(threads.map(login, range(24))) == {200: 5, 429: 19}
        assert login(0, "10.0.0.2") == 200
        store.advance(122)


def test_refusal_reports_when_to_retry(store):
    client = flask_app(store, headers_enabled=True).test_client()
    assert client.get("/login").headers["X-RateLimit-Remaining"] == "4"
    store.advance(30)
    refusal = [client.get("/login") for _ in range(5)][-1]
    assert refusal.status_code == 429
    assert 0 < int(refusal.headers["Retry-After"]) <= 32


@STRATEGIES
@pytest.mark.parametrize("path", ["/async", "/blocking"])
def test_slowapi_limits_both_kinds_of_endpoints(store, strategy, path):
    app = fastapi_app(store, strategy=strategy, headers_enabled=True)
    assert statuses(app, path, 12) == {200: 5, 429: 7}


@pytest.mark.slow
@STRATEGIES
def test_first_request_to_an_async_endpoint_starts_a_lazy_store(strategy, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    with contextlib.ExitStack() as stack:
        stack.callback(stop_member, tmp_path)
        store = stack.enter_context(contextlib.closing(sync.Store.from_env(lazy=True)))
        wrapped(store).internals.wall_clock = lambda: 0.0
        app = fastapi_app(store, strategy=strategy, headers_enabled=True)
        assert not list(tmp_path.iterdir())
        assert statuses(app, "/async", 12) == {200: 5, 429: 7}
        assert app.state.limiter.limiter.storage.reset() == 1


def test_both_frameworks_count_in_memory_during_an_outage():
    with Ports() as ports, sync.StoreClient([ports.take()]) as store:
        client = flask_app(store, timeout=0.02).test_client()
        assert Counter(client.get("/login").status_code for _ in range(7)) == {200: 5, 429: 2}
        assert statuses(fastapi_app(store, timeout=0.02), "/async", 7) == {200: 5, 429: 2}
