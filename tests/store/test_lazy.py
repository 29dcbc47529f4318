"""``Store.from_env(lazy=True)`` needs no variables and starts nothing until its first use."""

import asyncio
import contextvars
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from clusterconsensus import ParticipantClosedError, SettingsError, WrongLoopError, sync
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Store
from clusterconsensus.store.config import from_env
from clusterconsensus.store.lazy import LazyStore
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.harness.members import stop_member
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

ROLES = pytest.mark.parametrize("role", ["shared", "own", "client"])


@pytest.fixture(autouse=True)
def reads(monkeypatch):
    """Remove the variables, and return a list with an item for each time that they are read."""
    for name in [name for name in os.environ if name.startswith("CLUSTERCONSENSUS_")]:
        monkeypatch.delenv(name)
    reads, read = [], from_env.read_variables
    monkeypatch.setattr(from_env, "read_variables", lambda: reads.append(1) or read())
    return reads


@pytest.fixture
def configure(role, tmp_path, monkeypatch):
    """Return a function that sets the variables of a role."""
    if role == "client":
        with served(tmp_path) as (_, address):
            yield lambda: monkeypatch.setenv("CLUSTERCONSENSUS_ADDRESS", address)
    else:
        yield lambda: monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
        stop_member(tmp_path)


def lazy(kind, role="shared"):
    return kind.from_env(shared=role != "own" and "process", lazy=True)


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, PATIENCE))


class Module:
    """What an application creates on import."""

    def __init__(self, store):
        self.store, self.jobs, self.sent = store, Jobs(store), []
        self.counter = store.counter("orders", ttl=60)
        self.lock = store.lock("till")
        self.lease = store.lease(30)
        self.settings = store.map("settings", int)
        self.mirror = self.settings.mirror()
        self.cache = store.cache("pages", max_entries=10, max_bytes=10_000)
        self.others = store.queue("q"), store.election("e"), store.group("g"), store.barrier("b")
        self.send = self.jobs.queue("mails", str)(lambda to: self.sent.append(to))
        self.double = self.jobs.task(name="double")(lambda number: 2 * number)
        self.jobs.schedule("report", every=3600)(lambda: None)


class Gated(TemporaryStore):
    """A store whose start waits for ``gate``."""

    def __init__(self):
        super().__init__()
        self.entered, self.gate = asyncio.Event(), asyncio.Event()

    async def start(self):
        self.entered.set()
        await self.gate.wait()
        await super().start()


@pytest.mark.parametrize("kind", [Store, sync.Store])
def test_creating_recipes_and_jobs_reads_no_variable_and_starts_no_thread(kind, reads):
    threads = set(threading.enumerate())
    module = Module(lazy(kind))
    assert "not started" in repr(module.store)
    assert (reads, set(threading.enumerate()) - threads) == ([], set())


@pytest.mark.slow
@ROLES
def test_blocking_store_fails_without_variables_and_then_starts_once(role, configure, reads):
    module = Module(lazy(sync.Store, role))
    try:
        for use in (module.counter.add, module.lock.acquire, module.mirror.copy, module.jobs.start):
            with pytest.raises(SettingsError, match="CLUSTERCONSENSUS_DIRECTORY"):
                use()
        configure()
        reads.clear()
        with ThreadPoolExecutor(50) as threads:
            sums = threads.map(lambda _: module.counter.add(), range(200))
            assert sorted(sums) == list(range(1, 201))
        assert 0 < module.counter.seconds_left() <= 61
        module.settings.set("limit", 5)
        assert module.mirror["limit"] == 5
        with module.store.watch("key") as watch, module.lease as lease, module.lock:
            revision = module.store.put("key", "value", lease=lease)
            assert next(watch)[0] == revision
        with module.jobs:
            module.send.put("ada")
            until(lambda: module.sent == ["ada"])
            assert module.double.enqueue(2).wait(PATIENCE) == 4
        assert reads == [1]
    finally:
        module.store.close()


@pytest.mark.slow
@ROLES
def test_async_store_fails_without_variables_and_then_starts_once(role, configure, reads):
    async def main():
        uses = [module.counter.add() for _ in range(1000)]
        errors = await asyncio.gather(*uses, return_exceptions=True)
        assert ({type(error) for error in errors}, reads) == ({SettingsError}, [1])
        with pytest.raises(SettingsError):
            await module.lock.acquire()
        await asyncio.gather(*module.store.internals.tasks)  # the undo of that request
        configure()
        reads.clear()
        try:
            uses = [module.counter.add() for _ in range(1000)]
            *sums, is_held = await asyncio.gather(*uses, module.lock.acquire())
            assert (sorted(sums), is_held, reads) == (list(range(1, 1001)), True, [1])
            await module.settings.set("limit", 5)
            assert (await module.mirror)["limit"] == 5
        finally:
            await module.store.aclose()
        assert not module.lock.held
        with pytest.raises(ParticipantClosedError):
            await module.counter.add()
        async with module.store:  # the close has released the lock of the first use
            assert await module.lock.contenders() == []
            assert await module.counter.add() == 1001

    module = Module(lazy(Store, role))
    run(main())


@pytest.mark.parametrize("role", ["own"])
def test_blocking_store_closed_before_use_starts_only_in_a_with_block(configure, reads):
    configure()
    store = lazy(sync.Store, "own")
    store.close()
    with pytest.raises(ParticipantClosedError, match="closed"):
        store.get("key")
    assert reads == []
    for count in (1, 2):
        with store:
            assert len(reads) == count
            assert store.counter("starts").add() == count


def test_async_store_closed_before_use_does_not_start(reads):
    async def main():
        await module.store.aclose()
        for use in (module.counter.add, module.lock.acquire, module.store.watch().__anext__):
            with pytest.raises(ParticipantClosedError, match="closed"):
                await use()

    module = Module(lazy(Store))
    run(main())
    assert reads == []


