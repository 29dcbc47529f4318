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
from tests.documents import DOCS, FENCE, read
from tests.patience import PATIENCE

SHOP = """
from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore

store = BlockingTemporaryStore()  # it is never started
jobs, logins, sent, reports = Jobs(store), store.counter("logins", ttl=60), [], []


@jobs.queue("mails")
def send_mail(address: str):
    sent.append(address)


@jobs.schedule("report", cron="0 3 * * *", max_lateness=60)
def report(tick):
    reports.append(tick.time)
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


@pytest.mark.slow
def test_documented_fixture_runs_under_pytest(tmp_path, monkeypatch):
    blocks = [code for _, code in FENCE.findall(read(DOCS / "unit-tests.md"))]
    (tmp_path / "test_manual.py").write_text("\n".join(blocks))
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, check=True, timeout=PATIENCE)
