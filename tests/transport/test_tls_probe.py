"""A server that closes connections at once is reported as TLS only if it responds to TLS."""

import asyncio
import logging

import pytest

from clusterconsensus import Member, make_transport
from clusterconsensus.transport.tls_probe import uses_tls
from tests.support.patience import until
from tests.transport.certificates import names_of, write
from tests.transport.grpc.helpers import sealed
from tests.transport.helpers import Recorder, free_port, member, run


@pytest.mark.parametrize("kind", ["tcp", "http"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["proxy of a dead member", "TLS"])
def test_tls_is_suggested_only_for_a_server_that_uses_it(kind, has_tls, tmp_path, caplog):
    async def main():
        a, b = member("a"), member("b")
        sender = make_transport(kind, a.address)
        if has_tls:
            receiver = make_transport(kind, b.address, tls=write(tmp_path, names_of("b")))
            await receiver.attach("shop", b, Recorder())
        else:
            proxy = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
            b = Member("b", f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        await sender.attach("shop", a, Recorder())
        expected = "does the peer require TLS?" if has_tls else "its member is down"

        def is_diagnosed():
            sender.send("shop", b, [sealed(1, a)])
            return expected in sender.obstacle("shop", b)

        await until(is_diagnosed)
        await sender.detach("shop")
        if has_tls:
            await receiver.detach("shop")
        else:
            proxy.close()

    run(main())
    assert ("TLS" in caplog.text) == has_tls


@pytest.mark.parametrize("kind", ["tcp", "http"])
def test_plain_member_does_not_report_a_probe(kind, caplog):
    async def main():
        b = member("b")
        receiver = make_transport(kind, b.address)
        await receiver.attach("shop", b, Recorder())
        assert not await uses_tls(asyncio.get_running_loop(), b.address)
        await receiver.detach("shop")

    with caplog.at_level(logging.WARNING):
        run(main())
    assert not caplog.text


def test_closed_port_does_not_use_tls():
    async def main():
        assert not await uses_tls(asyncio.get_running_loop(), f"127.0.0.1:{free_port()}")

    run(main())
