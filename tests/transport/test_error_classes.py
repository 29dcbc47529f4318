"""Only a refused or reset connection shows that a process has gone (E13), on every path."""

import asyncio
import errno
import socket
from unittest.mock import AsyncMock, Mock

import pytest

from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.http import HttpConnector
from clusterconsensus.transport import address, sockets
from clusterconsensus.transport.grpc import probe
from tests.support.faults import PROVE_EXIT, PROVE_NOTHING, os_error
from tests.support.patience import until
from tests.transport.helpers import attached, member, run

each_error = pytest.mark.parametrize("number", PROVE_EXIT + PROVE_NOTHING, ids=errno.errorcode.get)


@each_error
def test_failed_accepted_connection(number):
    async def main():
        a, b = member("a"), member("b")
        async with attached(a) as (left, _), attached(b) as (right, at_b):
            left.send("shop", b, [b"x"])
            await until(lambda: at_b.messages)
            [connection] = right._server.connections
            connection.connection_lost(os_error(number))
            connection.transport.abort()
            await asyncio.sleep(0)
            assert at_b.lost == [a] * (number in PROVE_EXIT)

    run(main())


@each_error
@pytest.mark.parametrize("order", [1, -1])
def test_name_counts_as_refused_only_if_all_its_addresses_do(number, order, monkeypatch):
    errors = [os_error(number), os_error(errno.ECONNREFUSED)][::order]
    monkeypatch.setattr(address, "_dial", AsyncMock(side_effect=errors))

    async def main():
        addresses = [(socket.AF_INET, ("127.0.0.1", 1))] * 2
        with pytest.raises(OSError, match="Errno") as raised:
            await address._dial_any(asyncio.get_running_loop(), addresses)
        assert isinstance(raised.value, ConnectionError) == (number in PROVE_EXIT)

    run(main())


@each_error
def test_probe_of_a_grpc_peer(number, monkeypatch):
    monkeypatch.setattr(probe, "RETRY_DELAYS_SECONDS", (0, 0))
    monkeypatch.setattr(probe, "probe", AsyncMock(side_effect=[None, os_error(number)]))
    assert asyncio.run(probe.is_gone(Mock(), "127.0.0.1:1")) == (number in PROVE_EXIT)


@pytest.mark.parametrize(
    "error", [*map(os_error, PROVE_EXIT + PROVE_NOTHING), TimeoutError(), UnicodeError()], ids=repr
)
def test_client_knows_that_nothing_was_sent_whatever_failed_its_connection(error, monkeypatch):
    monkeypatch.setattr("clusterconsensus.client.http.connect", AsyncMock(side_effect=error))
    connector = HttpConnector(["127.0.0.1:1"], "shop", None)
    with pytest.raises(ConnectError, match="cannot connect"):
        asyncio.run(connector.request("127.0.0.1:1", "submit", {}, b""))


@pytest.mark.parametrize(
    ("number", "pauses"),
    [(errno.EAGAIN, 0), (errno.ECONNABORTED, 0), (errno.EMFILE, 1), (errno.EPERM, 1)],
)
def test_listener_pauses_only_for_its_own_errors(number, pauses):
    async def main():
        with socket.socket() as unused:
            sock, on_error = Mock(fileno=unused.fileno), Mock()
            sock.accept.side_effect = os_error(number)
            acceptor = sockets.Acceptor(sock, Mock(), on_error, lambda: 1)
            acceptor._accept()
            assert (on_error.call_count, acceptor._pause is not None) == (pauses, pauses)
            acceptor.close()

    run(main())
