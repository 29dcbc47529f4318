"""The TCP transport with TLS: authentication of both sides, limits and connection renewal."""

import asyncio
import logging
import signal
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import TransportError
from clusterconsensus.settings import MIB
from clusterconsensus.transport import endpoint
from clusterconsensus.transport.frames import Accepted, Open, Welcome, encode_control, preamble
from clusterconsensus.transport.tcp import TcpTransport, incoming, outgoing
from clusterconsensus.transport.tls import CLIENT_NAME, Tls
from tests.harness.async_processes import async_process
from tests.support.patience import until
from tests.transport.certificates import names_of, write
from tests.transport.helpers import RawPeer, Recorder, attached, member, raw_peer, run, source_path


@asynccontextmanager
async def raw_secured(to: Member, tls: Tls) -> AsyncIterator[RawPeer]:
    """Dial a member by hand, with a certificate."""
    host, port = to.address.split(":")
    context = tls.client_context()
    context.check_hostname = False
    reader, writer = await asyncio.open_connection(host, int(port), ssl=context, server_hostname="")
    try:
        yield RawPeer(reader, writer)
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()


@pytest.mark.slow
def test_messages_carry_authenticated_sender(tmp_path: Path) -> None:
    async def main() -> None:
        a, b = member("a"), member("b")
        async with (
            attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, at_a),
            attached(b, tls=write(tmp_path / "b", names_of("b"))) as (right, at_b),
        ):
            large = bytes(range(256)) * (8 * MIB // 256)
            expected = [b"%d" % index * (index % 700) for index in range(2_000)]
            for message in [*expected, large, b"last"]:
                left.send("shop", b, [message])
            right.send("shop", a, [b"h", b"i"])
            await until(lambda: at_a.messages and at_b.messages[-1:] == [b"last"])
            assert at_b.messages == [*expected, large, b"last"]
            assert at_a.messages == [b"hi"]
            assert at_a.senders == {"b"}
            assert at_b.senders == {"a"}
            assert at_a.lost == at_b.lost == []
            for transport in (left, right):
                numbers = transport.statistics()
                assert numbers["tls_failures"] == numbers["wrong_certificates"] == 0

    run(main())


@pytest.mark.slow
def test_join_by_address_connects_only_to_member_certificate(tmp_path: Path) -> None:
    async def main() -> None:
        a, b = member("a"), member("b")
        somebody = Member("", b.address)
        async with attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, _):
            client = write(tmp_path / "x", ["read.client.clusterconsensus.internal", "b"])
            async with attached(b, tls=client) as (_, at_b):
                left.send("shop", somebody, [b"who are you?"])
                await until(lambda: left.statistics()["wrong_certificates"])
                assert at_b.messages == []
            async with attached(b, tls=write(tmp_path / "b", names_of("b"))) as (_, at_b):
                left.send("shop", somebody, [b"who are you?"])
                await until(lambda: at_b.messages)
                assert at_b.senders == {"a"}

    run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
def test_certificate_not_issued_to_claimed_member_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        b = member("b")
        tls = write(tmp_path / "b", names_of("b"))
        async with attached(b, tls=tls) as (right, at_b):
            for names in (names_of("RAW"), names_of("*"), names_of("b")):
                async with raw_secured(b, write(tmp_path / "x", names)) as raw:
                    raw.greet()  # as "raw"
                    raw.send(b"false")
                    await raw.reader.readuntil(b"not issued to member 'raw'")
            async with raw_secured(b, write(tmp_path / "x", ["raw"])) as raw:
                raw.greet()
                raw.send(b"false")
                await raw.reader.readuntil(b"the certificate is not a member certificate")
            async with raw_secured(b, write(tmp_path / "x", names_of("raw"))) as raw:
                raw.greet()
                raw.send(b"true")
                await until(lambda: at_b.messages)
            assert at_b.messages == [b"true"]
            assert right.statistics()["dropped_not_attached"] == 3
            assert right.statistics()["wrong_certificates"] == 4

    run(main())


