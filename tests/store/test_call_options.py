"""Each option of each call reaches the store, through every wrapper and with every other option."""

import asyncio
import contextlib
import inspect
import itertools
from functools import partial

import pytest

from clusterconsensus import ConsensusError, sync
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.store import BaseStore
from clusterconsensus.store.lazy import LazyStore
from clusterconsensus.store.model import operations as op
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.call_table import LEASE, REQUIRED, ROWS, done, entered, finish
from tests.store.client.rig import simulate
from tests.store.recorded import TIMEOUT, Requests
from tests.store.virtual import Cluster, run
from tests.support.options import options_of, subsets

NAMES = map(str, itertools.count())
ASYNC_ONLY = ("change", "ask", "ask_all")

WITHOUT_ROW = {
    # The functions ``check_*`` below test these.
    "watch": {"key", "prefix", "revision", "timeout"},
    "queue": {"value_type", "backoff", "max_backoff"},
    "queue.finish": {"ttl", "delete", "timeout"},
    "queue.dead_letters": {"after", "limit"},
    "queue.revive": {"id"},
    "queue.discard": {"id"},
    "map.get": {"default"},
    # These take effect over time; see test_combined_options.py.
    "retry": {"timeout"},
    "lease.end": {"timeout"},
    "lease.wait_lost": {"timeout"},
    "lock.release": {"timeout"},
    "lock.end": {"timeout", "error"},
    "map.mirror": {"max_staleness_seconds"},
    "queue.run": {"time_limit", "grace"},
    "schedule": {"every", "cron", "timezone", "ttl", "max_lateness"},
    "schedule.claim": {"timeout"},
    "schedule.run": {"time_limit", "grace"},
}


def test_every_option_has_a_row():
    store = Cluster(FEATURE_LEVEL).process()
    targets = {row.recipe: row.target(store, "name", {})[0] for row in ROWS}
    targets["schedule"] = store.schedule("name", every=1)

    def function(path):
        recipe, _, method = path.rstrip(".").rpartition(".")
        return getattr(type(targets[recipe]) if recipe else BaseStore, method)

    tested = {(function(path), name) for path, names in WITHOUT_ROW.items() for name in names}
    for row in ROWS:
        for path in filter(None, (row.path, row.recipe)):
            tested |= {(function(path), name) for name in row.values(store)}
    offered = {
        (method, option)
        for recipe, target in targets.items()
        for name, method in inspect.getmembers(
            type(target) if recipe else BaseStore, inspect.isfunction
        )
        if not name.startswith("_")
        for option in options_of(method)
    }
    assert offered - tested == set()


def none_and_all(options):
    return {}, options


async def check_rows(store, requests, select):
    for row in ROWS:
        if row.path in ASYNC_ONLY and isinstance(store, sync.BaseStore):
            continue
        for options in select(row.values(store)):
            async with row.called(store, next(NAMES), options, requests.clear):
                requests.check(options, row.path)
                request = next(each for each, *_ in requests if isinstance(each, row.kind))
            for name, option in row.options.items():
                expected = option.sent if name in options else option.default
                assert getattr(request, option.field, option.default) == expected, (row.path, name)
            assert {name: getattr(request, name) for name in row.fixed} == row.fixed, row.path


async def check_watches(store, select):
    first = await done(store.put("w/old", "old"))
    await done(store.put("w", "old"))
    for options in select({"prefix": True, "revision": first, "timeout": TIMEOUT}):
        async with entered(store.watch(key="w", **options)) as watch:
            for key in ("v", "w/new", "w"):
                await done(store.put(key, "new"))
            _, [event] = await anext(watch) if hasattr(watch, "__anext__") else next(watch)
        age = b"old" if "revision" in options else b"new"
        assert (event.kv.key, event.kv.value) == (b"w/" + age if "prefix" in options else b"w", age)


async def fail_once(queue):
    with contextlib.suppress(ZeroDivisionError):
        async with entered(queue.take()):
            raise ZeroDivisionError


