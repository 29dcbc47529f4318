"""Loops whose store returns as another cluster, as after the loss of its volume."""

import asyncio
import contextlib
import sys

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.errors import WrongClusterError
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.store.caller.waiting import may_pass
from clusterconsensus.sync import Store as BlockingStore
from tests.harness.ports import Ports
from tests.jobs.processes import Site
from tests.support.patience import PATIENCE
from tests.sync.helpers import beside, until

PROGRAM = """
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import StoreClient

jobs = Jobs(StoreClient({address!r}))

@jobs.{registration}
def job(_):
    with open("notes", "a") as file:
        file.write("ran\\n")
"""


@pytest.fixture
def ports():
    with contextlib.closing(Ports()) as ports:
        yield ports


@contextlib.contextmanager
def new_cluster(directory, ports, address):
    store = BlockingStore("a", members={"a": ports.take()}, directory=directory)
    with store, beside(store, lambda member: Admin(member, address=address)):
        store.get("ready")
        yield store


@pytest.mark.slow
@pytest.mark.parametrize("registration", ["queue('x')", "schedule('x', every=1)"])
def test_worker_exits_with_the_reason(tmp_path, ports, registration):
    address = ports.take()
    with Site(tmp_path) as site:
        site.write("shop.py", PROGRAM.format(address=address, registration=registration))
        with new_cluster(tmp_path / "old", ports, address) as store:
            store.queue("x").put("")
            worker = site.worker("shop")
            until(lambda: site.lines("notes"))
        with new_cluster(tmp_path / "new", ports, address):
            assert worker.wait(2 * PATIENCE) == 1
        assert site.logged("the cluster was restored or created again")


@pytest.mark.slow
def test_lock_command_exits_both_as_the_holder_and_as_a_waiter(tmp_path, ports):
    address = ports.take()
    program = [sys.executable, "-c", "import time; time.sleep(1000)"]
    command = ["-m", "clusterconsensus", "lock", "--address", address, "x", "--", *program]
    with Site(tmp_path) as site:
        with new_cluster(tmp_path / "old", ports, address) as store:
            holder = site.python(*command)
            until(store.lock("x").contenders)
            waiter = site.python(*command)
            until(lambda: len(store.lock("x").contenders()) == 2)
        with new_cluster(tmp_path / "new", ports, address):
            assert (holder.wait(2 * PATIENCE), waiter.wait(2 * PATIENCE)) == (76, 4)
        assert site.logged("the cluster was restored or created again")


@contextlib.asynccontextmanager
async def async_cluster(directory, ports, address):
    async with Store("a", members={"a": ports.take()}, directory=directory) as store:
        await store.get("ready")
        async with Admin(store, address=address):
            yield


@pytest.mark.anyio
async def test_run_raises_and_jobs_in_a_server_log_an_error(tmp_path, ports, caplog):
    async def job(value):
        pass

    async with StoreClient(address := ports.take()) as client, asyncio.timeout(PATIENCE):
        async with async_cluster(tmp_path / "old", ports, address):
            await client.get("ready")
        jobs = Jobs(client)
        jobs.queue("x")(job)
        async with async_cluster(tmp_path / "new", ports, address), jobs:
            with pytest.raises(WrongClusterError, match="created again"):
                await client.schedule("x", every=1).run(job)
            while "the loop of queue 'x' failed" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


@pytest.mark.anyio
async def test_loops_go_on_while_an_unreachable_member_may_still_have_the_store(tmp_path, ports):
    address, unreachable = ports.take(), ports.take()
    async with StoreClient([address, unreachable]) as client:
        async with async_cluster(tmp_path / "old", ports, address):
            await client.get("ready", timeout=PATIENCE)
        async with async_cluster(tmp_path / "new", ports, address):
            with pytest.raises(WrongClusterError) as caught:
                await client.get("ready", timeout=1)
    assert may_pass(caught.value)