def test_impostor_stays_refused_after_cluster_is_attached(tmp_path: Path) -> None:
    async def main() -> None:
        b = member("b")
        async with (
            attached(b, tls=write(tmp_path / "b", names_of("b"))) as (right, _),
            raw_secured(b, write(tmp_path / "x", names_of("x"))) as raw,
        ):
            raw.greet(cluster="later")
            await raw.reader.readuntil(b"not issued to member 'raw'")
            later = Recorder()
            await right.attach("later", b, later)
            raw.send(b"false")
            await until(lambda: right.statistics()["dropped_not_attached"])
            assert later.messages == []
            await right.detach("later")

    run(main())


@pytest.mark.slow
def test_join_by_address_rejects_admin_client_certificate(tmp_path: Path) -> None:
    """A joining member (I1) must not accept a client certificate."""

    async def main() -> None:
        a, b = member("a"), member("b")
        somebody = Member("", b.address)
        client = write(tmp_path / "client", [CLIENT_NAME.format(permission="admin")])
        async with attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, _):
            async with attached(b, tls=client) as (_, at_client):
                left.send("shop", somebody, [b"may I join?"])
                await until(lambda: left.statistics()["wrong_certificates"])
            async with attached(b, tls=write(tmp_path / "b", names_of("b"))) as (_, at_b):
                left.send("shop", somebody, [b"may I join?"])
                await until(lambda: at_b.messages)
            assert at_client.messages == []

    run(main())


@pytest.mark.parametrize("signed_by", ["ours", "theirs"])
def test_nothing_is_sent_to_peer_with_wrong_certificate(
    signed_by: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This covers another member's certificate from the same CA, and one from another CA."""

    async def main() -> None:
        a, b = member("a"), member("b")
        received: list[bytes] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                received.append(await reader.read())
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()

        host, port = b.address.split(":")
        impostor = write(tmp_path / "x", names_of("B", "c"), signed_by=signed_by)
        server = await asyncio.start_server(serve, host, int(port), ssl=impostor.server_context())
        async with attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, at_a):
            left.send("shop", b, [b"secret"])
            counter = "wrong_certificates" if signed_by == "ours" else "tls_failures"
            await until(lambda: left.statistics()[counter] >= 2)
            assert left.statistics()["messages_sent"] == 0
            assert at_a.lost == [], "somebody lives there"
        await until(lambda: len(asyncio.all_tasks()) == 1)  # the impostor's last handshake
        server.close()
        await server.wait_closed()
        assert not any(received)

    with caplog.at_level(logging.WARNING, "clusterconsensus.transport"):
        run(main())
    reason = "was not issued to b" if signed_by == "ours" else "certificate verify failed"
    assert reason in caplog.text


@pytest.mark.slow
def test_certificate_is_checked_per_member_on_shared_connection(tmp_path: Path) -> None:
    """Two clusters share a connection. Messages for an unauthenticated member are not sent, even if
    the peer would accept them."""

    async def main() -> None:
        a, b = member("a"), member("b")
        stranger = Member("c", b.address)
        writers: list[asyncio.StreamWriter] = []
        received = bytearray()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers.append(writer)
            writer.write(preamble() + encode_control(Welcome(b.address)))
            writer.write(encode_control(Accepted(1)) + encode_control(Accepted(2)))
            with suppress(OSError):
                while data := await reader.read(65536):
                    received.extend(data)

        host, port = b.address.split(":")
        tls = write(tmp_path / "b", names_of("b"))
        server = await asyncio.start_server(serve, host, int(port), ssl=tls.server_context())
        async with attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, _):
            await left.attach("bank", a, Recorder())
            left.send("bank", stranger, [b"secret 1"])
            left.send("shop", b, [b"open 1"])
            await until(lambda: b"open 1" in received)
            left.send("bank", stranger, [b"secret 2"])
            left.send("shop", stranger, [b"secret 3"])
            left.send("shop", b, [b"open 2"])
            await until(lambda: b"open 2" in received)
            assert b"secret" not in received
            assert b"bank" not in received
            assert left.statistics()["dropped_refused"] == 3
            assert left.statistics()["wrong_certificates"] == 2
            await left.detach("bank")
        for writer in writers:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()
        server.close()
        await server.wait_closed()

    run(main())


