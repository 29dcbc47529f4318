"""HTTP tells a body that keeps moving from one that has stalled. The tests supply the time."""

import asyncio
import itertools
import math
import socket
import sys
from unittest.mock import Mock

import pytest

from clusterconsensus.simulation.world.loop import World
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.asgi import connection, listener
from clusterconsensus.transport.http import outgoing
from clusterconsensus.transport.http.bodies import CHECKSUM_HEADER, checksum
from clusterconsensus.transport.unix_paths import call_with_path
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write
from tests.transport.helpers import run
from tests.transport.http.helpers import listening, raw

either = pytest.mark.parametrize("stalls", [False, True], ids=["slow", "stalled"])
MIB = 2**20


@pytest.fixture(autouse=True)
def _no_ticks(monkeypatch):
    monkeypatch.setattr(listener, "TICK_SECONDS", 10**6)


async def respond(send, *bodies):
    length = (b"content-length", b"%d" % sum(map(len, bodies)))
    await send({"type": "http.response.start", "status": 200, "headers": [length]})
    for body in bodies:
        await send({"type": "http.response.body", "body": body, "more_body": True})
    await send({"type": "http.response.body"})


@either
def test_request_body_gets_time_for_each_piece_that_arrives(stalls):
    piece, count, received = bytes(5 * connection.SLOWEST_BYTES_PER_SECOND), 20, []

    async def app(scope, receive, send):
        while (message := await receive())["type"] == "http.request":
            received.append(len(message["body"]))
            if not message["more_body"]:
                await respond(send, b"")
                return

    async def main():
        async with listening(app, lifespan=False) as server, raw(server.address) as client:
            await client.say(
                b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % (count * len(piece))
            )
            await until(lambda: any(each.is_busy for each in server.connections))
            [served] = server.connections
            began = served.due - connection.HEAD_SECONDS
            for number in range(1, count):
                await client.say(piece)
                await until(lambda number=number: sum(received) == number * len(piece))
                served.expire(began + 5 * number + connection.HEAD_SECONDS - 1)
                assert not served.cycle.disconnected
            if stalls:
                served.expire(began + 5 * count + connection.HEAD_SECONDS)
            await client.say(piece)
            assert ("408 Request Timeout" if stalls else "200 OK") in await client.head()

    run(main())


def test_request_body_is_not_blamed_for_an_application_that_reads_slowly():
    may_read = asyncio.Event()

    async def app(scope, receive, send):
        await may_read.wait()
        while (await receive())["more_body"]:
            pass
        await respond(send, b"")

    async def main():
        async with listening(app, lifespan=False) as server, raw(server.address) as client:
            client.writer.write(
                b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % MIB + bytes(MIB)
            )
            await until(
                lambda: any(each.flow and each.flow.read_paused for each in server.connections)
            )
            [served] = server.connections
            later = served.due + 10 * connection.BODY_SECONDS
            served.expire(later)
            assert later < served.due < math.inf
            may_read.set()
            assert "200 OK" in await client.head()

    run(main())


