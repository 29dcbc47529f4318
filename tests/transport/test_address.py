"""Parsing addresses, connecting to them and listening on them."""

import asyncio
import contextlib
import errno
import functools
import os
import re
import socket
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from clusterconsensus.errors import TransportError
from clusterconsensus.transport.address import (
    cannot_listen,
    check_reachable,
    connect,
    format_address,
    listen,
    parse_address,
)
from tests.transport.helpers import free_port


@pytest.mark.parametrize(
    ("address", "host", "port"),
    [
        ("127.0.0.1:7001", "127.0.0.1", 7001),
        ("[::1]:7001", "::1", 7001),
        ("db-1.example.org:65535", "db-1.example.org", 65535),
        ("0.0.0.0:0", "0.0.0.0", 0),
    ],
)
def test_valid_address_round_trips(address: str, host: str, port: int) -> None:
    assert parse_address(address) == (host, port)
    assert format_address(host, port) == address


@pytest.mark.parametrize(
    "address",
    [
        "",
        "host",
        ":7001",
        "host:",
        "host:x",
        "host:-1",
        "host:65536",
        "host:²",
        "::1:7001",
        "[]:1",
        "a b:1",
        "http://a:1",
        "[::1:7001",
        "a\n:1",
        "host: 1",
        "host:00000000001",
    ],
)
def test_invalid_address_is_named_in_error(address: str) -> None:
    with pytest.raises(TransportError) as caught:
        parse_address(address)
    assert repr(address) in str(caught.value)


@pytest.mark.parametrize(
    "address", ["x" * 300 + ":1", "é" * 200 + ":1", "x" * 3_000_000, 7001, None]
)
def test_oversized_or_non_string_address_gets_short_error(address: Any) -> None:
    with pytest.raises(TransportError) as caught:
        parse_address(address)
    assert len(str(caught.value)) < 300


@pytest.mark.parametrize("address", ["0.0.0.0:7001", "[::]:7001", "*:7001", "127.0.0.1:0"])
def test_wildcard_host_or_zero_port_is_not_a_reachable_address(address: str) -> None:
    parse_address(address)
    with pytest.raises(TransportError, match=re.escape(address)):
        check_reachable(address)


def run(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test in an event loop of its own."""

    @functools.wraps(test)
    def in_a_loop(**fixtures: Any) -> None:
        asyncio.run(test(**fixtures))

    return in_a_loop


needs_second_loopback = pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")


def resolver(monkeypatch: pytest.MonkeyPatch, name: str, *addresses: str) -> None:
    """Let a name have these addresses."""
    ask = socket.getaddrinfo

    def answer(host: Any, port: Any, *rest: Any, **more: Any) -> Any:
        if host != name:
            return ask(host, port, *rest, **more)
        return [found for each in addresses for found in ask(each, port, type=socket.SOCK_STREAM)]

    monkeypatch.setattr(socket, "getaddrinfo", answer)


@needs_second_loopback
@run
async def test_connect_tries_next_address_if_first_hangs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resolver(monkeypatch, "two.test", "127.0.0.2", "127.0.0.1")
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as opened:
        silent = opened.enter_context(socket.socket())
        port = free_port()
        silent.bind(("127.0.0.2", port))
        silent.listen(0)
        for _ in range(3):  # its queue is full: the system drops each further dial
            filling = opened.enter_context(socket.socket())
            filling.setblocking(False)
            filling.connect_ex(("127.0.0.2", port))
        opened.enter_context(socket.create_server(("127.0.0.1", port)))
        async with asyncio.timeout(5):
            reached = opened.enter_context(await connect(loop, "two.test", port))
        assert reached.getpeername() == ("127.0.0.1", port)


@needs_second_loopback
@run
async def test_connect_is_refused_if_all_addresses_refuse(monkeypatch: pytest.MonkeyPatch) -> None:
    resolver(monkeypatch, "two.test", "127.0.0.2", "127.0.0.1")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        with pytest.raises(ConnectionRefusedError):
            await connect(asyncio.get_running_loop(), "two.test", port)


@run
async def test_connect_disables_nagles_algorithm() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        await connect(asyncio.get_running_loop(), *server.getsockname()) as sock,
    ):
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@run
async def test_listen_binds_only_local_addresses_of_host_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As in many containers, where localhost is also ::1 and there is no IPv6."""
    loop = asyncio.get_running_loop()
    resolver(monkeypatch, "host.test", "127.0.0.1", "2001:db8::1")
    sockets = await listen(loop, "host.test:0", 1)
    assert [sock.getsockname()[0] for sock in sockets] == ["127.0.0.1"]
    address = f"host.test:{sockets[0].getsockname()[1]}"
    with pytest.raises(TransportError, match=r"The port is held by .* another port"):
        await listen(loop, address, 1)
    for sock in sockets:
        sock.close()
    resolver(monkeypatch, "foreign.test", "2001:db8::1")
    with pytest.raises(TransportError, match="cannot listen on foreign"):
        await listen(loop, "foreign.test:7001", 1)


@pytest.mark.parametrize(
    ("number", "remedy"),
    [
        (errno.EADDRNOTAVAIL, "That is not an address of this host: listen on one that is"),
        (errno.EACCES, "use a higher port"),
        (errno.ENOBUFS, os.strerror(errno.ENOBUFS)),
    ],
)
def test_listen_error_includes_remedy(number: int, remedy: str) -> None:
    reported = str(cannot_listen("b.test:80", OSError(number, "")))
    assert reported.startswith(f"cannot listen on b.test:80: {os.strerror(number)}")
    assert remedy in reported
