"""Name lookups that are slow, fail or hang, and applications whose own threads are all busy."""

import asyncio
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import ConsensusError, TcpTransport
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client, failover
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import ParticipantClosedError, TransportError
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.transport import endpoint, resolver
from clusterconsensus.transport.address import connect, listen, parse_address, reason_to_fail
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.resolver import RESOLVER, NameLookupError
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.support.patience import PATIENCE, until
from tests.transport.helpers import attached, member, run
from tests.transport.names import NameServer


@pytest.fixture
def names(monkeypatch):
    monkeypatch.setattr(RESOLVER, "_names", {})
    server = NameServer(monkeypatch)
    server.hosts["a.test"] = "127.0.0.1"
    yield server
    server.finish()


async def resolve(host="a.test", seconds=PATIENCE):
    """Return the first numeric host of a name, and the doubt about it."""
    found = await RESOLVER.resolve(asyncio.get_running_loop(), host, 7001, seconds)
    return found.addresses[0][1][0], found.stale_reason


def named(address):
    return address.replace("127.0.0.1", "a.test")


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_numeric_host_needs_no_lookup(host, monkeypatch):
    monkeypatch.delattr(socket, "getaddrinfo")
    assert run(resolve(host)) == (host, "")


def test_concurrent_callers_share_one_lookup_although_some_are_cancelled(names, each_loop):
    async def main():
        names.responding.clear()
        calls = [asyncio.create_task(resolve()) for _ in range(1000)]
        await asyncio.sleep(0)
        for call in calls[:500]:
            call.cancel()
        names.responding.set()
        assert set(await asyncio.gather(*calls[500:])) == {("127.0.0.1", "")}

    run(main())
    assert names.lookups == ["a.test"]


def test_late_result_is_kept_after_the_caller_and_its_loop_have_ended(names, monkeypatch):
    monkeypatch.setattr(resolver, "REFRESH_SECONDS", 0.0)
    names.responding.clear()
    with pytest.raises(NameLookupError, match=r"lookup of 'a.test' has no result after \d"):
        run(resolve(seconds=0.001))
    names.finish()
    names.responding.clear()
    host, doubt = run(resolve())
    assert host == "127.0.0.1"
    assert "has no result" in doubt


def test_failed_lookup_uses_the_last_good_answer_until_there_is_a_new_one(names, monkeypatch):
    monkeypatch.setattr(resolver, "REFRESH_SECONDS", PATIENCE)
    failure = "the lookup of 'a.test' failed: Temporary failure in name resolution"
    assert run(resolve()) == ("127.0.0.1", "")
    del names.hosts["a.test"]
    assert run(resolve()) == ("127.0.0.1", failure)
    names.hosts["a.test"] = "127.0.0.2"
    assert run(resolve()) == ("127.0.0.2", "")


def test_stuck_lookups_are_repeated_up_to_a_limit(names, monkeypatch):
    monkeypatch.setattr(resolver, "STUCK_SECONDS", 0.0)
    names.responding.clear()
    for _ in range(10):
        with pytest.raises(NameLookupError):
            run(resolve(seconds=0))
    names.finish()
    assert len(names.lookups) == resolver.MAX_LOOKUPS_PER_NAME


def test_number_of_names_is_limited(names, monkeypatch):
    monkeypatch.setattr(resolver, "MAX_NAMES", 1)
    run(resolve())
    names.responding.clear()
    with pytest.raises(NameLookupError, match="no result"):
        run(resolve("b.test", seconds=0))
    with pytest.raises(NameLookupError, match="1 others are still running"):
        run(resolve())