@pytest.mark.slow
@pytest.mark.parametrize("role", ["own"])
@pytest.mark.parametrize("kind", [Store, sync.Store])
def test_lifespan_starts_the_store_each_time(kind, configure, tmp_path):
    async def main(user):
        async with module.jobs.lifespan():
            assert (tmp_path / "lock").exists()
            await (module.send.put(user) if kind is Store else put_in_thread(user))
            await asyncio.to_thread(until, lambda: user in module.sent)

    def put_in_thread(user):
        return asyncio.to_thread(module.send.put, user)

    module = Module(lazy(kind, "own"))
    with pytest.raises(SettingsError):
        run(main("nobody"))
    configure()
    run(main("ada"))
    run(main("bob"))
    assert module.sent == ["ada", "bob"]


@pytest.mark.parametrize("role", ["own"])
def test_async_enqueue_as_the_first_use_starts_the_store(configure):
    async def main():
        result = await module.double.using(unique="two").enqueue(2)
        async with module.jobs.lifespan():
            return await result.wait()

    module = Module(lazy(Store, "own"))
    configure()
    assert run(main()) == 4


def test_watch_as_the_first_use_sees_the_next_write():
    async def main():
        async with store.watch("key") as watch:
            revision = await store.put("key", "value")
            assert (await anext(aiter(watch)))[0] == revision
        with pytest.raises(ParticipantClosedError):
            await anext(watch)
        await store.aclose()

    store = LazyStore(TemporaryStore)
    run(main())


@pytest.mark.slow
@ROLES
def test_watch_that_is_not_entered_sees_the_write_that_starts_the_store(role, configure):
    async def main():
        try:
            with pytest.raises(SettingsError):
                await store.get("key")
            configure()
            revisions = [await store.put("key", value) for value in "ab"]
            assert [(await anext(watch))[0] for _ in revisions] == revisions
        finally:
            await watch.aclose()
            await store.aclose()

    store = lazy(Store, role)
    watch = store.watch("key")
    run(main())


@pytest.mark.essential
def test_start_opens_a_watch_although_others_are_invalid_or_closed():
    async def main():
        await closed.aclose()
        revision = await store.put("key", "a")
        async with valid:
            await store.put("key", "b")
            assert (await anext(valid))[0] == revision
        with pytest.raises(TypeError, match="revision must be an integer"):
            await anext(invalid)
        with pytest.raises(ParticipantClosedError):
            await anext(closed)
        await store.aclose()

    store = LazyStore(TemporaryStore)
    invalid = store.watch("key", revision="1")
    closed = store.watch("key")
    valid = store.watch("key")
    run(main())


def test_cancelled_first_use_leaves_the_start_to_the_others():
    async def main():
        first, second = (asyncio.create_task(store.counter("n").add()) for _ in range(2))
        await real.entered.wait()
        first.cancel()
        real.gate.set()
        assert (await second, first.cancelled()) == (1, True)
        await store.aclose()

    real = Gated()
    store = LazyStore(iter([real]).__next__)
    run(main())


def test_close_during_the_start_fails_the_first_uses_and_leaves_nothing_running():
    async def main():
        before = asyncio.all_tasks()
        uses = asyncio.gather(store.get("key"), store.lock("a").acquire(), return_exceptions=True)
        await real.entered.wait()
        await store.aclose()
        assert [isinstance(error, ParticipantClosedError) for error in await uses] == [True] * 2
        assert asyncio.all_tasks() == before

    real = Gated()
    store = LazyStore(lambda: real)
    run(main())


def test_use_from_another_loop_during_the_start_is_refused():
    async def main():
        first = asyncio.create_task(store.get("key"))
        await real.entered.wait()
        for use in (store.get("key"), store.aclose()):
            with pytest.raises(WrongLoopError):
                await asyncio.to_thread(asyncio.run, use)
        real.gate.set()
        assert await first is None
        await store.aclose()

    real = Gated()
    store = LazyStore(lambda: real)
    run(main())


def test_start_does_not_inherit_the_context_of_the_first_request():
    async def main():
        user.set("ada")
        await store.get("key")
        await store.aclose()

    user, seen = contextvars.ContextVar("user", default=None), []
    store = LazyStore(lambda: seen.append(user.get()) or TemporaryStore())
    run(main())
    assert seen == [None]


def test_redirected_blocking_store_needs_no_variables(reads):
    module = Module(lazy(sync.Store))
    for _ in range(2):
        with BlockingTemporaryStore() as store, store.redirect(module.store), module.store:
            assert (module.counter.add(), module.mirror.copy()) == (1, {})
            module.send.put("ada")
            store.run_until_empty(module.send)
    assert (module.sent, reads) == (["ada"] * 2, [])


def test_redirected_async_store_needs_no_variables(reads):
    async def main():
        async with TemporaryStore() as store:
            with store.redirect(module.store):
                async with module.store, module.lock:
                    assert (await module.counter.add(), module.mirror.copy()) == (1, {})
                    await module.send.put("ada")
                    await store.run_until_empty(module.send)

    module = Module(lazy(Store))
    for _ in range(2):
        run(main())
    assert (module.sent, reads) == (["ada"] * 2, [])


@pytest.mark.parametrize("role", ["own", "client"])
def test_time_left_of_a_counter_can_be_the_first_request(configure, role):
    configure()
    with closing(lazy(sync.Store, role)) as store:
        assert store.counter("hits", ttl=60).seconds_left() == 0
        store.counter("hits", ttl=60).add()
        assert 0 < store.counter("hits", ttl=60).seconds_left() <= 60
