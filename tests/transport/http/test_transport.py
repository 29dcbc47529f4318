"""The HTTP transport between members: the conformance suite and HTTP-specific behaviour."""

import asyncio
import json
import logging
from functools import partial
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp
import msgspec
import pytest

from clusterconsensus import Member, Settings, Transport
from clusterconsensus.consensus.messages import Accept, Accepted, ReadAsk
from clusterconsensus.settings import KIB, MIB
from clusterconsensus.testing import TransportSuite, examine
from clusterconsensus.transport import connections, envelope
from clusterconsensus.transport.asgi import listener
from clusterconsensus.transport.http import incoming
from clusterconsensus.transport.http.bodies import checksum
from clusterconsensus.transport.http.transport import HttpTransport
from clusterconsensus.transport.tls import Tls
from tests.consensus.messages import BALLOT, LAST
from tests.support.patience import until
from tests.transport.certificates import names_of, write
from tests.transport.helpers import Recorder, member, run
from tests.transport.http.answering import ACCEPT_BY_HAND, A, answering, body_of, sealed
from tests.transport.http.helpers import Scripted, listening, raw

SMALL = Settings(
    max_change_bytes=256 * KIB,
    max_batch_bytes=256 * KIB,
    max_message_bytes=MIB + 5,
    window_bytes=MIB + 5,
    peer_queue_bytes=4 * MIB,
)


@pytest.mark.slow
class TestHttp(TransportSuite):
    max_waiting_bytes = 4 * MIB
    silence_seconds = 0.2

    def make(self, address: str, member_id: str) -> Transport:
        return HttpTransport(address, settings=SMALL)


class Https(TestHttp):
    """Certificates are created in advance, because another process would not know their CA."""

    authenticates = True
    certificates: dict[str, Tls]

    def setup_method(self) -> None:
        self._directory = TemporaryDirectory()
        base = Path(self._directory.name)
        self.certificates = {name: write(base / name, names_of(name)) for name in "abc"}

    def teardown_method(self) -> None:
        self._directory.cleanup()

    def make(self, address: str, member_id: str) -> Transport:
        return HttpTransport(address, settings=SMALL, tls=self.certificates[member_id])


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [
        "test_only_the_end_of_a_process_is_news",
        "test_detaching_leaves_nothing",
        "test_nobody_speaks_for_another",
    ],
)
def test_https_transport_passes_conformance_check(check: str) -> None:
    found = examine(Https, only=check)
    assert found.ok, found.describe()


# -- requests by hand

ACCEPT = Accept(BALLOT, LAST, (), 41, 5)
ACCEPTED = Accepted(BALLOT, 41, 5, 41, 7)


async def post(
    address: str, word: str, body: bytes, proof: str | None = "none", cluster: str = "shop"
) -> tuple[int, str]:
    headers = {} if proof is None else {"Clusterconsensus-Checksum": proof}
    url = f"http://{address}/_clusterc/{cluster}/{word}"
    async with (
        aiohttp.ClientSession() as http,
        http.post(url, data=BytesIO(body), headers=headers) as response,
    ):
        return response.status, await response.text()


def test_protocol_reply_is_returned_in_http_response() -> None:
    async def main() -> None:
        async with answering(ACCEPTED, ReadAsk(1)) as b:
            status, text = await post(b.own.address, "accept", body_of(ACCEPT_BY_HAND))
            assert status == 200
            (answer,) = json.loads(text)  # the question is none, and waits for a request
            assert answer["source_id"] == "b"
            assert answer["message"]["type"] == "accepted"
            assert answer["message"]["match"] == 41
            ((_, message),) = map(envelope.opened, b.messages)
            assert message == msgspec.structs.replace(ACCEPT, level=1)

    run(main())


def test_one_way_message_gets_204_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incoming, "REPLY_SECONDS", 3600.0)

    async def main() -> None:
        async with answering() as b:
            assert await post(b.own.address, "readask", body_of({"nonce": 1})) == (204, "")
            assert await post(b.own.address, "messages", b"[]") == (204, "")

    run(main())


def test_late_reply_is_sent_as_separate_request() -> None:
    async def main() -> None:
        async with answering() as b:
            recorder, own = Recorder(), member("a")
            transport = HttpTransport(own.address)
            await transport.attach("shop", own, recorder)
            body = body_of(ACCEPT_BY_HAND, own)
            assert await post(b.own.address, "accept", body) == (204, "")
            answer = sealed(ACCEPTED, b.own, own)
            b.transport.send("shop", own, [answer])
            await until(lambda: recorder.messages)
            assert recorder.messages == [answer]
            await transport.detach("shop")

    run(main())


def test_pipelined_request_ends_wait_for_previous_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incoming, "REPLY_SECONDS", 3600.0)

    async def main() -> None:
        async with answering() as b, raw(b.own.address) as client:
            for word, message in (("accept", ACCEPT_BY_HAND), ("readask", {"nonce": 1})):
                body = body_of(message)
                await client.say(
                    b"POST /_clusterc/shop/%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n"
                    b"Clusterconsensus-Checksum: %s\r\n\r\n%s"
                    % (word.encode(), len(body), checksum("shop", body).encode(), body)
                )
                await until(lambda: b.messages)
            assert "204" in await client.head()
            assert "204" in await client.head()
            assert len(b.messages) == 2

    run(main())


