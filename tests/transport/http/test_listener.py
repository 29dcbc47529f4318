"""The HTTP listener: serving ASGI applications, limits, timeouts and admission control."""

import asyncio
import json
import logging
import os
import resource
import signal
import socket
import struct
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from packaging.version import Version

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import TransportError
from clusterconsensus.settings import Settings
from clusterconsensus.transport.address import within_file_limit
from clusterconsensus.transport.asgi import admission, connection, listener
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.http.transport import HttpTransport
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write
from tests.transport.helpers import Recorder, run
from tests.transport.http.helpers import GET, Raw, echo, listening, raw


def post(body: bytes, length: int | None = None) -> bytes:
    size = len(body) if length is None else length
    return b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size + body


def test_listener_serves_app_without_changing_signals_or_logging() -> None:
    async def main() -> None:
        before = signal.getsignal(signal.SIGINT), logging.getLogger("uvicorn.access").propagate
        async with listening(echo) as held, raw(held.address) as client:
            for _ in range(2):
                await client.say(GET)
                head = await client.head()
                assert head.startswith("HTTP/1.1 200 OK\r\n")
                assert "date: " in head
                assert await client.reader.readexactly(6) == b"/hello"
            now = signal.getsignal(signal.SIGINT), logging.getLogger("uvicorn.access").propagate
            assert now == before
        assert not logging.getLogger("uvicorn").handlers

    run(main())


def test_client_that_leaves_before_it_is_accepted_is_not_logged(caplog) -> None:
    async def main() -> None:
        async with listening(echo) as held:
            host, port = held.address.split(":")
            with socket.create_connection((host, int(port))) as early:  # the loop does not run
                early.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            async with raw(held.address) as client:
                await client.say(GET)
                assert (await client.head()).startswith("HTTP/1.1 200")

    run(main())
    assert not [each for each in caplog.records if each.levelno >= logging.WARNING]


def test_listener_runs_asgi_lifespan() -> None:
    reported: list[str] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        assert scope["type"] == "lifespan"
        for phase in ("startup", "shutdown"):
            assert (await receive())["type"] == f"lifespan.{phase}"
            reported.append(phase)
            await send({"type": f"lifespan.{phase}.complete"})

    async def main() -> None:
        async with listening(app):
            assert reported == ["startup"]
        assert reported == ["startup", "shutdown"]

    run(main())


def test_address_in_use_error_names_the_address() -> None:
    async def main() -> None:
        async with listening(echo) as held:
            second = Listener(echo, held.address)
            with pytest.raises(TransportError, match=f"{held.address}: Address already in use"):
                await second.start()
            await second.stop()

    run(main())


@pytest.mark.parametrize(
    ("said", "status"),
    [
        pytest.param(b"\x16\x03\x01 this is TLS\r\n\r\n", 400, id="no HTTP"),
        pytest.param(post(b"", length=2000), 413, id="announced body"),
        pytest.param(
            b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n7D0\r\n"
            + b"x" * 2000,
            413,
            id="body in pieces",
        ),
        pytest.param(
            b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"x" * 40_000 + b"\r\n\r\n", 431, id="header"
        ),
        pytest.param(
            b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"x" * 40_000, 431, id="header without end"
        ),
        pytest.param(b"GET /" + b"x" * 40_000, 431, id="path without end"),
        pytest.param(
            b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n"
            + b"X: x\r\n" * 10_000,
            431,
            id="trailers without end",
        ),
    ],
)
def test_malformed_or_oversized_request_is_rejected(said: bytes, status: int) -> None:
    async def main() -> None:
        async with listening(echo, max_body_bytes=1000) as held, raw(held.address) as client:
            await client.say(said)
            head = await client.head()
            assert head.startswith(f"HTTP/1.1 {status} ")
            assert "connection: close" in head
            client.writer.write_eof()
            assert await client.rest()
            async with raw(held.address) as other:
                await other.say(post(b"x" * 1000))
                assert "200 OK" in await other.head()

    run(main())


@pytest.mark.skipif(
    Version(version("uvicorn")) < Version("0.59"), reason="older versions ignore the header"
)
@pytest.mark.parametrize("hosts", [b"", b"Host: a\r\nHost: b\r\n"], ids=["none", "two"])
def test_request_without_a_single_host_is_rejected_with_the_cause(hosts: bytes) -> None:
    async def main() -> None:
        async with listening(echo) as held, raw(held.address) as client:
            await client.say(b"GET / HTTP/1.1\r\n%b\r\n" % hosts)
            assert (await client.head()).startswith("HTTP/1.1 400 ")
            client.writer.write_eof()
            assert b"Host header" in await client.rest()
            async with raw(held.address) as balancer:
                await balancer.say(b"GET / HTTP/1.0\r\n\r\n")
                assert "200 OK" in await balancer.head()

    run(main())


