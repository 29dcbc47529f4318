"""gRPC security: untrusted certificates, connection renewal, joining and unauthorized requests."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from clusterconsensus.transport.grpc import GrpcTransport, incoming, server, unary
from clusterconsensus.transport.grpc import clients_pb2 as pb
from clusterconsensus.transport.grpc.member_calls import KINDS
from tests.harness.async_processes import async_process
from tests.support.patience import until
from tests.transport.certificates import names_of, write
from tests.transport.grpc.helpers import bank, participant, sealed
from tests.transport.helpers import Recorder, member, run


@pytest.mark.slow
def test_peer_that_rejects_our_certificate_is_not_reported_lost(tmp_path: Path) -> None:
    async def main() -> None:
        a, b = member("a"), member("b")
        left = GrpcTransport(a.address, tls=write(tmp_path / "a", names_of("a"), signed_by="next"))
        right = GrpcTransport(b.address, tls=write(tmp_path / "b", names_of("b")))
        at_a, at_b = Recorder(), Recorder()
        await left.attach("shop", a, at_a)
        await right.attach("shop", b, at_b)
        left.send("shop", b, [sealed(1, a)])
        await until(lambda: left.statistics()["dials_failed"] >= 2)
        assert at_a.lost == []
        assert at_b.messages == []
        await left.detach("shop")
        await right.detach("shop")

    run(main())


@pytest.mark.slow
def test_tls_connection_renewal_does_not_report_peer_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CONNECTION_SECONDS", 0.1)
    monkeypatch.setattr(server, "GRACE_SECONDS", 0.1)

    async def main() -> None:
        a, b = member("a"), member("b")
        left = GrpcTransport(a.address, tls=write(tmp_path / "a", names_of("a")))
        right = GrpcTransport(b.address, tls=write(tmp_path / "b", names_of("b")))
        at_a, at_b = Recorder(), Recorder()
        await left.attach("shop", a, at_a)
        await right.attach("shop", b, at_b)
        while left.statistics()["connected"] < 3 or right.statistics()["connected"] < 3:
            left.send("shop", b, [sealed(1, a)])
            right.send("shop", a, [sealed(1, b)])
            await asyncio.sleep(0.01)
        assert at_a.lost == []
        assert at_b.lost == []
        await left.detach("shop")
        await right.detach("shop")

    run(main())


@pytest.mark.slow
def test_member_joins_over_tls_with_only_an_address(tmp_path: Path) -> None:
    tls = {name: write(tmp_path / f"{name}-tls", names_of(name)) for name in "ab"}

    async def main() -> None:
        async with (
            bank(tmp_path, "a", tls) as members,
            participant(tmp_path, member("b"), tls["b"]) as b,
        ):
            await b.join(members["a"].member.address)
            assert [seat.id for seat in b.status().members] == ["a", "b"]

    run(main())


@pytest.mark.slow
def test_unauthorized_request_is_denied_without_reading_body(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A read-only client sends megabytes to each method that it may not use."""
    a, read = member("a"), []

    async def received(stream: Any) -> None:
        read.append(stream)

    for module in (unary, incoming):
        monkeypatch.setattr(module, "read_message", received)
    pem = write(tmp_path / "reader", ["read.client.clusterconsensus.internal"]).pem()
    credentials = grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
    name = ("grpc.ssl_target_name_override", names_of("a")[0])

    async def main() -> None:
        transport = GrpcTransport(a.address, tls=write(tmp_path / "a", names_of("a")))
        await transport.attach("shop", a, Recorder())
        async with grpc.aio.secure_channel(a.address, credentials, (name,)) as channel:
            for service, methods in (("members", (*KINDS, "Exchange")), ("clients", ("Submit",))):
                for method in methods:
                    path = f"/clusterconsensus.{service}.v1.{service.title()}/{method}"
                    ask: Any = channel.unary_unary(path)
                    with pytest.raises(grpc.aio.AioRpcError, match="the certificate") as refused:
                        await ask(bytes(6_000_000), timeout=10)
                    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
        assert not read
        await transport.detach("shop")

    run(main())


def test_incomplete_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unary, "ARRIVAL_SECONDS", 0.05)
    a = member("a")

    async def main() -> None:
        transport = GrpcTransport(a.address)
        await transport.attach("shop", a, Recorder())
        async with grpc.aio.insecure_channel(a.address) as channel:
            call: Any = channel.stream_unary("/clusterconsensus.clients.v1.Clients/Submit")()
            with pytest.raises(grpc.aio.AioRpcError, match=r"did not arrive within 0\.05 s"):
                await call
        await transport.detach("shop")

    run(main())


@pytest.mark.needs("curl")
def test_browser_request_without_te_header_is_rejected(tmp_path: Path) -> None:
    """Browsers let no page set the header TE, and a page can send everything else as gRPC does."""

    async def main() -> None:
        async with bank(tmp_path) as members:
            change = '{"to": "ann", "amount": 5}'
            request = pb.SubmitRequest(cluster="bank", changes=[change]).SerializeToString()
            body = tmp_path / "body"
            body.write_bytes(b"\0" + len(request).to_bytes(4, "big") + request)
            where = members["a"].member.address
            for header, expected in (("X-TE: trailers", 0), ("TE: trailers", 5)):
                command = [
                    *("curl", "-sS", "-m", "10", "--http2-prior-knowledge", "-H", header),
                    *("-H", "Content-Type: text/plain", "-H", "Origin: http://evil.example"),
                    *("--data-binary", f"@{body}", "-o", str(tmp_path / "answer")),
                    f"http://{where}/clusterconsensus.clients.v1.Clients/Submit",
                ]
                async with async_process(command, stderr=asyncio.subprocess.DEVNULL) as asking:
                    assert (await asking.wait() == 0) == bool(expected)
                assert await members["a"].read(lambda held: held.amounts.get("ann", 0)) == expected

    run(main())
