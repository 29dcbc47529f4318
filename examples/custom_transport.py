"""A custom transport that connects the members on one host over Unix sockets.

``docs/reference/extending.md`` lists the requirements, and ``TransportSuite`` checks them. An
address is the name of a socket in a shared directory. Each member opens its own connection for
sending and receives nothing on it, so end-of-file means that the peer has stopped.
"""

import asyncio
import contextlib
import fcntl
import struct
import zlib
from collections import Counter
from collections.abc import Coroutine, Sequence
from pathlib import Path

from clusterconsensus import Member, Receiver, Settings, TransportError

HEAD = struct.Struct(">IBI")  # message size, cluster name size, checksum
WAITING_BYTES = 16 * 1024 * 1024
LINGER_SECONDS = 0.5
RECONNECT_SECONDS = 0.1


class Peer:
    """The outgoing connection to one address, and its queued messages."""

    def __init__(self) -> None:
        self.members: set[tuple[str, Member]] = set()
        self.waiting: list[bytes] = []  # frames queued while connecting
        self.writer: asyncio.StreamWriter | None = None

    def waiting_bytes(self) -> int:
        if self.writer is None:
            return sum(map(len, self.waiting))
        return self.writer.transport.get_write_buffer_size()


class UnixTransport:
    """Implements ``clusterconsensus.Transport``."""

    def __init__(self, directory: Path, address: str) -> None:
        self.max_message_bytes = Settings().max_message_bytes
        self._directory = directory
        self._path = directory / address
        self._server: asyncio.Server | None = None
        self._receivers: dict[str, Receiver] = {}
        self._peers: dict[str, Peer] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._counters: Counter[str] = Counter()

    def statistics(self) -> dict[str, int]:
        return dict(self._counters)

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        if cluster in self._receivers:
            raise TransportError(f"cluster {cluster!r} is already attached")
        if self._server is None:
            try:
                with contextlib.ExitStack() as held:
                    lock = held.enter_context(open(f"{self._path}.lock", "w"))  # noqa: ASYNC230
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # released at exit
                    self._server = await asyncio.start_unix_server(self._accept, self._path)
                    self._held = held.pop_all()
            except OSError as error:
                raise TransportError(f"cannot listen at {self._path}: {error}") from error
        self._receivers[cluster] = receiver

    async def detach(self, cluster: str) -> None:
        if self._receivers.pop(cluster, None) is None or self._receivers or self._server is None:
            return
        self._server.close()
        self._server = None
        self._path.unlink(missing_ok=True)
        self._held.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_SECONDS):
                while any(peer.waiting_bytes() for peer in self._peers.values()):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._peers.clear()

    def _run(self, coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = self._run(self._listen(reader))
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        """Receive frames until the peer disconnects or a corrupt frame breaks the framing."""
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while True:
                head = await reader.readexactly(HEAD.size)
                size, name_size, checksum = HEAD.unpack(head)
                if size > self.max_message_bytes:
                    break
                body = await reader.readexactly(name_size + size)
                if zlib.crc32(body, zlib.crc32(head[:5])) != checksum:
                    break
                receiver = self._receivers.get(body[:name_size].decode(errors="replace"))
                if receiver is not None:
                    receiver.receive([body[name_size:]])
            self._counters["damaged"] += 1

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        peer = self._peers.get(to.address)
        size = sum(map(len, parts))
        if cluster not in self._receivers or size > self.max_message_bytes:
            self._counters["refused"] += 1
            return
        if peer is None:
            peer = self._peers[to.address] = Peer()
            self._run(self._connect(to.address, peer))
        peer.members.add((cluster, to))
        if peer.waiting_bytes() > WAITING_BYTES:
            self._counters["dropped"] += 1
            return
        name = cluster.encode()
        body = b"".join((name, *parts))
        head = HEAD.pack(size, len(name), 0)[:5]
        frame = head + zlib.crc32(body, zlib.crc32(head)).to_bytes(4, "big") + body
        (peer.writer.write if peer.writer else peer.waiting.append)(frame)
        self._counters["sent"] += 1

    async def _connect(self, address: str, peer: Peer) -> None:
        """Connect to a peer, and notify the receivers when the connection fails or closes."""
        try:
            reader, peer.writer = await asyncio.open_unix_connection(self._directory / address)
            peer.writer.writelines(peer.waiting)
            await reader.read()
        except OSError, ValueError:
            peer.waiting.clear()
        finally:
            if peer.writer is not None:
                peer.writer.transport.abort()
        for cluster, member in peer.members:
            if cluster in self._receivers:
                self._receivers[cluster].disconnected(member)
        await asyncio.sleep(RECONNECT_SECONDS)
        del self._peers[address]
