"""Redirecting an application's module-level store to a test store."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from clusterconsensus import sync
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.participant.helpers import Ports, run
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

ALONE = {"a": "127.0.0.1:0"}


def application(store):
    """Return what a module creates on import."""
    jobs, done = Jobs(store), []

    @jobs.queue("mails")
    def send(address: str):
        done.append(address)

    return SimpleNamespace(
        store=store,
        rate=store.counter("rate", ttl=60),
        lock=store.lock("import"),
        settings=store.map("flags", int),
        flags=store.map("flags", int).mirror(),
        queue=store.queue("plain"),
        schedule=store.schedule("report", every=3600),
        jobs=jobs,
        send=send,
        done=done,
    )


def exercise(app, temporary, number):
    assert (app.rate.add(), app.flags.copy(), app.queue.size()) == (1, {}, 0)
    for value in range(number, number + 10):
        temporary.map("flags", int).set("size", value)
        assert app.flags["size"] == app.settings.get("size") == value
    with app.lock:
        assert temporary.lock("import").contenders() == [b""]
    app.store.put("key", "test")
    assert temporary.get("key") == b"test"
    app.send.put(f"user {number}", delay=600)
    temporary.run_until_empty(app.send)
    assert (app.done.pop(), app.rate.value()) == (f"user {number}", 0)
    app.queue.put("entry")
    temporary.run_until_empty(app.queue, app.done.append)
    assert app.done.pop().value == b"entry"


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
def test_blocking_store_in_use_is_redirected_test_after_test_and_restored(tmp_path, shared):
    with sync.Store("a", members=ALONE, directory=tmp_path, shared=shared) as real:
        app = application(real)
        app.settings.set("real", 1)
        assert (app.flags["real"], app.rate.add(7)) == (1, 7)
        with real.lock("import") as held:
            revision = real.range().revision
            for number in range(2):
                with (
                    contextlib.suppress(ZeroDivisionError),
                    BlockingTemporaryStore() as temporary,
                    temporary.redirect(real),
                ):
                    with ThreadPoolExecutor(1) as thread:
                        thread.submit(exercise, app, temporary, number).result()
                    app.flags.close()
                    raise ZeroDivisionError
            assert (held.held, real.range().revision) == (True, revision)
        app.settings.set("real", 2)
        until(lambda: app.flags.copy() == {"real": 2})
        assert app.rate.value() == 7


def test_application_that_opens_its_store_starts_no_member(tmp_path):
    app = application(sync.Store("a", members=ALONE, directory=tmp_path / "real"))
    start = app.store.start
    with BlockingTemporaryStore() as temporary, temporary.redirect(app.store):
        start()
        with app.store:
            app.jobs.start()
            app.send.put("ada")
            until(lambda: app.done)
        app.send.put("bob")  # the close has stopped the jobs, and left the test store open
        temporary.advance(0)
        assert (app.done, temporary.queue("mails").size()) == (["ada"], 1)
    with BlockingTemporaryStore().redirect(app.store), app.store:
        assert app.rate.add() == 1
    assert list(tmp_path.iterdir()) == []


def test_threads_share_the_first_load_of_a_mirror():
    app, barrier = application(BlockingTemporaryStore()), threading.Barrier(8)

    def view(_):
        barrier.wait(PATIENCE)
        return app.flags["size"], app.rate.add()

    with BlockingTemporaryStore() as temporary, temporary.redirect(app.store):
        app.settings.set("size", 5)
        with ThreadPoolExecutor(8) as threads:
            assert sorted(threads.map(view, range(8))) == [(5, n + 1) for n in range(8)]


def test_inner_redirection_ends_in_the_outer_one():
    store = BlockingTemporaryStore()
    with BlockingTemporaryStore() as outer, outer.redirect(store), outer.redirect(store):
        with BlockingTemporaryStore() as inner, inner.redirect(store):
            late = store.counter("imported in a test")
            assert late.add(5) == 5
        assert late.add() == outer.counter("imported in a test").value() == 1


def test_jobs_stop_with_the_block_and_running_jobs_are_refused():
    with BlockingTemporaryStore() as real, BlockingTemporaryStore() as temporary:
        app = application(real)
        with temporary.redirect(real):
            app.jobs.start()
            app.send.put("ada")
            until(lambda: app.done)
        temporary.queue("mails", str).put("bob")
        temporary.advance(0)
        assert app.done == ["ada"]
        with app.jobs:
            real.advance(0)
            with pytest.raises(RuntimeError, match="before its jobs"), temporary.redirect(real):
                pass


def test_wrong_arguments_are_refused():
    with pytest.raises(TypeError, match="a store or a Jobs object, got 'shop'"):
        BlockingTemporaryStore().redirect("shop").__enter__()
    with pytest.raises(TypeError, match="need a BlockingTemporaryStore"):
        TemporaryStore().redirect(BlockingTemporaryStore()).__enter__()


async def exercise_async(app, temporary, number):
    assert (await app.rate.add(), await app.queue.size()) == (1, 0)
    assert "size" not in app.flags
    for value in range(number, number + 10):
        await temporary.map("flags", int).set("size", value)
        assert app.flags["size"] == value
    async with app.lock:
        assert await temporary.lock("import").contenders() == [b""]
    async with app.store.watch("key") as watch:
        await app.store.put("key", "test")
        assert (await anext(watch))[1][0].kv.value == await temporary.get("key") == b"test"
    await app.send.put(f"user {number}", delay=600)
    await temporary.run_until_empty(app.send)
    assert (app.done.pop(), await app.rate.value()) == (f"user {number}", 0)

    async def job(argument):
        app.done.append(argument)

    async with asyncio.TaskGroup() as tasks:
        for recipe in (app.schedule, app.queue):
            tasks.create_task(recipe.run(job))
        await app.queue.put("entry")
        await temporary.advance(0)
        assert app.done.pop().value == b"entry"
        app.done.clear()  # the hour may have ended meanwhile
        now = await temporary.advance(7 * 3600)
        assert 0 <= (now - app.done.pop().time).total_seconds() <= 3600
        await app.schedule.stop()
        await app.queue.stop()


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
def test_async_store_in_use_is_redirected_test_after_test_and_restored(tmp_path, shared):
    async def main():
        async with Store("a", members=ALONE, directory=tmp_path, shared=shared) as real:
            app, kind = application(real), type(real)
            await app.settings.set("real", 1)
            await app.flags
            await app.rate.add(7)
            revision = (await real.range()).revision
            for number in range(2):
                async with TemporaryStore() as temporary:
                    await temporary.map("flags", int).set("before", number)
                    with contextlib.suppress(ZeroDivisionError), temporary.redirect(real):
                        assert app.flags.copy() == {"before": number}
                        late = await real.map("flags", int).mirror()
                        await exercise_async(app, temporary, number)
                        raise ZeroDivisionError
            assert (type(real), (await real.range()).revision) == (kind, revision)
            assert app.flags.copy() == (await late).copy() == {"real": 1}
            await app.settings.set("real", 2)
            while app.flags["real"] != 2:
                await real.get("key")
            assert await app.rate.value() == 7
            async with app.lock:
                with pytest.raises(RuntimeError, match="must hold no lock or lease"):
                    TemporaryStore().redirect(real).__enter__()

    run(main())


def test_clock_of_the_test_store_expires_nothing_in_the_real_async_store():
    async def main():
        async with TemporaryStore() as real, TemporaryStore() as temporary:
            await real.put("session", "ada", ttl=3600)
            lease = (await real.entry("session")).lease
            with temporary.redirect(real):
                await temporary.advance(7200)
                assert real.lease_seconds_left(lease) > 0

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["member", "shared", "client"])
def test_lifespan_opens_the_test_store_instead_of_the_real_one(tmp_path, kind):
    with closing(Ports()) as ports:
        options = {"members": ALONE, "directory": tmp_path / "real", "shared": kind == "shared"}
        app = application(StoreClient(ports.take()) if kind == "client" else Store("a", **options))

        async def serve(temporary, number):
            async with app.store, app.flags:
                await exercise_async(app, temporary, number)

        for number in range(2):
            temporary = TemporaryStore()
            with temporary.redirect(app.store):
                run(serve(temporary, number))
            assert temporary.event_loop is None
    assert list(tmp_path.iterdir()) == []


def test_async_jobs_stop_with_the_lifespan_of_an_open_test_store():
    app = application(TemporaryStore())

    async def main():
        async with TemporaryStore() as temporary, contextlib.AsyncExitStack() as stack:
            stack.enter_context(temporary.redirect(app.store))
            for address in ("ada", "bob"):
                await app.send.put(address)
                async with app.jobs.lifespan():
                    await temporary.advance(0)
                assert (app.done.pop(), await app.send.queue.size()) == (address, 0)

    run(main())
