"""A running member receives corrupt and oversized input. It must remain master, respond to other
clients in time, and release the memory.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import grpc
import msgspec
import pytest

from clusterconsensus import ConsensusError, Member
from clusterconsensus.client import Client
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.envelope import VERSION, Header, packed
from clusterconsensus.transport.frames import (
    Accepted,
    Hello,
    Open,
    Refused,
    Welcome,
    encode_control,
    encode_frame,
    preamble,
)
from clusterconsensus.transport.grpc import clients_pb2, outgoing
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.batches import wrap_batch
from tests.harness.async_processes import async_process
from tests.harness.processes import PIPES
from tests.support.patience import PATIENCE
from tests.system.fuzz.mutating import mutated
from tests.system.fuzz.targets import CALLS, TESTS, golden, request
from tests.transport.helpers import free_port, run
from tests.transport.http.helpers import golden as bodies

INPUTS = 60
"""For each reader in each round."""
HEARTBEAT_SECONDS = 0.1
ELECTION_SECONDS = 1.0
KEPT_BYTES = 16 * 1024 * 1024
"""The allowed memory growth per round."""

SPEAKER = Header(VERSION, "another", "x", "d1", "127.0.0.1:9", "nobody", "")
"""Messages are decoded and then dropped as misaddressed, so none changes the cluster or makes the
member connect to a mutated address."""

Send = Callable[[bytes], Awaitable[None]]


def over(address: str) -> Send:
    """Send data on a new connection and read the response."""

    async def send(data: bytes) -> None:
        reader, writer = await asyncio.open_connection(*parse_address(address))
        with suppress(ConnectionError):
            writer.write(data)
            writer.write_eof()
            async with asyncio.timeout(10):
                await reader.read()
        writer.close()
        with suppress(ConnectionError):
            await writer.wait_closed()

    return send


def local(verb: str, body: bytes) -> bytes:
    """A call of somebody on this host."""
    return request(verb, body).replace(b"Host: x", b"Host: localhost")


def requests() -> list[bytes]:
    """Return calls that change neither the membership nor the master."""
    return [local(verb, body) for verb, body in CALLS if verb in ("submit", "read", "status")]


@asynccontextmanager
async def tcp(address: str) -> AsyncIterator[list[tuple[Send, list[bytes]]]]:
    """Send raw streams, and messages after a valid handshake."""
    send = over(address)
    begin = preamble() + encode_control(Hello("127.0.0.1:9", 7))
    begin += encode_control(Open(1, "shop", "x", "127.0.0.1:9"))
    messages = golden("consensus/golden/messages.txt")

    async def say(message: bytes) -> None:
        await send(begin + encode_frame(1, (packed(SPEAKER), message)))

    yield [(send, [preamble(), encode_frame(1, messages[:1])]), (say, messages)]


@asynccontextmanager
async def http(address: str) -> AsyncIterator[list[tuple[Send, list[bytes]]]]:
    """Send calls, and messages with a valid prefix."""
    send = over(address)
    head = msgspec.json.encode(msgspec.structs.asdict(SPEAKER))[:-1] + b',"message":'
    messages = [
        msgspec.json.encode(msgspec.json.decode(each)["message"]) for each in bodies().values()
    ]

    async def say(message: bytes) -> None:
        body = b"[" + head + message + b"}]"
        said = local("messages", body).replace(
            b"\r\n\r\n", b"\r\nClusterconsensus-Checksum: none\r\n\r\n", 1
        )
        await send(said)

    yield [(send, requests()), (say, messages)]


@asynccontextmanager
async def over_grpc(address: str) -> AsyncIterator[list[tuple[Send, list[bytes]]]]:
    """Send calls, and batches after a valid hello."""
    header = pb.Header(version=1, source_id="x", source_address="127.0.0.1:9", to_id="nobody")
    hello = wrap_batch(pb.Content(hello=pb.Hello(run=7)).SerializeToString())
    messages = [
        bytes.fromhex(line.split(": ")[1])
        for line in (TESTS / "transport/grpc/golden/messages.txt").read_text().splitlines()
        if not line.startswith(("#", "a parcel"))
    ]
    field = pb.Letter.MESSAGE_FIELD_NUMBER << 3 | 2

    def sized(data: bytes) -> bytes:
        return bytes((len(data) & 0x7F | 0x80, len(data) >> 7)) + data

    async with grpc.aio.insecure_channel(address) as channel:
        submit: Any = channel.unary_unary("/clusterconsensus.clients.v1.Clients/Submit")
        exchange: Any = channel.stream_stream(outgoing.EXCHANGE)

        async def ask(data: bytes) -> None:
            with suppress(grpc.RpcError):
                await submit(data, timeout=10)

        async def say(message: bytes) -> None:
            letter = pb.Letter(cluster="shop", header=header).SerializeToString()
            letter += bytes((field,)) + sized(message)
            content = bytes((pb.Content.LETTERS_FIELD_NUMBER << 3 | 2,)) + sized(letter)
            call = exchange(timeout=10)
            with suppress(grpc.RpcError, asyncio.InvalidStateError):
                await call.write(hello)
                await call.write(wrap_batch(content))
                await call.done_writing()
                while await call.read() is not grpc.aio.EOF:
                    pass

        submitted = clients_pb2.SubmitRequest(cluster="shop", changes=['{"a": [null, 2.5]}', "1"])
        yield [(ask, [submitted.SerializeToString()]), (say, messages)]


WAYS = {"tcp": tcp, "http": http, "grpc": over_grpc}

LARGE = (
    local("read", b'{"question": [' + b"1," * 1_000_000 + b"1]}"),
    local("read", b'{"question": [' + b"[]," * 1_000_000 + b"1]}"),
    local("submit", b'{"changes": [' + b"1," * 100_000 + b"1]}"),
    local("submit", b'{"changes": ' + b"[" * 1_000_000 + b"}"),
    local("submit", b'{"changes": ["' + b'[\\"' * 1_000_000),
)
"""Inputs that are large rather than malformed."""


Report = Callable[[], Awaitable[dict[str, Any]]]


@asynccontextmanager
async def running(kind: str, address: str, directory: Path) -> AsyncIterator[Report]:
    """Run a member in a subprocess that must exit cleanly; yield a function that queries its
    health."""
    command = [sys.executable, "-m", "tests.system.fuzz.member", kind, address, directory]

    async def report() -> dict[str, Any]:
        process.stdin.write(b"\n")
        reported = await process.stdout.readline()
        assert reported, "the member has ended"
        found: dict[str, Any] = json.loads(reported)
        return found

    async with async_process(command, **PIPES) as process:
        yield report
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), PATIENCE) == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", WAYS)
def test_running_member_survives_fuzzed_requests(kind: str, tmp_path: Path) -> None:
    async def main() -> None:
        address = f"127.0.0.1:{free_port()}"
        random = Random(kind)
        async with AsyncExitStack() as stack:
            report = await stack.enter_async_context(running(kind, address, tmp_path / "a"))
            first = await report()
            client = await stack.enter_async_context(Client(first["admin"], "shop"))
            ways = await stack.enter_async_context(WAYS[kind](address))
            ways.append((over(first["admin"]), requests()))
            held = []
            for _ in range(2):
                for send, samples in ways:
                    inputs = [mutated(samples, random) for _ in range(INPUTS)]
                    for start in range(0, INPUTS, 10):
                        await asyncio.gather(*map(send, inputs[start : start + 10]))
                        assert await client.submit(start) == start
                small = await report()
                assert small["longest"] < HEARTBEAT_SECONDS
                await asyncio.gather(*map(over(first["admin"]), LARGE))
                assert await client.read("x") == "x"
                large = await report()
                assert large["longest"] < ELECTION_SECONDS / 2
                assert (large["role"], large["ballot"]) == (first["role"], first["ballot"])
                held.append(large["bytes"])
            assert held[1] - held[0] < KEPT_BYTES

    run(main())


ANSWERS = {
    "tcp": [
        preamble() + encode_control(Welcome("127.0.0.1:9")) + encode_control(Accepted(1)),
        preamble() + encode_control(Welcome("127.0.0.1:9")) + encode_control(Refused(1, "no")),
    ],
    "http": [
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nClusterconsensus-Checksum: 00000000\r\nContent-Length: 2\r\n\r\n[]",
        b"HTTP/1.1 404 Not Found\r\nContent-Length: 4\r\n\r\nnone",
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ANSWERS)
def test_running_member_survives_fuzzed_responses(kind: str, tmp_path: Path) -> None:
    """Fake servers listen at the addresses of members that are being added."""

    async def main() -> None:
        random = Random(kind)
        answered = 0

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal answered
            with suppress(ConnectionError):
                await reader.read(100)
                writer.write(mutated(ANSWERS[kind], random))
                await writer.drain()
            answered += 1
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()

        async with AsyncExitStack() as stack:
            addresses = []
            for _ in range(20):
                server = await asyncio.start_server(answer, "127.0.0.1", 0)
                await stack.enter_async_context(server)
                addresses.append(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            address = f"127.0.0.1:{free_port()}"
            report = await stack.enter_async_context(running(kind, address, tmp_path / "a"))
            first = await report()
            client = await stack.enter_async_context(Client(first["admin"], "shop"))
            adding = []
            for number, where in enumerate(addresses):
                who = Member(f"m{number}", where)
                adding.append(client.add_participant(who, learner=True, timeout=1))
            ended = await asyncio.gather(*adding, return_exceptions=True)
            assert all(isinstance(each, ConsensusError) for each in ended)
            assert answered >= len(adding)
            found = await report()
            assert found["longest"] < HEARTBEAT_SECONDS
            assert (found["role"], found["ballot"]) == (first["role"], first["ballot"])
            assert await client.submit("x") == "x"
        while answering := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(answering)  # the member has gone, so each comes to its end

    run(main())