@pytest.mark.parametrize(
    ("word", "body", "proof", "cluster", "status", "reason"),
    [
        ("accept", b"{}", "none", "shop", 400, "invalid body for 'accept'"),
        ("accept", body_of(ACCEPT_BY_HAND), None, "shop", 400, "Clusterconsensus-Checksum: none"),
        ("accept", body_of(ACCEPT_BY_HAND), "0badc0de", "shop", 400, "fails its checksum"),
        ("accept", body_of(ACCEPT_BY_HAND), "none", "bank", 404, "'bank' is not attached here"),
        ("accept", b" " * 5_000_000, "none", "shop", 413, "a body of more than"),
    ],
    ids=["body", "no checksum", "checksum", "cluster", "large"],
)
def test_invalid_member_request_is_rejected_with_reason(
    word: str, body: bytes, proof: str | None, cluster: str, status: int, reason: str
) -> None:
    async def main() -> None:
        async with answering(settings=SMALL) as b:
            async with asyncio.timeout(10):
                found = await post(b.own.address, word, body, proof, cluster)
            assert found[0] == status
            assert reason in found[1]
            assert not b.messages

    run(main())


@pytest.mark.slow
def test_client_certificate_is_forbidden_on_member_endpoint(tmp_path: Path) -> None:
    """Its request is refused before the body has come, and the next one is answered."""

    async def main() -> None:
        client = write(tmp_path / "c", ["read.client.clusterconsensus.internal"]).client_context()
        client.check_hostname = False
        async with (
            answering(tls=write(tmp_path / "b", names_of("b"))) as b,
            raw(b.own.address, client) as said,
        ):
            await said.say(
                b"POST /_clusterc/shop/messages HTTP/1.1\r\nHost: localhost\r\n"
                b"Content-Length: 6000000\r\n\r\n["
            )
            assert "403 Forbidden" in await said.head()
            assert (
                await said.reader.readexactly(43) == b"the certificate is not a member certificate"
            )
            await said.say(b"1," * 2_999_999 + b"]" + b"GET /x HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert "400 Bad Request" in await said.head()
            assert not b.messages
            assert b.transport.statistics()["wrong_certificates"] == 1

    run(main())


def test_clients_are_served_on_member_port() -> None:
    async def main() -> None:
        async with answering() as b:
            assert isinstance(b.transport, HttpTransport)
            assert (await post(b.own.address, "ping", b""))[0] == 404
            b.transport.serve("shop", Scripted(0.5))
            assert await post(b.own.address, "ping", b"") == (200, "0.5")

    run(main())


def test_requests_and_responses_are_logged_at_debug_level(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with answering(ACCEPTED) as b:
            with caplog.at_level(logging.DEBUG, "clusterconsensus.http"):
                await post(b.own.address, "accept", body_of(ACCEPT_BY_HAND))
        (line,) = [record.message for record in caplog.records if "accept" in record.message]
        assert line.startswith('shop accept {"cluster_id": "c1", "source_id": "a"')
        assert '-> 200 [{"version":1,"cluster_id":"c1","source_id":"b"' in line

    run(main())


# -- news


def test_peer_closing_idle_connection_is_not_reported_lost() -> None:
    async def main() -> None:
        own, recorder = member("a"), Recorder()
        transport = HttpTransport(own.address)
        await transport.attach("shop", own, recorder)
        async with answering() as b:
            transport.send("shop", b.own, [sealed(ReadAsk(1), own, b.own)])
            await until(lambda: b.messages)
            held = b.transport._members  # type: ignore[attr-defined]
            for connection in list(held.connections):
                connection.transport.close()
            await until(lambda: transport.statistics()["connected"] == 2)
            assert not recorder.lost
        await until(lambda: recorder.lost)
        assert set(recorder.lost) == {b.own}
        await transport.detach("shop")

    run(main())


@pytest.mark.slow
def test_tls_connection_renewal_does_not_report_peer_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here after each response, which is also what a server without keep-alive does."""
    monkeypatch.setattr(listener, "CONNECTION_SECONDS", 0)

    async def main() -> None:
        own, recorder = member("a"), Recorder()
        transport = HttpTransport(own.address, tls=write(tmp_path / "a", names_of("a")))
        await transport.attach("shop", own, recorder)
        async with answering(tls=write(tmp_path / "b", names_of("b"))) as b:
            for count in range(1, 6):
                transport.send("shop", b.own, [sealed(ReadAsk(count), own, b.own)])
                await until(partial(b.has, count))
            await until(lambda: transport.statistics()["connected"] >= 5)
            assert not recorder.lost
        await transport.detach("shop")

    run(main())


def test_foreign_server_at_peer_address_reports_peer_lost() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        assert scope["type"] == "http"
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"<html>"})

    async def main() -> None:
        own, recorder = member("a"), Recorder()
        transport = HttpTransport(own.address)
        await transport.attach("shop", own, recorder)
        async with listening(app) as held:
            other = Member("b", held.address)
            transport.send("shop", other, [sealed(ReadAsk(1), own, other)])
            await until(lambda: recorder.lost)
            assert transport.statistics()["fault_foreign"] == 1
        await transport.detach("shop")

    run(main())


def test_detach_flushes_queued_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "LINGER_SECONDS", 20.0)

    async def main() -> None:
        async with answering() as b:
            own = member("a")
            transport = HttpTransport(own.address)
            await transport.attach("shop", own, Recorder())
            transport.send("shop", b.own, [sealed(ReadAsk(1), own, b.own)])
            await until(lambda: transport.statistics()["writes"])
            transport.send("shop", b.own, [sealed(ReadAsk(2), own, b.own)])
            await transport.detach("shop")
            await until(partial(b.has, 2))

    run(main())


def test_malformed_outgoing_message_is_dropped() -> None:
    async def main() -> None:
        async with answering() as b:
            b.transport.send("shop", A, [b"?"])
            assert b.transport.statistics()["dropped_unreadable"] == 1

    run(main())
