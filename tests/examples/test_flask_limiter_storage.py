"""``examples/flask_limiter_storage.py`` under Flask-Limiter and concurrent requests."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from limits import parse
from limits.errors import StorageError
from limits.strategies import SlidingWindowCounterRateLimiter

from clusterconsensus.testing import BlockingTemporaryStore
from examples import flask_limiter_storage as example

START = 60 * 30_000_000


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=START + 1.0, time=lambda: clock.now)
    monkeypatch.setattr(example, "time", clock)
    return clock


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_concurrent_requests_to_three_workers_get_exactly_the_limit(store, clock, strategy):
    apps = [example.create_app(store, strategy) for _ in range(3)]

    def login(number, address="10.0.0.1"):
        client = apps[number % 3].test_client()
        return client.get("/login", environ_base={"REMOTE_ADDR": address}).status_code

    for _ in range(2):
        with ThreadPoolExecutor(12) as threads:
            assert Counter(threads.map(login, range(24))) == {200: 5, 429: 19}
        assert login(0, "10.0.0.2") == 200
        store.advance(120)
        clock.now += 120


def test_refusal_reports_when_to_retry(store):
    client = example.create_app(store).test_client()
    assert client.get("/login").headers["X-RateLimit-Remaining"] == "4"
    store.advance(30)
    refusal = [client.get("/login") for _ in range(5)][-1]
    assert refusal.status_code == 429
    assert 0 < int(refusal.headers["Retry-After"]) <= 32


def test_sliding_window_weighs_the_previous_window_and_can_be_cleared(store, clock):
    storage, limit = example.ClusterStorage(store=store), parse("10 per minute")
    limiter = SlidingWindowCounterRateLimiter(storage)
    assert sum(limiter.hit(limit) for _ in range(12)) == 10
    clock.now = START + 90
    assert limiter.get_window_stats(limit).remaining == 5
    assert sum(limiter.hit(limit) for _ in range(12)) == 5
    limiter.clear(limit)
    assert limiter.hit(limit, cost=10)
    store.counter("orders").add()
    assert (storage.reset(), store.counter("orders").value()) == (1, 1)


def test_request_that_outlasts_its_window_counts_in_the_next(store, clock):
    storage = example.ClusterStorage(store=store)
    clock.now = START + 60
    assert storage.acquire_sliding_window_entry("key", 1, 60)
    times = iter([START + 59])
    clock.time = lambda: next(times, START + 60)
    assert not storage.acquire_sliding_window_entry("key", 1, 60)


def test_unavailable_store_fails_the_check(store):
    storage = example.ClusterStorage(wrap_exceptions=True, store=store)
    assert storage.check()
    store.close()
    assert not storage.check()
    with pytest.raises(StorageError):
        storage.incr("key", 60)