@pytest.mark.parametrize("secured", ["a", "b"])
def test_tls_and_plain_text_mismatch_is_logged(
    secured: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        a, b = member("a"), member("b")
        tls = write(tmp_path, names_of("a", "b"))
        async with (
            attached(a, tls=tls if secured == "a" else None) as (left, _),
            attached(b, tls=tls if secured == "b" else None) as (right, at_b),
        ):
            left.send("shop", b, [b"x"])
            await until(lambda: left.statistics()["dials_failed"] >= 2)
            assert at_b.messages == []
            assert right.statistics()["greeted"] == 0

    with caplog.at_level(logging.WARNING, "clusterconsensus.transport"):
        run(main())
    assert "the TLS handshake failed: the peer uses plain text" in caplog.text
    assert secured == "b" or "the peer uses TLS, but this side uses plain text" in caplog.text
    assert secured == "a" or "does the peer require TLS?" in caplog.text


@pytest.mark.slow
def test_peer_exit_is_reported_over_tls(tmp_path: Path) -> None:
    """As without TLS: killed, or orderly."""
    program = """
import asyncio, sys
from pathlib import Path
from clusterconsensus import Member, TcpTransport
from clusterconsensus.transport.tls import CLIENT_NAME, Tls
class Deaf:
    def receive(self, messages, sender=None): pass
    def disconnected(self, member): pass
async def main():
    address, directory, other = sys.argv[1:]
    files = {name: f"{directory}/{name}.pem" for name in ("certificate", "key", "authority")}
    transport = TcpTransport(address, tls=Tls(**files))
    await transport.attach("shop", Member("b", address), Deaf())
    transport.send("shop", Member("a", other), [b"hello"])
    await asyncio.sleep(60)
asyncio.run(main())
"""

    async def main() -> None:
        a, b = member("a"), member("b")
        write(tmp_path / "b", names_of("b"))
        command = [sys.executable, "-c", program, b.address, tmp_path / "b", a.address]
        async with (
            attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, at_a),
            async_process(command, env={"PYTHONPATH": source_path()}) as process,
        ):
            await until(lambda: at_a.messages)
            left.send("shop", b, [b"x"])
            await until(lambda: left.statistics()["now_connected"])
            assert at_a.lost == []
            process.send_signal(signal.SIGKILL)
            await until(lambda: len(at_a.lost) == 2)
            assert set(at_a.lost) == {b}, "heard on the dialed and on the accepted connection"
            await process.wait()
            async with attached(b, tls=write(tmp_path / "b", names_of("b"))) as (right, _):
                right.send("shop", a, [b"again"])
                await until(lambda: b"again" in at_a.messages)
                at_a.lost.clear()
            await until(lambda: at_a.lost)

    run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
def test_unauthenticated_connections_are_limited_and_time_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(incoming, "MAX_UNIDENTIFIED", 2)

    async def main() -> None:
        a, b = member("a"), member("b")
        tls = write(tmp_path, names_of("a", "b"))
        async with attached(b, tls=tls) as (right, at_b), raw_peer(b) as oldest, raw_peer(b):
            async with raw_peer(b), attached(a, tls=tls) as (left, _):
                assert await oldest.answer() == b"", "it made room"
                left.send("shop", b, [b"in"])
                await until(lambda: at_b.messages)
                assert right.statistics()["turned_away"] == 2
            monkeypatch.setattr(incoming, "HANDSHAKE_SECONDS", 0.05)
            async with raw_peer(b) as slow:
                slow.write(b"\x16\x03\x01\x02\x00\x01")  # the beginning of a TLS hello
                assert await slow.answer() == b""
            assert right.statistics()["handshake_timeouts"] >= 1
            async with raw_peer(b) as garbage:
                garbage.write(b"GET / HTTP/1.1\r\n\r\n")
                await garbage.answer()
            await until(lambda: right.statistics()["tls_failures"] == 1)

    run(main())