@pytest.mark.essential
@pytest.mark.parametrize("said", [b"garbage\r\n\r\n", b"GET http://a:99999/ HTTP/1.0\r\n\r\n"])
def test_refusal_does_not_reveal_an_exception_that_the_program_is_handling(said: bytes) -> None:
    async def main() -> bytes:
        async with listening(echo) as held, raw(held.address) as client:
            await client.say(said)
            assert (await client.head()).startswith("HTTP/1.1 400 ")
            client.writer.write_eof()
            return await client.rest()

    try:
        raise ConnectionError("secret")
    except ConnectionError:
        assert b"secret" not in run(main())


@pytest.mark.parametrize(
    "said",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(GET[:-2], id="half a head"),
        pytest.param(GET + GET[:-2], id="half a second head"),
        pytest.param(post(b"x", length=2), id="half a body"),
    ],
)
def test_silent_client_is_disconnected(said: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "HEAD_SECONDS", 0.1)
    monkeypatch.setattr(connection, "LINGER_SECONDS", 0.1)
    monkeypatch.setattr(listener, "IDLE_SECONDS", 0.1)
    monkeypatch.setattr(listener, "TICK_SECONDS", 0.05)

    async def main() -> None:
        async with listening(echo) as held, raw(held.address) as client:
            await client.say(said)
            await client.rest()

    run(main())


