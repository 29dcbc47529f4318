"""A client cannot crash a member by submitting a deeply nested change."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp
import grpc
import pytest

from clusterconsensus import Member, Participant, TcpTransport
from clusterconsensus.admin import Admin
from clusterconsensus.codec import MAX_NESTING
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.grpc import clients_pb2 as pb
from clusterconsensus.transport.http import HttpTransport
from tests.participant.helpers import FAST, Book, Ports, run
from tests.transport.grpc.helpers import client_stub

Submit = Callable[[str], Awaitable[str]]
"""Sends a change as JSON and returns its outcome."""


@asynccontextmanager
async def over_http(address: str) -> AsyncIterator[Submit]:
    async with aiohttp.ClientSession() as session:

        async def submit(change: str) -> str:
            async with session.post(
                f"http://{address}/_clusterc/shop/submit", data=f'{{"changes":[{change}]}}'
            ) as response:
                return f"{response.status} {await response.text()}"

        yield submit


@asynccontextmanager
async def over_grpc(address: str) -> AsyncIterator[Submit]:
    async with grpc.aio.insecure_channel(address) as channel:

        async def submit(change: str) -> str:
            try:
                reply = await client_stub(channel).Submit(
                    pb.SubmitRequest(cluster="shop", changes=[change])
                )
            except grpc.aio.AioRpcError as error:
                return f"400 {error.code().name} {error.details()}"
            return f"200 {reply}"

        yield submit


async def check(member: Participant[Book], submit: Submit) -> None:
    """Check that nesting is accepted up to the limit and rejected beyond it."""
    assert (await submit('"x"')).startswith("200")
    for levels in (MAX_NESTING + 1, 500, *range(940, 1_001, 5), 1_500, 10_000, 100_000):
        answer = await submit("[" * levels + "]" * levels)
        assert answer.startswith("4"), (levels, answer[:200])
    assert (await submit('"x"')).startswith("200")
    assert len(member.state.history) == 2


@pytest.mark.slow_with(kind=["grpc"])
@pytest.mark.parametrize("kind", ["admin", "http", "grpc"])
@pytest.mark.usefixtures("without_collections")
def test_deeply_nested_change_is_rejected_and_member_keeps_running(
    tmp_path: Path, kind: str
) -> None:
    async def main() -> None:
        ports = Ports()
        address = ports.take()
        transports = {"admin": TcpTransport, "http": HttpTransport, "grpc": GrpcTransport}
        member = Participant(
            cluster="shop",
            member=Member("a", address),
            state=Book(),
            directory=tmp_path / "a",
            transport=transports[kind](address),
            settings=FAST,
        )
        async with AsyncExitStack() as stack:
            stack.callback(ports.close)
            await stack.enter_async_context(member)
            await member.init_master()
            if kind == "admin":
                admin = await stack.enter_async_context(Admin(member, address="127.0.0.1:0"))
                address = str(admin.address)
            way = over_grpc if kind == "grpc" else over_http
            await check(member, await stack.enter_async_context(way(address)))

    run(main())