@pytest.mark.parametrize("limit", ["MAX_CONNECTIONS", "MAX_CONNECTIONS_PER_HOST"])
@pytest.mark.usefixtures("each_loop")
def test_connection_limit_applies_before_tls_handshake(
    limit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(incoming, limit, 1)

    async def main() -> None:
        b = member("b")
        tls = write(tmp_path, names_of("b", "raw"))
        async with attached(b, tls=tls) as (right, at_b), raw_secured(b, tls) as first:
            first.greet()
            with pytest.raises(OSError, match=r".*"):
                async with raw_secured(b, tls):
                    pass
            first.send(b"good")
            await until(lambda: at_b.messages)
            assert right.statistics()["turned_away"] == 1

    run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
def test_buffer_of_unread_responses_is_bounded(tmp_path: Path) -> None:
    async def main() -> None:
        b = member("b")
        tls = write(tmp_path, names_of("b", "raw"))
        async with attached(b, tls=tls) as (right, _), raw_secured(b, tls) as deaf:
            deaf.greet()
            refused = encode_control(Open(2, "elsewhere", "raw", "h:1")) * 1_000
            while right.statistics()["fault_malformed"] == 0:
                deaf.write(refused)
                await asyncio.sleep(0)
                server = right._server
                assert isinstance(server, incoming.TcpServer)
                for connection in server.connections:
                    assert connection.transport.get_write_buffer_size() < MIB

    run(main())


def test_tls_handshake_timeout_does_not_report_peer_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoint, "HANDSHAKE_SECONDS", 0.02)

    async def main() -> None:
        a, b = member("a"), member("b")
        writers: list[asyncio.StreamWriter] = []
        host, port = b.address.split(":")
        server = await asyncio.start_server(lambda _, writer: writers.append(writer), host, port)
        async with attached(a, tls=write(tmp_path, names_of("a"))) as (left, at_a):
            left.send("shop", b, [b"x"])
            await until(lambda: left.statistics()["dials_failed"] >= 2)
            assert at_a.lost == []
        for writer in writers:
            writer.transport.abort()
            with suppress(OSError):
                await writer.wait_closed()
        server.close()
        await server.wait_closed()

    run(main())


@pytest.mark.slow
def test_certificates_are_replaced_without_a_restart(tmp_path: Path) -> None:
    """Every new connection uses the new files, and the old CA is no longer trusted."""

    async def main() -> None:
        a, b = member("a"), member("b")
        async with attached(b, tls=write(tmp_path / "b", names_of("b"))) as (right, at_b):
            async with attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, _):
                left.send("shop", b, [b"old"])
                await until(lambda: at_b.messages)
            write(tmp_path / "b", names_of("b"), signed_by="theirs", believes=("theirs",))
            tls = write(tmp_path / "a", names_of("a"))
            async with attached(a, tls=tls) as (left, at_a):
                left.send("shop", b, [b"new"])
                await until(lambda: left.statistics()["tls_failures"])
                write(tmp_path / "a", names_of("a"), signed_by="theirs", believes=("theirs",))
                await until(lambda: len(at_b.messages) == 2)
                right.send("shop", a, [b"back"])
                await until(lambda: at_a.messages)

    run(main())