async def check_entries(store, requests, select):
    for options in select({"ttl": 55, "delete": ["doomed"], "timeout": TIMEOUT}):
        queue = store.queue(name := next(NAMES), value_type=int)
        await done(queue.put(5, with_keys={"doomed": "1"}))
        revision = await done(store.put(name, "old"))
        async with entered(queue.take()) as entry:
            requests.clear()
            assert await done(queue.finish(entry, name, "new", revision=revision, **options))
            requests.check(options, "finish")
        assert (entry.value, requests[0][0].key_ttl) == (5, options.get("ttl", 0))
        assert await done(store.get("doomed")) == (None if "delete" in options else b"1")
    for options in select({"backoff": 5000, "max_backoff": 4000}):
        queue = store.queue(next(NAMES), **options)
        await done(queue.put("value"))
        await fail_once(queue)
        delay = min(options.get("backoff", 0), options.get("max_backoff", 3600))
        assert requests[-1][0].delay == delay


async def check_dead_letters(store, requests):
    queue = store.queue(next(NAMES), max_tries=1)
    ids = await done(queue.put_many(["a", "b", "c"]))
    for _ in ids:
        await fail_once(queue)
    with requests.with_timeout():
        [letter] = await done(queue.dead_letters(after=ids[0], limit=1, timeout=TIMEOUT))
        assert letter.id == ids[1]
        assert await done(queue.revive(id=ids[1], timeout=TIMEOUT)) == 1
        assert await done(queue.discard(id=ids[0], timeout=TIMEOUT)) == 1
    assert [await done(queue.status(id)) for id in ids] == [None, "waiting", "dead"]


async def check(store, innermost, select=none_and_all):
    grant = partial(innermost.change, op.GrantLease(LEASE, 3600))
    await done(bridge_of(store).call(grant) if isinstance(store, sync.BaseStore) else grant())
    requests = Requests(innermost)
    await check_rows(store, requests, select)
    await check_watches(store, select)
    await check_entries(store, requests, select)
    await check_dead_letters(store, requests)
    assert await done(store.map("empty", int).get("key", default=7)) == 7


@pytest.mark.slow
def test_every_combination_of_options_reaches_the_store():
    async def main(cluster):
        store = cluster.process()
        await check(store, store, subsets)

    run(main)


@pytest.mark.slow
def test_options_pass_through_a_lazy_client():
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client()
        async with LazyStore(lambda: client) as store:
            store.now = client.now
            await check(store, client)

    simulate(main)


@pytest.mark.slow
def test_options_pass_through_a_blocking_store():
    with BlockingTemporaryStore() as store:
        finish(check(store, wrapped(store)))


@pytest.mark.slow
def test_options_pass_through_a_blocking_lazy_shared_store(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    with sync.Store.from_env(shared=True, lazy=True) as store:
        finish(check(store, wrapped(store).started))


def test_timeout_reaches_the_later_requests_of_a_call():
    async def main(cluster):
        store = cluster.process()
        requests, cache = Requests(store), store.cache("name", **REQUIRED["cache"])
        await cache.set({"key": "1"}, ttl=5)
        async with store.lock("name") as lock:
            with requests.with_timeout():
                await lock.describe(timeout=TIMEOUT)
        mirror = store.map("name", int).mirror()
        store.internals.wall_clock = lambda: cluster.epoch + 60  # a fast clock
        with requests.with_timeout():
            assert await cache.get(["key"], timeout=TIMEOUT) == {b"key": b"1"}
            await mirror.refresh(timeout=TIMEOUT)
            await mirror.refresh(timeout=TIMEOUT)

    run(main)


@pytest.mark.parametrize("kind", ["member", "client", "unused client", "lazy client"])
def test_every_call_ends_at_its_timeout_in_an_outage(kind):
    async def seconds_of(row, store):
        clock = asyncio.get_running_loop().time
        began = clock()
        with contextlib.suppress(ConsensusError):
            async with row.called(store, next(NAMES), {"timeout": 2}, lambda: None):
                pytest.fail(f"{row.path} succeeded")
        return row.path, clock() - began

    async def main(rig):
        store, _ = await rig.cluster("ab")
        if kind != "member":
            store = client = await rig.client()
            if kind == "client":
                await client.put("key", "")
            client.disturb(lambda exchange: "silent")
        if kind == "lazy client":
            store = await rig.stack.enter_async_context(LazyStore(lambda: client))
            store.now = client.now
        await rig.stop("b")
        found = await asyncio.gather(*(seconds_of(row, store) for row in ROWS if not row.prepare))
        assert [(path, seconds) for path, seconds in found if not 1.5 < seconds < 3.5] == []

    simulate(main)
