"""Listeners on ``*`` and ``[::]``."""

import asyncio
import errno
import os
import socket
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager

import pytest
import uvloop

from clusterconsensus import TcpTransport, TransportError
from clusterconsensus.admin import Admin
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.store import Store
from clusterconsensus.transport import address as addresses
from clusterconsensus.transport.address import listen, parse_address
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.sockets import Acceptor
from tests.harness.ports import Ports
from tests.participant.helpers import cluster, run

NETWORK_HOST = "127.0.0.2" if sys.platform == "linux" else "127.0.0.1"
"""Stands for the host's network address. Other systems have only one loopback address."""

TRANSPORTS = {"tcp": TcpTransport, "http": HttpTransport, "grpc": GrpcTransport}
KINDS = [*TRANSPORTS, "admin", "probes", "etcd"]
needs_exclusive_ports = pytest.mark.skipif(
    sys.platform != "linux", reason="BSD lets a wildcard and a specific address share a port"
)
both_spellings = pytest.mark.parametrize("host", ["*", "[::]"])


@pytest.fixture(autouse=True)
def _needs_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this host has no IPv6 loopback")


@pytest.fixture
def port():
    with Ports() as ports:
        yield parse_address(ports.take())[1]


def accepts(host, port):
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        return not probe.connect_ex((host, port))


def without_ipv6(monkeypatch):
    listening = addresses._open_listener

    def only_ipv4(family, *more):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        return listening(family, *more)

    monkeypatch.setattr(addresses, "_open_listener", only_ipv4)


@asynccontextmanager
async def listening(kind, address, directory, *, plain_text=True):
    async with AsyncExitStack() as stack:
        if kind in TRANSPORTS:
            held = await stack.enter_async_context(cluster(directory))
            listener = held.make("a", transport=TRANSPORTS[kind](address, plain_text=plain_text))
        else:
            store = Store("a", members={"a": "127.0.0.1:0"}, directory=directory)
            await stack.enter_async_context(store)
            if kind == "etcd":
                listener = EtcdFront(store, address, plain_text=plain_text)
            elif kind == "admin":
                listener = Admin(store, address=address, plain_text=plain_text)
            else:
                listener = Admin(store, probe_address=address)
        yield await stack.enter_async_context(listener)


@both_spellings
@pytest.mark.parametrize("kind", KINDS)
def test_wildcard_accepts_both_families(kind, host, port, tmp_path):
    async def main():
        async with listening(kind, f"{host}:{port}", tmp_path):
            assert accepts(NETWORK_HOST, port)
            assert accepts("::1", port)
        assert not accepts(NETWORK_HOST, port)
        assert not accepts("::1", port)

    run(main())


@both_spellings
@pytest.mark.parametrize("kind", [*TRANSPORTS, "admin", "etcd"])
def test_wildcard_without_tls_needs_plain_text(kind, host, port, tmp_path):
    async def main():
        with pytest.raises(TransportError, match="is not a loopback address"):
            async with listening(kind, f"{host}:{port}", tmp_path, plain_text=False):
                pass

    run(main())


@both_spellings
@pytest.mark.parametrize("kind", TRANSPORTS)
def test_wildcard_accepts_ipv4_where_ipv6_is_off(kind, host, port, tmp_path, monkeypatch):
    without_ipv6(monkeypatch)

    async def main():
        async with listening(kind, f"{host}:{port}", tmp_path):
            assert accepts(NETWORK_HOST, port)

    run(main())


@needs_exclusive_ports
@both_spellings
def test_held_ipv4_port_leaves_ipv6_and_is_logged(host, port, tmp_path, caplog, monkeypatch):
    async def main():
        async with listening("tcp", f"{host}:{port}", tmp_path / "tcp"):
            assert accepts("::1", port)
        assert f"port {port} accepts only IPv6" in caplog.text
        with pytest.raises(TransportError, match="The port is held"):
            async with listening("grpc", f"{host}:{port}", tmp_path / "grpc"):
                pass
        without_ipv6(monkeypatch)
        with pytest.raises(TransportError, match="The port is held"):
            await listen(asyncio.get_running_loop(), f"{host}:{port}", 1)

    with socket.create_server(("127.0.0.1", port)):
        run(main())


