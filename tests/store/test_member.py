"""An embedded store: calls during startup, and the event loop that it belongs to."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest

from clusterconsensus import (
    ConsensusError,
    EventHandler,
    NoMasterError,
    OutcomeUnknownError,
    Settings,
    WrongLoopError,
)
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.store.model.operations import GrantLease, PutResult
from clusterconsensus.transport.http import HttpTransport
from tests.participant.helpers import Ports, run
from tests.support.patience import PATIENCE, until


@pytest.fixture
def addresses():
    ports = Ports()
    yield {name: ports.take() for name in "ab"}
    ports.close()


@pytest.mark.slow
def test_the_first_calls_wait_until_the_cluster_has_formed(tmp_path, addresses):
    async def main():
        settings = {"submit_timeout_seconds": 2.0, "read_timeout_seconds": 2.0}
        a, b = (
            Store(
                name,
                members=addresses,
                directory=tmp_path / name,
                settings=Settings(**settings),
            )
            for name in "ab"
        )
        async with a:
            changed, read = asyncio.create_task(a.put("x", "1")), asyncio.create_task(a.get("x"))
            with pytest.raises(NoMasterError, match="the cluster forms when all"):
                await a.put("x", "2", timeout=2.1)
            assert not changed.done()
            assert not read.done()
            async with b:
                assert await changed
                assert await read in (None, b"1")
                assert await b.get("x") == b"1"
            with pytest.raises((NoMasterError, OutcomeUnknownError)):
                await a.put("x", "2")  # so that a lost majority is reported in time later

    run(main())


def test_call_from_another_loop_raises_and_has_no_effect(tmp_path, addresses):
    async def main():
        async with Store("a", members={"a": addresses["a"]}, directory=tmp_path / "a") as store:
            with pytest.raises(WrongLoopError, match=r"clusterconsensus\.sync\.Store"):
                await asyncio.to_thread(lambda: asyncio.run(store.aclose()))
            with pytest.raises(WrongLoopError):
                await asyncio.to_thread(store.watch, "x")
            await store.change(GrantLease(7, 1))
            await store.put("x", "1", lease=7)
            _, events = await anext(store.watch("x"))
            assert events[0].deleted, "leases still end"

    run(main())


@pytest.mark.slow
def test_watch_on_a_follower_starts_after_its_own_changes(tmp_path, addresses):
    """The master answers a change before the follower has applied it."""

    async def main():
        a, b = (Store(name, members=addresses, directory=tmp_path / name) for name in addresses)
        async with a, b:
            await a.put("x", "0")
            follower = b if a.participant.is_master else a
            for number in range(10):
                made = await follower.put("x", f"old {number}")
                watch = follower.watch("x")
                await follower.put("x", f"new {number}")
                revision, events = await anext(watch)
                assert revision > made
                assert events[0].kv.value == f"new {number}".encode()

    run(main())


@pytest.mark.slow
def test_retry_resolves_an_unknown_outcome_embedded_and_remote(tmp_path, addresses):
    """A change that a master could not commit is made once its majority is back."""

    def member(name):
        return Store(
            name,
            members=addresses,
            directory=tmp_path / name,
            transport=HttpTransport(addresses[name]),
            settings=Settings(election_timeout_seconds=5.0),
        )

    async def main():
        async with member("a") as a, StoreClient([addresses["a"]]) as client:
            async with member("b"):
                assert await a.put("x", "0")
                await a.participant.start_election()
                assert await client.put("x", "1")  # it has a session now
            unknown = []
            for store in (a, client):
                with pytest.raises(OutcomeUnknownError) as raised:
                    await store.put(f"by {type(store).__name__}", "1", timeout=0.5)
                with pytest.raises(OutcomeUnknownError) as again:
                    await store.retry(raised.value, timeout=0.3)
                unknown.append((store, again.value))
            async with member("b"):
                for store, error in unknown:  # every waiting caller may retry
                    first, second = await asyncio.gather(store.retry(error), store.retry(error))
                    assert isinstance(first, PutResult)
                    assert first == second == await store.retry(error)
                found = await a.range("by ")
                assert [kv.version for kv in found.kvs] == [1, 1]

    run(main())


def test_calls_with_a_timeout_do_not_wait_until_the_cluster_has_formed(tmp_path, addresses):
    async def main():
        async with Store("a", members=addresses, directory=tmp_path / "a") as store:
            for call in (store.get, store.delete):
                with pytest.raises(ConsensusError):
                    await call("x", timeout=0.01)

    run(main())


def test_only_the_first_of_many_first_calls_sets_the_quota(tmp_path, addresses):
    async def main():
        options = {"members": {"a": addresses["a"]}, "directory": tmp_path, "quota_bytes": 10**6}
        store = Store("a", **options)
        async with store:
            store._has_formed = False  # a single member may form the cluster during its start
            ping = store.participant.ping_master = AsyncMock(wraps=store.participant.ping_master)
            await asyncio.gather(*(store.get("x") for _ in range(5)))
            await store.get("x")
            assert ping.await_count == 1

    run(main())


def test_store_waits_for_its_directory_and_reports_events_to_its_handler(tmp_path, addresses):
    class Handler(EventHandler):
        on_become_master = Mock(return_value=None)

    async def main():
        handler = Handler()
        options = {"members": {"a": addresses["a"]}, "directory": tmp_path}
        second = Store("a", **options, directory_timeout=PATIENCE, event_handler=handler)
        async with Store("a", **options) as first:
            starting = asyncio.create_task(second.start())
            await first.put("x", "1")
            assert not starting.done()
        await starting
        async with contextlib.aclosing(second):
            assert await second.get("x") == b"1"
            await until(lambda: handler.on_become_master.called)

    run(main())
