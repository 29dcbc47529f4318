"""Both storages under the strategies of ``limits``."""

import asyncio
import contextlib
import inspect
import time
from concurrent.futures import ThreadPoolExecutor

import limits.aio.strategies
import limits.strategies
import pytest
from limits import parse
from limits.errors import StorageError
from limits.storage import storage_from_string

from clusterconsensus import ConsensusError, SettingsError, rate_limits, sync
from clusterconsensus.rate_limits import ASYNC_STORAGE_URI, STORAGE_URI, AsyncStorage, Storage
from clusterconsensus.store import StoreClient
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.harness.ports import Ports
from tests.sync.helpers import served

SLIDING = "sliding-window-counter"
STRATEGIES = pytest.mark.parametrize("strategy", ["fixed-window", SLIDING])
TEN = parse("10 per minute")
START = 60 * 30_000_000


class Waiting:
    """Calls the methods of a blocking object, or awaits those of an async one in a store's loop."""

    def __init__(self, target, store):
        self._target, self._store = target, store

    def __getattr__(self, name):
        method = getattr(self._target, name)
        if not inspect.iscoroutinefunction(method):
            return method
        return lambda *given, **more: bridge_of(self._store).call(lambda: method(*given, **more))


@pytest.fixture(params=["blocking", "async"])
def limiter_of(request):
    """Return a function that creates a limiter of one form for a blocking store."""

    def limiter_of(store, strategy="fixed-window", **options):
        if request.param == "async":
            storage = storage_from_string(ASYNC_STORAGE_URI, store=wrapped(store), **options)
            limiter = limits.aio.strategies.STRATEGIES[strategy](storage)
        else:
            storage = storage_from_string(STORAGE_URI, store=store, **options)
            limiter = limits.strategies.STRATEGIES[strategy](storage)
        waiting = Waiting(limiter, store)
        waiting.storage = Waiting(storage, store)
        return waiting

    return limiter_of


@pytest.fixture
def store():
    """Provide a test store whose clock is at the start of a minute."""
    with BlockingTemporaryStore() as store:
        store.advance(60 - store.advance(0).timestamp() % 60)
        yield store


def set_clock(store, *times):
    """Make a store's clock show these times, and then the last of them."""
    remaining = iter(times)
    wrapped(store).internals.wall_clock = lambda: next(remaining, times[-1])


@pytest.mark.slow
@STRATEGIES
def test_concurrent_hits_of_three_hosts_get_exactly_the_limit(limiter_of, strategy, tmp_path):
    with served(tmp_path) as (_, address), contextlib.ExitStack() as stack:
        hosts = [stack.enter_context(sync.StoreClient([address])) for _ in range(3)]
        for host in hosts:
            set_clock(host, START)
        limiters = [limiter_of(host, strategy) for host in hosts]
        with ThreadPoolExecutor(30) as threads:
            assert sum(threads.map(lambda n: limiters[n % 3].hit(TEN, "ada"), range(60))) == 10
        assert limiters[0].hit(TEN, "bob")


@STRATEGIES
def test_limit_reports_what_remains_and_its_keys_expire(limiter_of, strategy, store):
    limiter = limiter_of(store, strategy)
    assert (limiter.get_window_stats(TEN).remaining, limiter.hit(TEN, cost=7)) == (10, True)
    store.advance(20)
    reset_time, remaining = limiter.get_window_stats(TEN)
    assert remaining == 3
    assert 20 < reset_time - time.time() <= 41
    assert (limiter.test(TEN, cost=3), limiter.test(TEN, cost=4)) == (True, False)
    store.advance(102)
    assert store.range("counter/").kvs == ()
    assert limiter.hit(TEN, cost=10)


@STRATEGIES
def test_clear_affects_one_key_and_reset_all_limits(limiter_of, strategy, store, monkeypatch):
    monkeypatch.setattr(rate_limits, "RESET_STEP", 2)
    limiter = limiter_of(store, strategy)
    assert all(limiter.hit(TEN, user, cost=10) for user in "abcde")
    limiter.clear(TEN, "a")
    assert (limiter.hit(TEN, "a"), limiter.hit(TEN, "b")) == (True, False)
    store.counter("limits").add()
    assert limiter.storage.reset() == 5
    assert [kv.key for kv in store.range("counter/").kvs] == [b"counter/limits"]