@pytest.mark.parametrize(
    "second", ["*", "[::]", pytest.param("localhost", marks=needs_exclusive_ports)]
)
def test_refused_second_listener_leaves_the_first_intact(second, port, tmp_path, monkeypatch):
    found = [(socket.AF_INET, ("127.0.0.1", port)), (socket.AF_INET6, ("::1", port, 0, 0))]
    results = [(family, socket.SOCK_STREAM, 0, "", address) for family, address in found]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: results)

    async def main():
        async with listening("tcp", f"*:{port}", tmp_path):
            with pytest.raises(TransportError, match="The port is held"):
                await listen(asyncio.get_running_loop(), f"{second}:{port}", 1)
            assert accepts(NETWORK_HOST, port)

    run(main())


def naming(name):
    """Return an application that responds with its name and the client's host."""

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200})
        await send(
            {"type": "http.response.body", "body": f"<{name} {scope['client'][0]}>".encode()}
        )

    return app


async def fetch(host, port):
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    response = await reader.read()
    writer.close()
    await writer.wait_closed()
    return response.decode()


@pytest.mark.parametrize("runner", [asyncio.run, uvloop.run])
@pytest.mark.parametrize(
    "hosts", [("*",), ("[::]", "0.0.0.0"), ("0.0.0.0", "[::]"), ("[::]", "127.0.0.1")], ids=str
)
def test_explicit_ipv4_listener_gets_ipv4_and_peers_are_not_mapped(hosts, runner, port):
    async def main():
        async with AsyncExitStack() as stack:
            for host in hosts:
                listener = Listener(naming(host), f"{host}:{port}", lifespan=False)
                await listener.start()
                stack.push_async_callback(listener.stop)
            ipv4, ipv6 = min(hosts), max(hosts)
            assert f"<{ipv4} 127.0.0.1>" in await fetch("127.0.0.1", port)
            assert f"<{ipv6} ::1>" in await fetch("::1", port)

    runner(main())


def test_port_zero_is_free_in_both_families(monkeypatch):
    listening = addresses._open_listener
    rivals = []

    def with_rival(family, sockaddr, backlog):
        if family == socket.AF_INET and not rivals:
            rivals.append(sockaddr[1])
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        return listening(family, sockaddr, backlog)

    monkeypatch.setattr(addresses, "_open_listener", with_rival)

    async def main():
        with ExitStack() as stack:
            sockets = await listen(asyncio.get_running_loop(), "*:0", 1)
            [port] = {stack.enter_context(sock).getsockname()[1] for sock in sockets}
            assert port not in rivals
            assert accepts(NETWORK_HOST, port)
            assert accepts("::1", port)

    run(main())


@both_spellings
def test_etcd_port_advertises_the_members_host_for_a_wildcard(host, port, tmp_path):
    async def main():
        async with (
            Store("a", members={"a": "127.0.0.1:0"}, directory=tmp_path) as store,
            EtcdFront(store, f"{host}:{port}", plain_text=True),
        ):
            assert store.client_addresses == (f"http://127.0.0.1:{port}",)

    run(main())


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
)
def test_accepted_connection_of_each_family_has_keepalives(family, host):
    async def main():
        accepted = asyncio.Queue()
        server = socket.create_server((host, 0), family=family)
        server.setblocking(False)
        acceptor = Acceptor(server, accepted.put_nowait, accepted.put_nowait, lambda: 1)
        with socket.create_connection((host, server.getsockname()[1])):
            connection = await accepted.get()
        acceptor.close()
        return connection

    with asyncio.run(main()) as connection:
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
