"""Errors for addresses that are invalid, unreachable, or belong to the wrong member."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus import (
    ConsensusError,
    Member,
    MembershipError,
    Participant,
    SettingsError,
    TcpTransport,
    Transport,
)
from clusterconsensus.transport.http import HttpTransport
from tests.participant.helpers import STEADY, Book, Ports, cluster, error_of, run
from tests.transport.certificates import names_of, write

NO_ADDRESSES = [
    "",
    "nonsense",
    "\x1b[31m:1",
    "a b:1",
    "0.0.0.0:7001",
    "127.0.0.1:0",
    "x" * 300 + ":1",
    "x" * 3_000_000,
]


def make(
    base: Path,
    name: str,
    address: str,
    *,
    cluster: str = "shop",
    transport: Transport | None = None,
) -> Participant[Book]:
    return Participant(
        cluster=cluster,
        member=Member(name, address),
        state=Book(),
        directory=base / name,
        transport=transport or TcpTransport(address),
        settings=STEADY,
    )


@pytest.mark.parametrize("address", NO_ADDRESSES, ids=lambda address: repr(address[:20]))
def test_every_entry_point_rejects_invalid_address(tmp_path: Path, address: str) -> None:
    async def main() -> None:
        with closing(Ports()) as ports:
            own = ports.take()
            if address != "127.0.0.1:0":  # good enough for a member that stays alone
                with pytest.raises(SettingsError):
                    make(tmp_path, "b", address, transport=TcpTransport(own))
            async with make(tmp_path, "a", own) as a:
                await a.init_master()
                for call in (
                    a.add_participant(Member("b", address)),
                    a.add_participant(Member("b", address), learner=True),
                    a.replace_participant(Member("a", address)),
                    a.move_participant("a", address),
                    a.join(address),
                ):
                    error = await error_of(call)
                    assert isinstance(error, SettingsError), error
                    assert "address" in str(error)
                    assert len(str(error)) < 400
                    assert str(error).isprintable()
                assert [seat.address for seat in a.status().members] == [own]

    run(main())


@pytest.mark.parametrize("member", [Member(1, "127.0.0.1:7001"), "a", None])  # type: ignore[arg-type]
def test_invalid_member_argument_raises_settings_error(tmp_path: Path, member: Any) -> None:
    with pytest.raises(SettingsError, match="member"):
        Participant(
            cluster="shop",
            member=member,
            state=Book(),
            directory=tmp_path,
            transport=TcpTransport("127.0.0.1:7001"),
        )


def test_adding_member_at_another_members_address_is_refused(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "ab") as held:
            for name in "ab":
                for taken in "ab":
                    error = await error_of(
                        held[name].add_participant(Member("c", held.member(taken).address))
                    )
                    assert isinstance(error, MembershipError)
                    assert f"is the address of member {taken!r}" in str(error)

    run(main())


def test_member_recognizes_itself_under_different_host_name(tmp_path: Path) -> None:
    async def main() -> None:
        with closing(Ports()) as ports:
            own = ports.take()
            other = own.replace("127.0.0.1", "localhost")
            async with make(tmp_path, "a", own) as a:
                error = await error_of(a.join(other))
                assert "'a' itself" in str(error)
                await a.init_master()
                error = await error_of(a.add_participant(Member("b", other)))
                assert isinstance(error, MembershipError)
                assert "is 'a', not 'b'" in str(error)

    run(main())


async def failure_to_join(b: Participant[Book], address: str) -> str:
    """Return why joining via an address fails."""
    error = await error_of(b.join(address, timeout=1.5))
    assert isinstance(error, ConsensusError)
    return str(error)


async def until_told(b: Participant[Book], address: str, reason: str) -> None:
    """Wait for the expected reason. The previous one remains until the next dial, at most 2
    seconds."""
    found = ""
    for _ in range(4):
        found = await failure_to_join(b, address)
        if reason in found:
            return
    raise AssertionError(f"{reason!r} is not in {found!r}")


@pytest.mark.slow
def test_join_error_distinguishes_causes_of_connection_failure(tmp_path: Path) -> None:
    """The cases: no listener, another cluster name, another protocol, a wrong advertised
    address."""

    async def main() -> None:
        with closing(Ports()) as ports:
            there, here, nobody = ports.take(), ports.take(), ports.take()
            async with make(tmp_path, "b", here) as b:
                assert "refused" in await failure_to_join(b, nobody)
                async with make(tmp_path, "other", there, cluster="bank"):
                    await until_told(b, there, "none of its clusters is called 'shop'")
                async with make(tmp_path, "http", there, transport=HttpTransport(there)) as c:
                    await c.init_master()
                    await until_told(b, there, "sent an invalid response")
                async with make(tmp_path, "lost", nobody, transport=TcpTransport(there)) as d:
                    await d.init_master()
                    reported = f"member lost ({nobody}) sent a message but is unreachable"
                    await until_told(b, there, reported)

    run(main())


@pytest.mark.slow
def test_tls_member_joining_plain_text_peer_reports_mismatch(tmp_path: Path) -> None:
    async def main() -> None:
        with closing(Ports()) as ports:
            there, here = ports.take(), ports.take()
            tls = write(tmp_path / "certs", names_of("a", "b"))
            async with make(tmp_path, "a", there) as a:
                await a.init_master()
                async with make(tmp_path, "b", here, transport=TcpTransport(here, tls=tls)) as b:
                    assert "the peer uses plain text" in await failure_to_join(b, there)

    run(main())
