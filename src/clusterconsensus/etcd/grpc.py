"""Calls over gRPC: length-prefixed messages on an HTTP/2 stream, and a status in its trailers."""

import asyncio
import zlib
from contextlib import aclosing
from functools import partial
from urllib.parse import quote

from google.protobuf.message import DecodeError, Message

from clusterconsensus.etcd.budget import PACED_BYTES
from clusterconsensus.etcd.dispatch import EtcdCall, Peer
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.http2 import Connection, Request, Stream, block
from clusterconsensus.etcd.methods import Method
from clusterconsensus.etcd.responses import SLICE_BYTES, Sliced, grpc_chunks, grpc_prefix
from clusterconsensus.transport.asgi.connection import UNREAD_SECONDS
from clusterconsensus.transport.sockets import delivery_of

OVERHEAD_BYTES = 512 * 1024
"""By how much a request message may exceed ``max_change_bytes``."""

MAX_ERROR_CHARACTERS = 1000
"""Clients limit the size of trailers."""

_ENDED = Request()
"""Replaces the receiver of a stream that has ended, since each refers to the other."""
_PREFIX_BYTES = 5
_HEADERS = block((":status", "200"), ("content-type", "application/grpc"))
_OK = block(("grpc-status", "0"))
_PRINTABLE = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


def connection(peer: Peer) -> Connection:
    """Return the protocol of a new gRPC connection."""
    return Connection(partial(_accept, peer))


def _accept(peer: Peer, connection: Connection, stream: Stream) -> _GrpcCall | None:
    headers, methods = stream.headers, peer.dispatcher.methods
    path = headers.get(b":path", b"")
    if not headers.get(b"content-type", b"").startswith(b"application/grpc"):
        stream.end(block((":status", "415")))
    elif b"origin" in headers:  # sent by a web page
        stream.end(block((":status", "403")))
    elif path not in methods:
        service, _, name = path.decode(errors="replace").lstrip("/").rpartition("/")
        text = f"unknown service {service}"
        if any(known.startswith(f"/{service}/".encode()) for known in methods):
            text = f"unknown method {name} for service {service}"
        stream.end(_HEADERS + _trailers(EtcdError(Code.UNIMPLEMENTED, text)))
    else:
        call = _GrpcCall(peer, methods[path], connection, stream)
        call.start(headers.get(b"grpc-timeout"), headers.get(b"hasleader") == b"true")
        return call
    return None


def _trailers(error: EtcdError) -> bytes:
    text = quote(error.message[:MAX_ERROR_CHARACTERS], _PRINTABLE)
    return block(("grpc-status", str(int(error.code))), ("grpc-message", text))