@pytest.mark.slow
@STRATEGIES
def test_keys_of_any_text_and_length_are_distinct_and_short(limiter_of, strategy, store):
    limiter, once = limiter_of(store, strategy), parse("1 per hour")
    set_clock(store, START)
    users = [
        "",
        "/",
        "a/1",
        "\0",
        "ÿ",
        "\udcff",
        "\udcfe",
        "😀" * 100,
        "x" * 10**6,
        "x" * 10**6 + "y",
    ]
    assert [limiter.hit(once, user) for user in users * 2] == [True] * 10 + [False] * 10
    assert max(len(kv.key) for kv in store.range("counter/").kvs) < 300


def test_sliding_window_weighs_the_previous_window(limiter_of, store):
    limiter = limiter_of(store, SLIDING)
    set_clock(store, START + 1)
    assert sum(limiter.hit(TEN) for _ in range(12)) == 10
    set_clock(store, START + 90)
    assert limiter.get_window_stats(TEN).remaining == 5
    assert sum(limiter.hit(TEN) for _ in range(12)) == 5
    limiter.clear(TEN)
    assert limiter.hit(TEN, cost=10)


def test_refused_hits_of_a_sliding_window_write_nothing(limiter_of, store):
    limiter = limiter_of(store, SLIDING)
    assert limiter.hit(TEN, cost=9)
    revision = store.range().revision
    assert (limiter.hit(TEN, cost=2), limiter.hit(TEN, "other", cost=11)) == (False, False)
    assert store.range().revision == revision


@pytest.mark.parametrize("readings", [1, 2], ids=["during the read", "during the addition"])
def test_hit_that_outlasts_its_window_counts_in_the_next(limiter_of, store, readings):
    storage = limiter_of(store).storage
    for expected in (True, False):
        set_clock(store, *[START + 59] * readings, START + 60)
        assert storage.acquire_sliding_window_entry("key", 1, 60) is expected
        assert storage.get_sliding_window("key", 60) == (0, 0, 1, 120)


def test_hit_is_refused_if_every_window_ends_before_the_response(limiter_of, store):
    set_clock(store, *range(START, START + 60_000, 60))
    assert not limiter_of(store, SLIDING).hit(TEN)


@STRATEGIES
@pytest.mark.parametrize(("wraps", "error"), [(False, ConsensusError), (True, StorageError)])
def test_outage_raises_after_the_timeout(limiter_of, strategy, wraps, error, monkeypatch):
    monkeypatch.setattr(rate_limits, "CHECK_SECONDS", 0.02)
    with Ports() as ports, sync.StoreClient([ports.take()], timeout=3600) as store:
        limiter = limiter_of(store, strategy, timeout=0.02, wrap_exceptions=wraps)
        assert not limiter.storage.check()
        for call in (limiter.hit, limiter.test, limiter.get_window_stats, limiter.clear):
            with pytest.raises(error):
                call(TEN)
        with pytest.raises(error):
            limiter.storage.reset()


def test_check_passes_until_the_store_is_closed(limiter_of, store):
    storage = limiter_of(store).storage
    assert storage.check()
    store.close()
    assert not storage.check()


def test_check_of_a_lazy_store_without_variables_fails(monkeypatch):
    monkeypatch.delenv("CLUSTERCONSENSUS_DIRECTORY", raising=False)
    with contextlib.closing(sync.Store.from_env(lazy=True)) as store:
        assert not Storage(store=store).check()


@pytest.mark.slow
def test_thousand_concurrent_async_hits_get_exactly_the_limit():
    async def main():
        async with TemporaryStore() as store:
            set_clock(store, START)
            limiter = limits.aio.strategies.STRATEGIES[SLIDING](AsyncStorage(store=store))
            return sum(await asyncio.gather(*(limiter.hit(TEN) for _ in range(1000))))

    assert asyncio.run(main()) == 10


def test_wrong_options_are_refused(store):
    with pytest.raises(TypeError, match=r"a store from clusterconsensus\.sync"):
        Storage(store=StoreClient(["127.0.0.1:1"]))
    with pytest.raises(TypeError, match=r"a store from clusterconsensus\.store"):
        AsyncStorage(store=store)
    with pytest.raises(SettingsError, match="must end with"):
        storage_from_string(f"{STORAGE_URI}host:1", store=store)
    with pytest.raises(TypeError, match="timeout"):
        Storage(store=store, timeout="1")