def test_client_that_does_not_read_response_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "UNREAD_SECONDS", 0.1)
    monkeypatch.setattr(listener, "TICK_SECONDS", 0.05)
    ended = asyncio.Event()

    async def endless(scope: Any, receive: Any, send: Any) -> None:
        assert scope["type"] == "http"
        await send({"type": "http.response.start", "status": 200, "headers": []})
        while (await asyncio.wait_for(receive(), 10))["type"] != "http.disconnect":
            for _ in range(200):
                await send({"type": "http.response.body", "body": bytes(65536), "more_body": True})
        ended.set()

    async def main() -> None:
        async with listening(endless) as held, raw(held.address) as client:
            await client.say(GET)
            await asyncio.wait_for(ended.wait(), 10)

    run(main())


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="the system has none")
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_client_that_does_not_read_buffered_response_is_disconnected(
    is_encrypted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The application has long finished by then, and TLS hides the buffered data from it."""
    monkeypatch.setattr(connection, "UNREAD_SECONDS", 0.1)
    tls = write(tmp_path / "a", names_of("a")) if is_encrypted else None

    async def long(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": bytes(32 * 1024 * 1024)})

    async def main() -> None:
        context = None if tls is None else tls.client_context()
        if context is not None:
            context.check_hostname = False
        async with listening(long, tls=tls) as held, raw(held.address, context) as client:
            await client.say(GET)
            await until(lambda: held.connections)
            await until(lambda: not held.connections)

    run(main())


@pytest.mark.usefixtures("each_loop")
def test_full_listener_evicts_longest_idle_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "EVICTABLE_SECONDS", 0.0)

    async def main() -> None:
        async with (
            listening(echo, max_connections=2) as held,
            raw(held.address) as first,
            raw(held.address) as second,
        ):
            for client in (first, second, first):  # then the second one is idle longest
                await asyncio.sleep(0.002)  # uvloop's clock counts milliseconds
                await client.say(GET)
                assert "200 OK" in await client.head()
                assert await client.reader.readexactly(6) == b"/hello"
            async with raw(held.address) as third:
                await third.say(GET)
                assert "200 OK" in await third.head()
                assert await second.rest() == b""
                await first.say(GET)
                assert "200 OK" in await first.head()

    run(main())


@pytest.mark.usefixtures("each_loop")
def test_full_listener_evicts_client_with_slow_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "EVICTABLE_SECONDS", 0.0)

    async def main() -> None:
        async with AsyncExitStack() as stack:
            held = await stack.enter_async_context(listening(echo, max_connections=3))
            slow = [await stack.enter_async_context(raw(held.address)) for _ in range(3)]
            for number, client in enumerate(slow, start=1):
                await client.say(post(b"x", length=2))
                await until(
                    lambda: sum(each.is_arriving for each in held.connections) == number  # noqa: B023
                )
            newest = await stack.enter_async_context(raw(held.address))
            await newest.say(GET)
            assert "200 OK" in await newest.head()
            assert await slow[0].rest() == b""
            await slow[1].say(b"y")
            assert "200 OK" in await slow[1].head()

    run(main())


def test_full_listener_keeps_active_clients_and_returns_503(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "SEARCH_PAUSE_SECONDS", 0.0)

    async def main() -> None:
        async with AsyncExitStack() as stack:
            held = await stack.enter_async_context(listening(echo, max_connections=8))

            async def asks(client: Raw) -> str:
                await client.say(GET)
                head = await client.head()
                if "200 OK" in head:
                    assert await client.reader.readexactly(6) == b"/hello"
                return head

            early = [await stack.enter_async_context(raw(held.address)) for _ in range(7)]
            for client in early:
                assert "200 OK" in await asks(client)
            for _ in range(20):  # more than the connection limit, sequentially
                newest = await stack.enter_async_context(raw(held.address))
                assert "503 Service Unavailable" in await asks(newest)
                newest.writer.write_eof()
                reported = json.loads(await newest.rest())
                assert (reported["code"], reported["outcome"]) == ("overloaded", "not applied")
                assert "max_connections" in reported["detail"]
                assert "ulimit -n" in reported["detail"]
            for client in early:
                assert "200 OK" in await asks(client), "it was at work all the time"
            monkeypatch.setattr(admission, "EVICTABLE_SECONDS", 0.0)
            newest = await stack.enter_async_context(raw(held.address))
            assert "200 OK" in await asks(newest)
            assert await early[0].rest() == b"", "now it was idle longest"

    run(main())


def test_max_connections_limits_client_count() -> None:
    async def main() -> None:
        places_for = {8: 7, 16: 14}
        for most, clients in places_for.items():
            transport = HttpTransport("127.0.0.1:0", settings=Settings(max_connections=most))
            await transport.attach("shop", Member("a", "127.0.0.1:7001"), Recorder())
            async with AsyncExitStack() as stack:
                heads = []
                for _ in range(clients + 1):
                    client = await stack.enter_async_context(raw(transport.address))
                    await client.say(
                        b"GET /_clusterc/none/status HTTP/1.1\r\nHost: localhost\r\n\r\n"
                    )
                    heads.append((await client.head()).split()[1])
            assert heads == ["404"] * clients + ["503"]
            await transport.detach("shop")

    run(main())


@pytest.mark.slow
def test_hundreds_of_clients_stay_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each client sends a request, and reuses its connection after all others have connected."""
    monkeypatch.setattr(connection, "HEAD_SECONDS", PATIENCE)  # the first waits for 699 others
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(before[1], 20_000), before[1]))

    async def main() -> None:
        async with AsyncExitStack() as stack:
            held = await stack.enter_async_context(listening(echo))
            clients = [await stack.enter_async_context(raw(held.address)) for _ in range(700)]
            for _ in range(2):
                for client in clients:
                    await client.say(GET)
                for client in clients:
                    assert "200 OK" in await client.head()
                    assert await client.reader.readexactly(6) == b"/hello"
            assert len(held.connections) == 700

    try:
        run(main())
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_unread_request_is_detected_on_idle_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "EVICTABLE_SECONDS", 0.0)

    async def main() -> None:
        async with listening(echo, max_connections=2) as held, raw(held.address) as first:
            await first.say(GET)
            assert "200 OK" in await first.head()
            assert await first.reader.readexactly(6) == b"/hello"
            (connection,) = held.connections
            assert connection.may_close
            assert not connection.has_input
            sent = first.writer.transport.get_extra_info("socket")
            os.write(sent.fileno(), GET)  # nothing reads it before the loop goes on
            assert connection.has_input
            assert "200 OK" in await first.head()

    run(main())


def test_busy_clients_cannot_use_connections_reserved_for_members() -> None:
    async def main() -> None:
        go = asyncio.Event()

        async def waits(scope: Any, receive: Any, send: Any) -> None:
            if scope["path"] == "/wait":
                await go.wait()
            await echo(scope, receive, send)

        def is_member(scope: Mapping[str, Any]) -> bool:
            return str(scope["path"]) == "/member"

        serving = listening(waits, max_connections=16, is_member=is_member, lifespan=False)
        async with AsyncExitStack() as stack:
            held = await stack.enter_async_context(serving)
            waiting = [await stack.enter_async_context(raw(held.address)) for _ in range(14)]
            for client in waiting:
                await client.say(GET.replace(b"/hello", b"/wait"))
            await until(lambda: sum(each.is_busy for each in held.connections) == 14)
            for path, status in (("/wait", 503), ("/member", 200), ("/hello", 503)):
                newest = await stack.enter_async_context(raw(held.address))
                await newest.say(GET.replace(b"/hello", path.encode()))
                assert f"HTTP/1.1 {status} " in await newest.head()
                if status == 503:
                    newest.writer.write_eof()
                    reported = json.loads(await newest.rest())
                    assert (reported["code"], reported["outcome"]) == ("overloaded", "not applied")
                    assert "14 clients are connected here already" in reported["detail"]
            go.set()
            for client in waiting:
                assert "200 OK" in await client.head()

    run(main())