@either
@pytest.mark.parametrize("pieces", [1, 32], ids=["one write", "stream"])
@pytest.mark.parametrize("family", ["tcp", "unix"])
def test_response_is_kept_while_its_client_reads(
    stalls, pieces, family, tmp_path_factory, each_loop
):
    """The socket of a shared member is the Unix one."""
    size = 4 * MIB

    async def app(scope, receive, send):
        [served] = server.connections
        served.transport.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_SNDBUF, 2**16
        )
        await respond(send, *[bytes(size // pieces)] * pieces)

    async def main(client):
        loop, received = asyncio.get_running_loop(), 0
        if family == "unix":
            call_with_path(client.connect, server.address.removeprefix("unix:"))
        else:
            await loop.sock_connect(client, parse_address(server.address))
        await loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await until(
            lambda: any(each.flow and each.flow.write_paused for each in server.connections)
        )
        [served] = server.connections
        served.loop = Mock(wraps=loop, time=lambda: now)
        now = loop.time()
        for goal in range(MIB // 2, size - MIB, MIB // 2):
            while received < goal:
                received += len(await loop.sock_recv(client, 2**16))
            now += 0.9 * connection.UNREAD_SECONDS
            served.expire(now)
            assert not served.transport.is_closing()
        while not stalls and received <= size:
            received += len(await loop.sock_recv(client, 2**16))
        await until(lambda: served.flow.write_paused == stalls)
        for _ in range(100):  # the buffers of the system may still be filling
            await asyncio.sleep(0)
            now += connection.UNREAD_SECONDS
            served.expire(now)
        assert served.transport.is_closing() == stalls

    async def serve():
        await server.start()
        try:
            with socket.socket(socket.AF_UNIX if family == "unix" else socket.AF_INET) as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**16)
                client.setblocking(False)
                await main(client)
        finally:
            await server.stop()

    address = f"unix:{tmp_path_factory.mktemp('s')}/s" if family == "unix" else "127.0.0.1:0"
    server = listener.Listener(app, address, lifespan=False)
    run(serve())


@pytest.mark.essential
@either
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the progress")
@pytest.mark.parametrize("kind", ["keep-alive", "close"])
@pytest.mark.parametrize("tail", [0, MIB], ids=["one write", "blocked"])
def test_tls_response_is_kept_while_its_client_reads(
    stalls, kind, tail, tmp_path, each_loop, monkeypatch
):
    """The TLS layer reports no progress until all of the first write has been sent."""
    monkeypatch.setattr(listener, "GRACE_SECONDS", 0.001)  # for the TLS shutdown
    size, tls = 8 * MIB, write(tmp_path, names_of("a"))
    context = tls.client_context()
    context.check_hostname = False

    async def app(scope, receive, send):
        length = (b"content-length", b"%d" % (size + tail))
        await send({"type": "http.response.start", "status": 200, "headers": [length]})
        await send({"type": "http.response.body", "body": bytes(size), "more_body": True})
        await send({"type": "http.response.body", "body": bytes(tail)})

    def read(client, count):
        while count > 0 and (chunk := client.recv(min(count, 2**16))):
            count -= len(chunk)
        assert not count, "the response was truncated"

    async def main(client):
        loop = asyncio.get_running_loop()
        async with listening(app, lifespan=False, tls=tls) as server:
            await asyncio.to_thread(client.connect, parse_address(server.address))
            client.sendall(f"GET / HTTP/1.1\r\nHost: a\r\nConnection: {kind}\r\n\r\n".encode())
            await until(lambda: any(not each.is_busy and each.cycle for each in server.connections))
            [served] = server.connections
            now = loop.time()
            for _ in range(4):
                await asyncio.to_thread(read, client, MIB // 4)
                await asyncio.sleep(0.002)
                now += 0.9 * connection.UNREAD_SECONDS
                served.expire(now)
            assert server.connections
            if not stalls:
                await asyncio.to_thread(read, client, size + tail - MIB)
            elif not tail:  # the kernel ends this connection, in real time
                served.transport.get_extra_info("socket").setsockopt(
                    socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1
                )
            if stalls or kind == "close":
                times = itertools.count(now, connection.UNREAD_SECONDS if stalls and tail else 0)
                await until(lambda: not server.connections or served.expire(next(times)))
                assert next(times) < now + connection.CONNECTION_SECONDS

    with context.wrap_socket(socket.socket()) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**15)
        client.settimeout(PATIENCE)
        run(main(client))


@pytest.mark.slow
@pytest.mark.parametrize("then", ["waits", "expires", "stops"])
def test_listener_outlives_a_blocked_tls_connection_that_is_closed_twice(
    then, tmp_path, monkeypatch
):
    """uvicorn closes again if the application fails after its response."""
    monkeypatch.setattr(listener, "TICK_SECONDS", 0.01)
    tls, has_failed = write(tmp_path, names_of("a")), asyncio.Event()
    context = tls.client_context()
    context.check_hostname = False

    async def app(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": bytes(16 * MIB), "more_body": True})
        await send({"type": "http.response.body", "body": bytes(MIB)})
        has_failed.set()
        raise ValueError("a background task failed")

    async def main():
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with (
            listening(app, lifespan=False, tls=tls) as server,
            raw(server.address, context) as stalled,
        ):
            await stalled.say(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            await has_failed.wait()
            if then == "stops":
                monkeypatch.setattr(listener, "GRACE_SECONDS", 0.01)
                await server.stop()
            else:
                monkeypatch.setattr(connection, "HEAD_SECONDS", 0.05)
                if then == "expires":
                    monkeypatch.setattr(connection, "UNREAD_SECONDS", 0)
                    await until(lambda: not server.connections)
                async with raw(server.address, context) as silent, asyncio.timeout(PATIENCE):
                    assert "408 Request Timeout" in await silent.head()
        assert not errors

    run(main())


@either
@pytest.mark.parametrize("sizes", [(4 * MIB,), (4 * MIB, 10), (10, 4 * MIB)])
def test_member_allows_time_for_every_request_in_flight(stalls, sizes, monkeypatch):
    """A heartbeat that follows a large batch must not shorten its time."""
    monkeypatch.setattr(outgoing, "encode_request", lambda size: ("messages", bytes(size)))
    response = f"HTTP/1.1 204 No Content\r\n{CHECKSUM_HEADER}: {checksum('shop', b'')}\r\n\r\n"

    async def main():
        peer, channel = Mock(queue=(), is_finishing=False), Mock()
        peer.endpoint.loop = asyncio.get_running_loop()
        peer.endpoint.settings.max_message_bytes = peer.endpoint.counters.handshake_timeouts = 1
        peer.endpoint.counters.writes, channel.attachment.cluster = 0, "shop"
        peer.connection = link = outgoing.OutgoingConnection(peer, Mock())
        link.transport = Mock(is_closing=lambda: False)
        for size in sizes:
            link._send_request(channel, size)
        for size in sizes[: len(sizes) - stalls]:
            await asyncio.sleep(1 + size / outgoing.SLOWEST_BYTES_PER_SECOND)
            link.data_received(response.encode())
        await asyncio.sleep(
            outgoing.RESPONSE_SECONDS + 1 + sizes[-1] / outgoing.SLOWEST_BYTES_PER_SECOND
        )
        assert (peer.abandon.call_count, peer.on_fault.call_count) == (stalls, 0)

    world = World(1)
    try:
        world.run(main())
    finally:
        world.close()
