"""Cases in which the standard event loop and uvloop behave differently."""

import asyncio
import errno
import os
import resource
import socket
import ssl
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest

from clusterconsensus.client.http import HttpConnector
from clusterconsensus.etcd import http2
from clusterconsensus.transport import sockets
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.asgi.connection import respond_at_once
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.frames import Hello, encode_control, preamble
from clusterconsensus.transport.tcp import incoming
from clusterconsensus.util.clock import duration_clock, is_uvloop
from tests.support.patience import PATIENCE, until
from tests.support.resources import open_sockets
from tests.transport.certificates import names_of, write
from tests.transport.helpers import attached, member, run
from tests.transport.http.helpers import listening, raw

pytestmark = pytest.mark.usefixtures("each_loop")


@pytest.fixture(params=["plain", "tls"])
def tls(request, tmp_path):
    return write(tmp_path, names_of("a")) if request.param == "tls" else None


async def hello(scope, receive, send):
    respond_at_once(send, 200, {}, b"hello")


async def iterate(count):
    for _ in range(count):
        await asyncio.sleep(0)


def test_backlog_of_a_connection_is_read_over_several_iterations(tls, monkeypatch):
    monkeypatch.setattr(incoming, "READ_BYTES", 4096)
    monkeypatch.setattr(incoming, "SLICE_BYTES", 8192)

    async def main():
        a, b = member("a"), member("a")
        async with attached(a, tls=tls) as (left, _), attached(b, tls=tls) as (_, at_b):
            left.send("shop", b, [b"first"])
            await until(lambda: at_b.messages)
            expected = [b"%1000d" % number for number in range(200)]
            for message in expected:
                left.send("shop", b, [message])
            most = 0
            async with asyncio.timeout(PATIENCE):
                while (before := len(at_b.messages)) <= len(expected):
                    await asyncio.sleep(0)
                    most = max(most, len(at_b.messages) - before)
            assert at_b.messages[1:] == expected
            assert most <= 30

    run(main())


def test_durations_are_finer_than_milliseconds(each_loop):
    async def main():
        loop = asyncio.get_running_loop()
        assert is_uvloop(loop) == (each_loop == "uvloop")
        readings = [duration_clock(loop)() for _ in range(100)]
        assert any(each != round(each, 3) for each in readings)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("is_unix", [False, True])
def test_client_closes_after_cancellation_at_each_step_of_connecting(tls, is_unix, tmp_path):
    async def main():
        address = f"unix:{tmp_path}/s" if is_unix else "127.0.0.1:0"
        server = Listener(hello, address, tls=tls, lifespan=False)
        await server.start()
        before = open_sockets()
        connector = HttpConnector([server.address], "shop", tls)
        for steps in range(14):
            request = asyncio.create_task(connector.get(server.address, "/"))
            await iterate(steps)
            request.cancel()
            await asyncio.wait([request])
            await asyncio.wait_for(connector.aclose(), PATIENCE)
            await until(lambda: open_sockets() <= before)
        await server.stop()

    run(main())


@pytest.mark.parametrize("steps", range(1, 7))
def test_cancellation_during_a_fast_handshake_reports_the_lost_connection(steps, tmp_path):
    tls, calls, errors = write(tmp_path, names_of("a")), [], []
    context = tls.client_context()
    context.check_hostname = False

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport):
            calls.append("made")

        def connection_lost(self, exc):
            calls.append("lost")

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, details: errors.append(details))
        near, far = socket.socketpair()
        far.setblocking(False)
        wrap = tls.server_context().wrap_socket
        with wrap(far, server_side=True, do_handshake_on_connect=False) as server:
            opening = asyncio.create_task(
                sockets.open_transport(
                    loop.create_connection, Recorder(), near, ssl=context, server_hostname="a"
                )
            )
            for _ in range(steps):
                await asyncio.sleep(0)
                with suppress(ssl.SSLWantReadError):
                    server.do_handshake()  # responds within the same loop iteration
            if not opening.cancel():
                opening.result().abort()
            await asyncio.wait([opening])
        await iterate(10)
        assert calls in ([], ["made", "lost"])
        assert (near.fileno(), errors) == (-1, [])

    run(main())


@pytest.mark.parametrize("steps", range(1, 7))
def test_output_queued_while_accepting_is_cancelled_raises_no_error(steps):
    errors = []

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, details: errors.append(details))
        near, far = socket.socketpair()
        with far:
            connection = http2.Connection(lambda *_: None)
            opening = asyncio.create_task(
                sockets.open_transport(loop.connect_accepted_socket, connection, near)
            )
            await iterate(steps)
            if not opening.cancel():
                opening.result().abort()
            await asyncio.wait([opening])
            if hasattr(connection, "transport"):
                connection.write(b"late")
            await iterate(10)
        assert (near.fileno(), errors) == (-1, [])

    run(main())