class _GrpcCall(EtcdCall, Request):
    """A call on one stream. The client may send more only while the handler waits for a request."""

    def __init__(self, peer: Peer, method: Method, connection: Connection, stream: Stream) -> None:
        super().__init__(peer, method)
        self._connection = connection
        self._stream = stream
        self._max_bytes = self._backend.store.participant.settings.max_change_bytes + OVERHEAD_BYTES
        self._buffer = bytearray()
        self._unacknowledged = 0
        """Received bytes that have not been returned to the flow-control window."""
        self._arrival: asyncio.Future[None] | None = None
        self._headers_sent = False
        self._stall: asyncio.TimerHandle | None = None

    def data_received(self, data: bytes) -> None:
        try:
            self._peer.backlog.take(len(data))
        except EtcdError as error:
            self.fail(error)
            return
        self._buffer += data
        self._unacknowledged += len(data)
        self._wake()

    def eof_received(self) -> None:
        self._wake()

    def _wake(self) -> None:
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    def _release(self) -> None:
        super()._release()
        self._stream.request = _ENDED
        if self._buffer:
            self._peer.backlog.release(len(self._buffer))
            self._buffer.clear()

    async def _receive(self) -> Message | None:
        buffer = self._buffer
        while len(buffer) < (end := self._message_end()):
            if self._stream.is_complete:
                if buffer:
                    raise EtcdError(Code.INTERNAL, "grpc: the request message is truncated")
                return None
            self._stream.consumed(self._unacknowledged)
            self._unacknowledged = 0
            self._arrival = asyncio.get_running_loop().create_future()
            await self._arrival
        is_compressed = bool(buffer[0])
        if is_compressed or end > PACED_BYTES:
            await self._backend.slicer.pace()
        if self._has_ended:  # a stream's reader task is cancelled after the buffer is released
            return None
        data = bytes(buffer[_PREFIX_BYTES:end])
        del buffer[:end]
        self._peer.backlog.release(end)
        try:
            return self.method.request.FromString(self._gunzip(data) if is_compressed else data)
        except (DecodeError, zlib.error) as error:
            raise EtcdError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None

    def _gunzip(self, data: bytes) -> bytes:
        decompressor = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        data = decompressor.decompress(data, self._max_bytes + 1)
        if len(data) > self._max_bytes:
            text = f"grpc: received message after decompression larger than max ({self._max_bytes})"
            raise EtcdError(Code.RESOURCE_EXHAUSTED, text)
        if not decompressor.eof or decompressor.unused_data:
            raise zlib.error("expected exactly one gzip stream")
        return data

    def _message_end(self) -> int:
        """Return how many bytes the first message in the buffer is known to need."""
        if len(self._buffer) < _PREFIX_BYTES:
            return _PREFIX_BYTES
        if self._buffer[0] and self._stream.headers.get(b"grpc-encoding") != b"gzip":
            encoding = self._stream.headers.get(b"grpc-encoding", b"").decode(errors="replace")
            text = f'grpc: Decompressor is not installed for grpc-encoding "{encoding}"'
            raise EtcdError(Code.UNIMPLEMENTED, text)
        size = int.from_bytes(self._buffer[1:_PREFIX_BYTES], "big")
        if size > self._max_bytes:
            text = f"grpc: received message larger than max ({size} vs. {self._max_bytes})"
            raise EtcdError(Code.RESOURCE_EXHAUSTED, text)
        return _PREFIX_BYTES + size

    def _send_headers(self) -> None:
        if not self._headers_sent:
            self._headers_sent = True
            self._stream.begin(_HEADERS)

    async def _send_message(self, message: Message) -> None:
        self._send_headers()
        data = message.SerializeToString()
        data = grpc_prefix(len(data)) + data
        if self._stream.try_send(data):
            return
        size = 2 * len(data)  # the message and its encoding
        self._peer.backlog.take(size, Code.UNAVAILABLE)
        try:
            await self._write(data)
        finally:
            self._peer.backlog.release(size)

    async def _send_sliced(self, response: Sliced) -> None:
        self._send_headers()
        async with aclosing(grpc_chunks(response, self._backend.slicer)) as chunks:
            async for chunk in chunks:
                if not self._stream.try_send(chunk):
                    await self._write(chunk)

    async def _write(self, data: bytes) -> None:
        """Send data. The client must read a slice of some response every ``UNREAD_SECONDS``."""
        self._watch_for_stall()
        try:
            await self._stream.send(data)
        finally:
            assert self._stall is not None
            self._stall.cancel()

    def _watch_for_stall(self) -> None:
        acknowledged, _ = delivery_of(self._connection.transport)
        counts = self._connection.sent_bytes, self._stream.sent_bytes, acknowledged
        loop = asyncio.get_running_loop()
        self._stall = loop.call_later(UNREAD_SECONDS, self._check_stall, *counts)

    def _check_stall(self, connection_sent: int, stream_sent: int, acknowledged: int) -> None:
        connection, stream = self._connection, self._stream
        connection_moves = connection.sent_bytes - connection_sent >= SLICE_BYTES
        buffers_drain = delivery_of(connection.transport)[0] - acknowledged >= SLICE_BYTES
        if (
            stream.sent_bytes - stream_sent >= SLICE_BYTES
            or (connection_moves and stream.window > 0)  # other responses go first
            or (buffers_drain and not connection_moves)  # so does earlier output
            # A watcher may be slow for as long as it delays no other call.
            or (self.method.gives_stream and not self._peer.encoding.is_contended)
        ):
            self._watch_for_stall()
        elif connection_moves:
            text = f"the client did not read its response for {UNREAD_SECONDS:g} s"
            self.fail(EtcdError(Code.UNAVAILABLE, text))
        else:
            connection.transport.abort()

    def _send_status(self, error: EtcdError | None) -> None:
        trailers = _OK if error is None else _trailers(error)
        self._stream.end(trailers if self._headers_sent else _HEADERS + trailers)
