"""The cache backend follows Django's contract."""

import asyncio
import enum
from decimal import Decimal

import pytest
from django.core.cache import CacheKeyWarning
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus import BlockingCallError
from clusterconsensus.django.cache import Cache
from clusterconsensus.store import QuotaExceededError
from clusterconsensus.testing import BlockingTemporaryStore
from tests.django_backends.hosts import SETTINGS
from tests.django_backends.project import project
from tests.sync.helpers import until

STORE = None


class Color(enum.IntEnum):
    RED = 1


@pytest.fixture(autouse=True)
def store(monkeypatch):
    with BlockingTemporaryStore() as store:
        monkeypatch.setitem(globals(), "STORE", store)
        yield store


def backend(location="", options=(), **params):
    return Cache(location, {**params, "OPTIONS": {"STORE": f"{__name__}.STORE", **dict(options)}})


def test_values_keep_their_type():
    values = [None, True, False, 0, -7, 2**64, -(10**5000), 1.0, "12", b"12", b"", Color.RED]
    data = dict(enumerate([*values, Decimal(1), {"a": [()]}]))
    cache = backend()
    assert cache.set_many(data) == []
    found = cache.get_many([*data, "missing"])
    assert found == data
    assert list(map(type, found.values())) == list(map(type, data.values()))
    assert (cache.get(0, "default"), cache.get("missing", "default")) == (None, "default")
    assert cache.has_key(0)
    assert cache.get_or_set(0, 5) is None
    cache.delete_many(iter(data))
    assert cache.get_many(data) == cache.get_many([]) == {}


def test_timeouts(store):
    cache = backend(TIMEOUT=100)
    cache.set("default", 1)
    cache.set("forever", 1, None)
    cache.set("float", 1, 50.5)
    cache.set_many({"longer": 1, "kept": 1}, 10)
    assert cache.touch("longer")
    assert cache.touch("kept", None)
    keys = ["default", "forever", "float", "longer", "kept"]
    store.advance(50.6)
    assert list(cache.get_many(keys)) == ["default", "forever", "longer", "kept"]
    assert cache.incr("default") == 2
    store.advance(50)
    assert list(cache.get_many(keys)) == ["forever", "kept"]


@pytest.mark.parametrize("timeout", [9_999_999_999, "600", Decimal(600)])
def test_timeouts_that_the_redis_backend_accepts(store, timeout):
    cache = backend()
    cache.set("k", 1, timeout)
    store.advance(500)
    assert cache.get("k") == 1


@pytest.mark.parametrize("timeout", [0, -1, -0.5])
def test_timeout_in_the_past_stores_nothing(store, timeout):
    cache = backend()
    cache.set_many({"set": 1, "touch": 1, "add": 1})
    cache.set("set", 2, timeout)
    assert cache.touch("touch", timeout)
    assert not cache.add("add", 2, timeout)
    assert cache.add("new", 2, timeout)
    assert (cache.delete("add"), cache.delete("add")) == (True, False)
    assert not store.range().kvs


def test_incr_needs_an_existing_integer(store):
    cache = backend()
    with pytest.raises(ValueError, match="'n' not found"):
        cache.incr("n")
    assert not store.range().kvs
    cache.set_many({"n": 2**63, "text": "1"})
    assert (cache.incr("n"), cache.decr("n", 2**64)) == (2**63 + 1, 1 - 2**63)
    with pytest.raises(TypeError, match="not an integer"):
        cache.incr("text")


def test_keys_versions_and_locations():
    cache, prefixed, apart = backend(), backend(KEY_PREFIX="p"), backend("apart")
    for value, each in enumerate([cache, prefixed, apart]):
        assert each.add("k\ud800é", value)
    assert cache.incr_version("k\ud800é") == 2
    assert backend(VERSION=2).get("k\ud800é") == 0
    assert backend(KEY_FUNCTION=lambda *parts: "p:1:k\ud800é").get("any") == 1
    with pytest.warns(CacheKeyWarning):
        cache.set("with space", 1)
    cache.close()
    cache.clear()
    assert (prefixed.get("k\ud800é"), apart.get("k\ud800é")) == (None, 2)


@pytest.mark.parametrize(("frequency", "left"), [(2, 4), (0, 1)])
def test_options_limit_the_cache(frequency, left):
    cache = backend(options={"MAX_ENTRIES": 6, "CULL_FREQUENCY": frequency, "MAX_BYTES": 9000})
    for key in range(7):
        cache.set(key, "v")
    assert len(cache.get_many(range(7))) == left
    with pytest.raises(QuotaExceededError, match="limit of 9000 bytes"):
        cache.set("large", bytes(9000))


def test_wrong_options_are_named():
    with project(), pytest.raises(ImproperlyConfigured, match="CLIENT_CLASS"):
        Cache("redis://127.0.0.1", {"OPTIONS": {"CLIENT_CLASS": "x"}}).get("k")
    for path in ("os.sep", "no.such.store", STORE):
        with pytest.raises(ImproperlyConfigured, match="STORE"):
            backend(options={"STORE": path}).get("k")


def test_async_increments_are_atomic_and_keep_the_expiry(store):
    async def main():
        await cache.aset_many({"n": 0, "other": 0}, timeout=10)
        sums = await asyncio.gather(*(cache.aincr("n") for _ in range(20)))
        assert sorted(sums) == list(range(1, 21))
        assert await cache.adecr("n", delta=5) == 15
        await cache.adelete_many(["other"])
        assert await cache.aget_many(["n", "other"]) == {"n": 15}

    cache = backend()
    asyncio.run(main())
    store.advance(11)
    assert "n" not in cache


def test_blocking_methods_work_in_an_async_view():
    async def view():
        cache.set("n", 1)
        assert (cache.add("n", 5), cache.incr("n"), cache.touch("n")) == (False, 2, True)
        assert (cache.get("n"), cache.get_many(["n"])) == (2, {"n": 2})
        with pytest.raises(ValueError, match="not found"):
            cache.incr("missing")
        assert cache.delete("n")
        cache.clear()

    cache = backend()
    asyncio.run(view())


def test_blocking_method_raises_in_the_loop_of_the_store_instead_of_stopping_it(store):
    def on_lost():
        with pytest.raises(BlockingCallError) as raised:
            backend().get("k")
        errors.append(raised.value)

    errors = []
    store.lease(ttl=600).start().on_lost(on_lost)
    store.expire_leases()
    until(lambda: errors)


def test_with_the_documented_settings_no_flood_resets_a_limit_or_ends_a_session():
    settings = {"INSTALLED_APPS": [], "MIDDLEWARE": []}
    exec(SETTINGS, settings)
    counters, sessions = (
        backend(settings["CACHES"][alias].get("LOCATION", ""), {"MAX_BYTES": 9000})
        for alias in ("default", settings.get("SESSION_CACHE_ALIAS", "default"))
    )
    counters.add("logins", 5, 60)
    for number in range(20):
        sessions.add(number, "session", 3600)
    assert counters.get("logins") == 5
    for number in range(20):
        counters.add(f"daily{number}", 1, 86400)
    assert sessions.get(19) == "session"
