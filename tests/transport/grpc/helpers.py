"""Shared helpers for the gRPC tests: a state machine and members that serve it."""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc

from clusterconsensus import Context, Member, Participant, Settings
from clusterconsensus.consensus.messages import Identify
from clusterconsensus.state import Readable
from clusterconsensus.transport import envelope
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.grpc.clients_pb2_grpc import ClientsStub
from clusterconsensus.transport.tls import Tls
from tests.transport.helpers import SMALL, Recorder, member

QUICK = Settings(heartbeat_seconds=0.05, election_timeout_seconds=0.5)


class Accounts:
    """Account balances by name, which must not become negative."""

    def __init__(self) -> None:
        self.amounts: dict[str, int] = {}

    def apply(self, change: dict[str, Any], context: Context) -> int:
        amount: int = self.amounts.get(change["to"], 0) + change["amount"]
        if amount < 0:
            raise ValueError(f"{change['to']} has too little")
        self.amounts[change["to"]] = amount
        return amount

    def query(self, question: str | None) -> object:
        return self.amounts if question is None else self.amounts.get(question)

    def snapshot(self) -> bytes:
        return json.dumps(self.amounts).encode()

    def install(self, snapshot: Readable) -> None:
        self.amounts = json.loads(snapshot.read())


def client_stub(channel: grpc.aio.Channel) -> Any:
    """Return a stub of the ``Clients`` service on a channel."""
    return ClientsStub(channel)  # type: ignore[no-untyped-call]  # generated without types


@asynccontextmanager
async def bank(
    directory: Path, names: str = "a", tls: dict[str, Tls] | None = None
) -> AsyncIterator[dict[str, Participant[Accounts]]]:
    """A cluster ``bank`` that these members belong to, the first one its master."""
    members: dict[str, Participant[Accounts]] = {}
    async with AsyncExitStack() as stack:
        for name in names:
            members[name] = await stack.enter_async_context(
                participant(directory, member(name), tls[name] if tls else None)
            )
        first = members[names[0]]
        await first.init_master()
        for name in names[1:]:
            await first.add_participant(members[name].member)
        yield members


def participant(directory: Path, own: Member, tls: Tls | None = None) -> Participant[Accounts]:
    """A member that is not started yet."""
    return Participant(
        cluster="bank",
        member=own,
        state=Accounts(),
        directory=directory / own.id,
        transport=GrpcTransport(own.address, tls=tls),
        settings=QUICK,
    )


RAW = Member("raw", "127.0.0.1:9")


def sealed(number: int, source: Member = RAW, text: str = "b") -> bytes:
    header = envelope.Header(1, "c1", source.id, "d1", source.address, text, "")
    return envelope.sealed(header, Identify(number))


@asynccontextmanager
async def attached(own: Member) -> AsyncIterator[tuple[GrpcTransport, Recorder]]:
    transport, recorder = GrpcTransport(own.address, settings=SMALL), Recorder()
    await transport.attach("shop", own, recorder)
    try:
        yield transport, recorder
    finally:
        await transport.detach("shop")