@pytest.mark.slow
def test_waiting_clients_are_accepted_in_few_iterations_and_none_is_evicted(tls):
    clients = 100

    async def main():
        context = tls and tls.client_context()
        async with listening(hello, tls=tls, lifespan=False) as server:
            with ExitStack() as opened:
                waiting = []
                for _ in range(clients):
                    sock = opened.enter_context(
                        socket.create_connection(parse_address(server.address))
                    )
                    sock.setblocking(False)
                    if context:
                        context.check_hostname = False
                        wrapped = context.wrap_socket(sock, do_handshake_on_connect=False)
                        waiting.append(opened.enter_context(wrapped))
                # TLS handshakes take turns with the open connections, one in each iteration.
                for _ in range(clients // 3 + (clients if tls else 0)):
                    for sock in waiting:
                        with suppress(ssl.SSLWantReadError):
                            sock.do_handshake()
                    await asyncio.sleep(0)
                assert len(server.connections) == clients

    run(main())


@pytest.mark.slow
def test_listeners_stop_at_each_step_of_accepting(tls):
    async def main():
        before = open_sockets()
        for steps in range(7):
            with ExitStack() as clients:
                async with listening(hello, tls=tls, lifespan=False) as server:
                    clients.enter_context(socket.create_connection(parse_address(server.address)))
                    await iterate(steps)
                assert not server.connections
                async with attached(own := member("a"), tls=tls):
                    clients.enter_context(socket.create_connection(parse_address(own.address)))
                    await iterate(steps)
            assert open_sockets() <= before

    run(main())


def test_accepting_resumes_after_running_out_of_files(monkeypatch, caplog):
    def fail(_):
        raise OSError(errno.EMFILE, "out of files")

    async def main():
        a, b = member("a"), member("b")
        async with attached(a) as (left, _), attached(b) as (_, at_b):
            with monkeypatch.context() as patch:
                patch.setattr(socket.socket, "accept", fail)
                left.send("shop", b, [b"x"])
                await until(lambda: "cannot accept" in caplog.text)
            await until(lambda: at_b.messages == [b"x"])

    monkeypatch.setattr(sockets, "PAUSE_SECONDS", 0.01)
    run(main())


def test_listener_resumes_after_running_out_of_files(monkeypatch, caplog):
    def fail(_):
        raise OSError(errno.EMFILE, "out of files")

    async def main():
        async with listening(hello, lifespan=False) as server, AsyncExitStack() as stack:
            with monkeypatch.context() as patch:
                patch.setattr(socket.socket, "accept", fail)
                client = await stack.enter_async_context(raw(server.address))
                await until(lambda: "cannot accept" in caplog.text)
            await client.say(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert (await client.head()).startswith("HTTP/1.1 200")

    monkeypatch.setattr(sockets, "PAUSE_SECONDS", 0.01)
    run(main())


def test_request_ahead_of_pipelined_ones_learns_of_the_disconnect():
    seen = []

    async def app(scope, receive, send):
        seen.append((await receive())["type"])
        seen.append((await receive())["type"])
        seen.append(respond_at_once(send, 200, {}, b"too late"))

    async def main():
        async with listening(app, lifespan=False) as server:
            async with raw(server.address) as client:
                await client.say(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" * 3)
                await until(lambda: seen)
            await until(lambda: len(seen) == 3)

    run(main())
    assert seen == ["http.request", "http.disconnect", False]


def test_client_disconnects_although_a_copy_of_its_descriptor_is_open():
    async def main():
        async with listening(hello, lifespan=False) as server:
            connector = HttpConnector([server.address], "shop", None)
            response = await connector.get(server.address, "/")
            assert await response.read() == b"hello"
            copy = os.dup(response._transport.get_extra_info("socket").fileno())
            try:
                await connector.aclose()
                await until(lambda: not server.connections)
            finally:
                os.close(copy)

    run(main())


def test_cancelled_stop_closes_every_connection(tls):
    async def main():
        before = open_sockets()
        for accept_steps in range(6):
            for stop_steps in range(1, 4):
                server = Listener(hello, "127.0.0.1:0", tls=tls, lifespan=False)
                await server.start()
                with socket.create_connection(parse_address(server.address)):
                    await iterate(accept_steps)
                    stopping = asyncio.create_task(server.stop())
                    await iterate(stop_steps)
                    stopping.cancel()
                    await asyncio.wait([stopping])
                    await iterate(10)
                    assert len(open_sockets() - before) <= 1
                    assert server._tick_timer.cancelled()

    run(main())


@pytest.mark.parametrize("is_http2", [False, True])
def test_abort_follows_shutdown_of_a_tls_connection_that_is_already_closing(is_http2, tmp_path):
    async def main():
        tls = write(tmp_path, names_of("a"))
        async with listening(hello, tls=tls, lifespan=False) as server:
            connector = HttpConnector([server.address], "shop", tls)
            await (await connector.get(server.address, "/")).read()
            (connection,) = server.connections
            connection.transport.close()
            if is_http2:
                protocol = http2.Connection(None)
                protocol.connection_made(connection.transport)
                protocol.close()
            else:
                connection.shutdown()
            connection.transport.abort()
            await until(lambda: not server.connections)
            await connector.aclose()

    run(main())


def test_client_disconnects_without_free_descriptors(tls):
    async def main():
        async with listening(hello, tls=tls, lifespan=False) as server:
            connector = HttpConnector([server.address], "shop", tls)
            response = await connector.get(server.address, "/")
            await response.read()
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            with response._transport.get_extra_info("socket").dup() as copy:
                resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
                try:
                    response.abort()
                finally:
                    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
                await connector.aclose()
                with pytest.raises(BrokenPipeError):
                    copy.send(b"x")

    run(main())


def test_peer_port_accepts_a_burst_in_few_iterations():
    async def main():
        with ExitStack() as clients:
            async with attached(own := member("a")) as (transport, _):
                for _ in range(100):
                    client = socket.create_connection(parse_address(own.address))
                    clients.enter_context(client).sendall(
                        preamble() + encode_control(Hello("127.0.0.1:9", 7))
                    )
                await iterate(40)
                assert transport.statistics()["greeted"] == 100
                assert transport.statistics()["turned_away"] == 0

    run(main())