def test_slowly_sent_body_times_out_with_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "BODY_SECONDS", 0.2)
    monkeypatch.setattr(listener, "TICK_SECONDS", 0.05)

    async def main() -> None:
        async with listening(echo) as held, raw(held.address) as client:
            await client.say(post(b"", length=1_000_000))

            async def drip() -> None:
                with suppress(ConnectionError):
                    while True:
                        await client.say(b"x")
                        await asyncio.sleep(0.01)

            dripping = asyncio.ensure_future(drip())
            assert "408 Request Timeout" in await client.head()
            dripping.cancel()

    run(main())


@pytest.mark.parametrize("before", [b"", GET], ids=["alone", "behind another"])
def test_early_response_is_not_followed_by_second_error_response(before: bytes) -> None:
    async def hasty(scope: Any, receive: Any, send: Any) -> None:
        length = (b"content-length", b"0")
        await send({"type": "http.response.start", "status": 403, "headers": [length]})
        await send({"type": "http.response.body", "body": b""})

    async def main() -> None:
        async with (
            listening(hasty, max_body_bytes=1000, lifespan=False) as held,
            raw(held.address) as client,
        ):
            await client.say(
                before + b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
            )
            for _ in range(2 if before else 1):
                assert "403 Forbidden" in await client.head()
            await client.say(b"7D0\r\n" + b"x" * 2000)
            client.writer.write_eof()
            assert await client.rest() == b""

    run(main())


def test_connection_limit_is_capped_by_open_file_limit() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (400, before[1]))
    try:
        assert (within_file_limit(1024), within_file_limit(1024, 4)) == (200, 100)
        assert within_file_limit(64, 4) == 64
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_stop_lets_requests_in_flight_finish() -> None:
    async def main() -> None:
        began, go = asyncio.Event(), asyncio.Event()

        async def slow(scope: Any, receive: Any, send: Any) -> None:
            assert scope["type"] == "http"
            began.set()
            await go.wait()
            await echo(scope, receive, send)

        async with listening(slow) as held, raw(held.address) as client, raw(held.address) as idle:
            await client.say(GET)
            await began.wait()
            stopping = asyncio.ensure_future(held.stop())
            assert await idle.rest() == b""
            go.set()
            head = await client.head()
            assert "200 OK" in head
            assert "connection: close" in head
            assert await client.rest() == b"/hello"
            await stopping

    run(main())


def test_stop_aborts_requests_after_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "GRACE_SECONDS", 0.05)
    reported: list[str] = []

    async def endless(scope: Any, receive: Any, send: Any) -> None:
        assert scope["type"] == "http"
        await receive()
        reported.append("began")
        reported.append((await receive())["type"])

    async def main() -> None:
        async with listening(endless) as held, raw(held.address) as client:
            await client.say(GET)
            await until(lambda: reported)
        assert reported == ["began", "http.disconnect"]

    run(main())


@pytest.mark.usefixtures("each_loop")
def test_joined_response_takes_one_write_and_pipelined_responses_stay_in_order(monkeypatch):
    writes, sent = [], []
    connection_made = connection.HttpConnection.connection_made

    def record_writes(self, transport):
        recording = Mock(wraps=transport)
        recording.write = lambda data: (writes.append(data), transport.write(data))
        connection_made(self, recording)

    async def app(scope, receive, send):
        body = b"/" + (await receive())["body"]
        sent.append(connection.respond_at_once(send, 200, {"x-a": "b"}, body))
        if not sent[-1]:
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body"})

    async def main():
        async with listening(app) as held, raw(held.address) as client:
            for bodies in ([b"a"], [b"b", b"c", b"d"]):
                await client.say(b"".join(map(post, bodies)))
                for body in bodies:
                    assert (await client.head()).startswith("HTTP/1.1 200")
                    assert await client.reader.readexactly(2) == b"/" + body
            await client.say(GET.replace(b"GET", b"HEAD"))
            assert (await client.head()).startswith("HTTP/1.1 200")
            await client.say(b"GET / HTTP/1.1\r\nHost: a\r\nconnection: close\r\n\r\n")
            assert (await client.reader.read()).startswith(b"HTTP/1.1 200")

    monkeypatch.setattr(connection.HttpConnection, "connection_made", record_writes)
    run(main())
    assert writes[0].endswith(b"x-a: b\r\ncontent-length: 2\r\n\r\n/a")
    assert sent == [True] * 4 + [False] * 2
