"""Rotating certificates and CAs on running members, for every transport."""

from pathlib import Path

import pytest

from clusterconsensus import TcpTransport
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http.transport import HttpTransport
from tests.support.patience import until
from tests.transport.certificates import names_of, write
from tests.transport.grpc.helpers import sealed
from tests.transport.helpers import Recorder, member, run


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_ca_is_rotated_while_members_run(
    transport: type[TcpTransport | HttpTransport | GrpcTransport], tmp_path: Path
) -> None:
    a, b = member("a"), member("b")

    async def main() -> None:
        tls = {each.id: write(tmp_path / each.id, names_of(each.id)) for each in (a, b)}
        left, at_a = transport(a.address, tls=tls["a"]), Recorder()
        await left.attach("shop", a, at_a)

        async def speak(signed_by: str, *believes: str) -> None:
            for each in (a, b):
                write(tmp_path / each.id, names_of(each.id), signed_by=signed_by, believes=believes)
            right, at_b = transport(b.address, tls=tls["b"]), Recorder()
            await right.attach("shop", b, at_b)
            received = len(at_a.messages)

            def have_spoken() -> bool:
                # Messages sent before the old process's exit is detected may be lost.
                left.send("shop", b, [sealed(1, a)])
                right.send("shop", a, [sealed(1, b)])
                return bool(at_b.messages) and len(at_a.messages) > received

            await until(have_spoken)
            await right.detach("shop")

        await speak("ours", "ours")
        await speak("ours", "ours", "next")
        await speak("next", "ours", "next")
        await speak("next", "next")
        assert left.statistics()["tls_failures"] == 0
        await left.detach("shop")

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_running_member_ignores_invalid_replacement_certificate(
    transport: type[TcpTransport | HttpTransport | GrpcTransport],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """New connections in both directions present the previous certificate."""
    a, b = member("a"), member("b")

    async def main() -> None:
        left, at_a = transport(a.address, tls=write(tmp_path / "a", names_of("a"))), Recorder()
        right, at_b = transport(b.address, tls=write(tmp_path / "b", names_of("b"))), Recorder()
        await left.attach("shop", a, at_a)
        write(tmp_path / "a", names_of("b"))
        await right.attach("shop", b, at_b)

        def have_spoken() -> bool:
            left.send("shop", b, [sealed(1, a)])
            right.send("shop", a, [sealed(1, b)])
            return bool(at_a.messages and at_b.messages)

        await until(have_spoken)
        await left.detach("shop")
        await right.detach("shop")

    run(main())
    (reported,) = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert reported.startswith("a: other members will refuse the certificate")
