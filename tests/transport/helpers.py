"""Shared helpers for the transport tests: a recording receiver, condition waits and raw peers."""

import asyncio
import gc
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import clusterconsensus
from clusterconsensus.consensus.types import Member
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.transport.frames import Hello, Open, encode_control, encode_frame, preamble
from clusterconsensus.transport.tcp import TcpTransport
from clusterconsensus.transport.tls import Tls
from tests.harness.ports import free_ports

SMALL = Settings(
    max_change_bytes=KIB,
    max_batch_bytes=KIB,
    max_message_bytes=80 * KIB,
    peer_queue_bytes=100 * KIB,
    window_bytes=80 * KIB,
)


class Recorder:
    """A receiver that keeps what it is given."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.batches: list[int] = []
        self.senders: set[str | None] = set()
        self.lost: list[Member] = []

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        self.messages.extend(messages)
        self.batches.append(len(messages))
        self.senders.add(sender)

    def disconnected(self, member: Member) -> None:
        self.lost.append(member)


def run[T](main: Coroutine[None, None, T]) -> T:
    """Run a coroutine, and assert that nothing is left running or unclosed."""

    async def checked() -> T:
        result = await main
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left, f"tasks are left: {left}"
        return result

    result = asyncio.run(checked())
    gc.collect()
    return result


def free_port() -> int:
    """Return a port that stays reserved until the end of the test."""
    return free_ports(1)[0]


def member(name: str) -> Member:
    """A member at a free port of this host."""
    return Member(name, f"127.0.0.1:{free_port()}")


def source_path() -> str:
    """Where another process finds the package."""
    return str(Path(clusterconsensus.__path__[0]).parent)


@asynccontextmanager
async def attached(
    own: Member,
    *,
    cluster: str = "shop",
    settings: Settings | None = None,
    tls: Tls | None = None,
) -> AsyncIterator[tuple[TcpTransport, Recorder]]:
    """A transport with one cluster attached."""
    transport = TcpTransport(own.address, settings=settings, tls=tls)
    recorder = Recorder()
    await transport.attach(cluster, own, recorder)
    try:
        yield transport, recorder
    finally:
        await transport.detach(cluster)


class RawPeer:
    """A raw peer that sends arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def write(self, data: bytes) -> None:
        self.writer.write(data)

    def greet(self, *, cluster: str = "shop", channel: int = 1, run: int = 7) -> None:
        """Send a valid handshake."""
        opening = encode_control(Open(channel, cluster, "raw", "127.0.0.1:9"))
        self.write(preamble() + encode_control(Hello("127.0.0.1:9", run)) + opening)

    def send(self, content: bytes, channel: int = 1) -> None:
        """Send a message."""
        self.write(encode_frame(channel, (content,)))

    async def answer(self) -> bytes:
        """Read until the other side closes."""
        try:
            return await asyncio.wait_for(self.reader.read(), 20)
        except ConnectionError:
            return b""


@asynccontextmanager
async def raw_peer(to: Member) -> AsyncIterator[RawPeer]:
    """Dial a member by hand."""
    host, port = to.address.split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        yield RawPeer(reader, writer)
    finally:
        writer.transport.abort()
        with suppress(ConnectionError):
            await writer.wait_closed()