@pytest.mark.slow
def test_connection_renewal_loses_no_message_and_reports_no_disconnect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outgoing, "CONNECTION_SECONDS", 0.1)

    async def main() -> None:
        a, b = member("a"), member("b")
        tls = write(tmp_path, names_of("a", "b"))
        async with attached(a, tls=tls) as (left, at_a), attached(b, tls=tls) as (right, at_b):
            bank = Recorder()
            await right.attach("bank", b, bank)
            sent = 0
            while left.statistics()["connected"] < 5:
                left.send("shop", b, [b"%d" % sent])
                sent += 1
                await asyncio.sleep(0)
                if sent == 100:  # a channel is opened, and one closed, between two connections
                    await left.attach("bank", a, Recorder())
                    left.send("bank", b, [b"hello"])
            await left.detach("bank")
            left.send("shop", b, [b"last"])
            await until(lambda: b"last" in at_b.messages and len(at_b.messages) == sent + 1)
            assert set(at_b.messages) == {b"last", *(b"%d" % number for number in range(sent))}
            assert bank.messages == [b"hello"]
            assert at_a.lost == at_b.lost == []
            assert left.statistics()["connections_lost"] == 0
            await right.detach("bank")

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("withdrawn_at", ["a", "b"])
def test_removing_ca_ends_existing_connections(
    withdrawn_at: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each side ends them, though the other would go on."""
    monkeypatch.setattr(outgoing, "CONNECTION_SECONDS", 0.1)
    ending = outgoing if withdrawn_at == "a" else incoming
    monkeypatch.setattr(ending, "LONGEST_CONNECTION_SECONDS", 0.2)

    async def main() -> None:
        a, b = member("a"), member("b")
        async with (
            attached(a, tls=write(tmp_path / "a", names_of("a"))) as (left, _),
            attached(b, tls=write(tmp_path / "b", names_of("b"))) as (_, at_b),
        ):
            left.send("shop", b, [b"x"])
            await until(lambda: at_b.messages)
            write(tmp_path / withdrawn_at, names_of(withdrawn_at), believes=("theirs",))
            await until(lambda: at_b.lost)
            connected = left.statistics()["connected"]

            def refused() -> bool:
                left.send("shop", b, [b"y"])  # one may still be lost on the old connection
                return left.statistics()["dials_failed"] >= 3

            await until(refused)
            assert left.statistics()["connected"] == connected
            assert at_b.messages == [b"x"]

    run(main())


def test_non_loopback_address_requires_tls_or_plain_text_flag(tmp_path: Path) -> None:
    async def main() -> None:
        with pytest.raises(TransportError, match="plain_text=True"):
            TcpTransport("0.0.0.0:0")
        transport = TcpTransport("127.0.0.1:0")
        with pytest.raises(TransportError, match=r"^10\.0\.0\.1:7001 is not a loopback"):
            await transport.attach("shop", Member("a", "10.0.0.1:7001"), Recorder())
        for allowed in (
            TcpTransport("127.0.0.1:0", plain_text=True),
            TcpTransport("127.0.0.1:0", tls=write(tmp_path, names_of("a"))),
        ):
            await allowed.attach("shop", Member("a", "10.0.0.1:7001"), Recorder())
            await allowed.detach("shop")
        (tmp_path / "key.pem").unlink()
        broken = TcpTransport("127.0.0.1:0", tls=Tls(certificate="c", key="k", authority="a"))
        with pytest.raises(TransportError, match="c cannot be used for TLS: No such file"):
            await broken.attach("shop", Member("a", "127.0.0.1:7001"), Recorder())

    run(main())


@pytest.mark.usefixtures("each_loop")
def test_tls_listener_requires_client_certificate(tmp_path: Path) -> None:
    async def main() -> None:
        b = member("b")
        async with attached(b, tls=write(tmp_path, names_of("b"))) as (right, at_b):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(tmp_path / "authority.pem")
            host, port = b.address.split(":")
            reader, writer = await asyncio.open_connection(
                host, int(port), ssl=context, server_hostname=""
            )
            raw = RawPeer(reader, writer)
            raw.greet()
            raw.send(b"anonymous")
            with suppress(OSError):
                assert await reader.read() == b""
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()
            await until(lambda: right.statistics()["tls_failures"])
            assert at_b.messages == []

    run(main())
