"""The store for unit tests."""

import asyncio
import socket
import subprocess
import sys
import tempfile

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import LeaseLostError
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.harness.commands import run_process
from tests.support.documents import examples, tabs, value
from tests.support.patience import PATIENCE

SHOP = """
from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore

store = BlockingTemporaryStore()  # it is never started
jobs, logins, sent, reports = Jobs(store), store.counter("logins", ttl=60), [], []


@jobs.task
def export(user: int, format: str = "csv") -> str:
    return f"{user}.{format}"


@jobs.queue("mails")
def send_mail(address: str):
    sent.append(address)


@jobs.schedule("report", cron="0 3 * * *", max_lateness=60)
def report(tick):
    reports.append(tick.time)
"""
ASYNC_SHOP = """
from clusterconsensus.store import Store

store = Store("a", members={"a": "127.0.0.1:7001"}, directory="data")  # it is never started
"""


def test_stores_are_separate_open_no_port_and_leave_no_files(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(socket.socket, "bind", None)
    with BlockingTemporaryStore() as one, BlockingTemporaryStore() as two:
        one.put("key", "value")
        assert (one.get("key"), two.get("key")) == (b"value", None)
        assert len(list(tmp_path.iterdir())) == 2
    assert list(tmp_path.iterdir()) == []


def test_lose_lock_cancels_the_holder_and_admits_the_waiter():
    async def hold(store, group):
        async with store.lock("job", ttl=600) as lock:
            group.create_task(store.lock("job", value="next").acquire())
            while len(await lock.contenders()) < 2:
                continue
            await store.lose_lock("job")
            pytest.fail("the block was not cancelled")

    async def main():
        async with TemporaryStore() as store, store.lock("job/other"):
            with pytest.raises(LookupError, match="'job' is not held"):
                await store.lose_lock("job")
            async with asyncio.TaskGroup() as group:
                with pytest.raises(LeaseLostError):
                    await hold(store, group)
            assert await store.lock("job").contenders() == [b"next"]

    asyncio.run(main())


def test_blocking_holder_knows_of_the_loss_at_once():
    with BlockingTemporaryStore() as store:
        term = store.election("job").lead()
        term.acquire()
        store.lose_lock("job", kind="election")
        assert not term.held
        assert store.election("job").leader() is None


def test_expire_leases_ends_claims_and_keys_with_a_ttl():
    with BlockingTemporaryStore() as store:
        store.put("session", "", ttl=600)
        store.counter("rate", ttl=600).add()
        store.queue("mails").put("mail")
        with pytest.raises(LeaseLostError), store.queue("mails").take():
            store.expire_leases()
        assert (store.get("session"), store.counter("rate").value()) == (None, 0)
        with store.queue("mails").take() as entry:
            assert entry.tries == 2


def test_lifespan_starts_the_store_of_redirected_jobs():
    jobs, store, sent = Jobs(TemporaryStore()), TemporaryStore(), []

    @jobs.queue("mails")
    async def send_mail(address: str):
        sent.append(address)

    async def application():
        async with jobs.lifespan():
            await send_mail.put("ada", delay=3600)
            await store.advance(3600)
            assert sent == ["ada"]

    with store.redirect(jobs):
        asyncio.run(application())
    with pytest.raises(TypeError, match="because they have an async store"):
        BlockingTemporaryStore().redirect(jobs).__enter__()


@pytest.fixture
def run_pytest(tmp_path, monkeypatch):
    """Return a function that runs tests of the module ``shop``, and returns pytest's summary."""

    def run(shop, source, *options):
        (tmp_path / "shop.py").write_text(shop)
        (tmp_path / "test_manual.py").write_text(source)
        command = [sys.executable, "-m", "pytest", "-q", "-Werror", *options]
        done = run_process(
            command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=PATIENCE
        )
        assert done.returncode == 0, done.stdout
        return done.stdout.splitlines()[-1].partition(" in ")[0]

    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    return run


@pytest.mark.slow
def test_both_documented_fixtures_give_the_stated_summary(run_pytest):
    stated = value("unit-tests/summary")
    blocking, asynchronous = tabs("unit-tests")
    assert run_pytest(SHOP, blocking) == stated
    assert run_pytest(ASYNC_SHOP, asynchronous, "-p", "anyio") == stated


@pytest.mark.slow
def test_documented_tests_pass_with_the_blocking_fixture(run_pytest):
    blocking, _ = tabs("unit-tests")
    later = examples("more-unit-tests").values()
    assert run_pytest(SHOP, "\n".join([blocking, *later])) == "5 passed"