def test_process_that_cannot_start_threads_uses_the_last_good_answer(names, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    run(resolve())
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        host, doubt = run(resolve())
    assert (host, doubt) == ("127.0.0.1", "the lookup of 'a.test' failed: can't start new thread")


def test_errors_of_connecting_and_listening_name_the_lookup(names, each_loop, monkeypatch):
    monkeypatch.setattr(resolver, "REFRESH_SECONDS", PATIENCE)

    async def main():
        loop = asyncio.get_running_loop()
        with pytest.raises(TransportError, match=r"listen on b.test:0: the lookup of 'b.test' f"):
            await listen(loop, "b.test:0", 1)
        with Ports() as ports:
            _, unused = parse_address(ports.take())
            reasons = []
            for _ in range(2):
                with pytest.raises(ConnectionRefusedError) as raised:
                    await connect(loop, "a.test", unused)
                reasons.append(reason_to_fail(raised.value))
                names.hosts.clear()
        assert reasons[0] == "Connection refused"
        assert "refused (at the last known address; the lookup of 'a.test' failed" in reasons[1]

    run(main())


def test_member_reports_a_slow_lookup_and_connects_when_it_ends(names, each_loop, monkeypatch):
    monkeypatch.setattr(endpoint, "LOOKUP_WAIT_SECONDS", 0.001)

    async def main():
        a, b = member("a"), member("b")
        by_name = type(b)("b", named(b.address))
        async with attached(a) as (left, _), attached(b) as (_, at_b):
            names.responding.clear()
            left.send("shop", by_name, [b"x"])
            await until(lambda: "lookup of 'a.test' has no" in left.obstacle("shop", by_name))
            names.responding.set()
            await until(lambda: left.send("shop", by_name, [b"x"]) or at_b.messages)

    run(main())


@pytest.mark.parametrize("is_hanging", [False, True])
def test_errors_of_clients_name_the_lookup(names, is_hanging):
    async def main():
        async with StoreClient(["http://b.test:7001"], timeout=0.2) as store:
            for call in (store.get("key"), store.put("key", "value")):
                with pytest.raises(ConsensusError, match=r"lookup of 'b\.test'"):
                    await call
        async with AdminClient(["b.test:7001"], None, None, timeout=0.2) as admin:
            with pytest.raises(ConsensusError, match=r"lookup of 'b\.test'"):
                await admin.cluster()

    if is_hanging:
        names.responding.clear()
    run(main())


def test_closing_a_client_ends_the_calls_that_wait_for_a_lookup(names, each_loop):
    async def main():
        async with StoreClient(["a.test:7001"], timeout=10 * PATIENCE) as store:
            call = asyncio.create_task(store.get("key"))
            await until(lambda: names.lookups)
        assert RESOLVER.is_pending("a.test", 7001)
        with pytest.raises(ParticipantClosedError):
            await call

    names.responding.clear()
    run(main())


def test_call_for_one_member_skips_a_hanging_lookup(names, monkeypatch, tmp_path):
    async def main():
        store = Store("a", members={"a": member("a").address}, directory=tmp_path)
        async with store, Admin(store, address="127.0.0.1:0", plain_text=True) as admin:
            await store.put("key", "value")
            async with Client(["b.test:7001", admin.address], "store", timeout=PATIENCE) as client:
                assert await client.snapshot()
            assert RESOLVER.is_pending("b.test", 7001)

    monkeypatch.setattr(failover, "SKIP_SECONDS", 0.01)
    names.responding.clear()
    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_cluster_and_clients_use_none_of_the_applications_threads(
    names, each_loop, transport, tmp_path
):
    used = []

    class Recorder(ThreadPoolExecutor):
        def submit(self, function, *arguments):
            used.append(function)
            return super().submit(function, *arguments)

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(Recorder())
        loop.getaddrinfo = lambda *arguments, **_: used.append(arguments)  # libuv's pool
        members = {name: named(member(name).address) for name in "ab"}
        a, b = (
            Store(
                name,
                members=members,
                directory=tmp_path / name,
                transport=transport(address, plain_text=True),
            )
            for name, address in members.items()
        )
        async with a, b, Admin(a, address="a.test:0", plain_text=True) as admin:
            async with StoreClient([admin.address], timeout=PATIENCE) as store, store.lock("job"):
                await store.put("key", "value")
            await a.participant.snapshot()

    run(main())
    assert used == []


PROGRAM = """
import sys
if sys.argv[1] == "gevent":
    from gevent import monkey
    block = monkey.get_original("time", "sleep")
    monkey.patch_all()
else:
    from time import sleep as block
import os, socket, warnings
from clusterconsensus import ConsensusError
from clusterconsensus.sync import StoreClient

parent, numeric = os.getpid(), socket.getaddrinfo

def look_up(host, port, *arguments, **options):
    if os.getpid() == parent:
        block(3600)
    return numeric("127.0.0.1", port, *arguments, **options)

def failure():
    try:
        with StoreClient([sys.argv[2]], timeout=0.3) as store:
            store.get("key")
    except ConsensusError as error:
        return str(error)

socket.getaddrinfo = look_up
assert "waiting for the lookup of 'a.test'" in failure()
warnings.simplefilter("ignore", DeprecationWarning)
if (child := os.fork()) == 0:
    while "Connection refused" not in failure():
        pass
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.slow
@pytest.mark.parametrize("threads", ["native", "gevent"])
def test_hanging_lookup_delays_neither_a_forked_child_nor_the_exit(threads):
    if threads == "gevent":
        pytest.importorskip("gevent")
    with Ports() as ports:
        _, unused = parse_address(ports.take())
        command = [sys.executable, "-c", PROGRAM, threads, f"a.test:{unused}"]
        ended = run_process(command, capture_output=True, timeout=PATIENCE)
    assert (ended.returncode, ended.stderr) == (0, b"")


WITHOUT_DESCRIPTORS = """
from gevent import monkey
monkey.patch_all({options})
import asyncio, resource
from clusterconsensus.transport.resolver import RESOLVER

async def main():
    loop, limits = asyncio.get_running_loop(), resource.getrlimit(resource.RLIMIT_NOFILE)
    first = await RESOLVER.resolve(loop, "localhost", 1)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    await asyncio.gather(RESOLVER.resolve(loop, "localhost", 2), return_exceptions=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert not RESOLVER.is_pending("localhost", 2)
    assert len((await RESOLVER.resolve(loop, "localhost", 2)).addresses) == len(first.addresses)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="poll fails with such a low limit")
@pytest.mark.parametrize("options", ["", "dns=False", "socket=False"])
def test_lookup_under_gevent_survives_a_lack_of_descriptors(options):
    command = [sys.executable, "-c", WITHOUT_DESCRIPTORS.format(options=options)]
    ended = run_process(command, capture_output=True, timeout=PATIENCE)
    assert (ended.returncode, ended.stderr) == (0, b"")


CUSTOM_RESOLVER = """
import functools, resource, socket, time
import gevent.socket
from gevent.monkey import patch_all
from gevent.resolver import blocking, thread

def redirect(function):
    @functools.wraps(function)
    def wrapper(*arguments, **options):
        time.sleep(0.001)  # under gevent, this needs a hub
        arguments = ["127.0.0.9" if each == "localhost" else each for each in arguments]
        return function(*arguments, **options)
    return wrapper

def wrap(owner):
    owner.getaddrinfo = redirect(owner.getaddrinfo)

class Custom(blocking.Resolver):
    getaddrinfo = staticmethod(redirect(blocking.Resolver.getaddrinfo))

{setup}
import asyncio
from clusterconsensus.transport.resolver import RESOLVER

async def main():
    for port in range(1, 101):
        found = await RESOLVER.resolve(asyncio.get_running_loop(), "localhost", port)
        expected = socket.getaddrinfo("localhost", port)
        assert set(found.addresses) == set((each[0], each[4]) for each in expected)

resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup",
    [
        "patch_all(); gevent.config.resolver = Custom",
        "patch_all(); gevent.hub.Hub.resolver_class = Custom",
        "patch_all(); wrap(thread.Resolver)",
        "patch_all(); wrap(socket)",
        "wrap(socket); patch_all()",
        "wrap(gevent.socket); patch_all()",
        "patch_all(dns=False); wrap(socket)",
        "patch_all(dns=False); socket.getaddrinfo = gevent.socket.getaddrinfo",
    ],
)
def test_lookup_under_gevent_gets_the_applications_answer_and_leaks_no_descriptor(setup):
    command = [sys.executable, "-c", CUSTOM_RESOLVER.format(setup=setup)]
    run_process(command, timeout=PATIENCE, check=True)
