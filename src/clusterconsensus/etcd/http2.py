"""The server side of HTTP/2 (RFC 9113), built for a low cost per request.

``hpack`` decodes headers. Clients repeat the same headers as references into its dynamic table, so
decoded blocks are cached until the table changes. Sent headers never enter a client's table: a
block is encoded once and is valid on every connection.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from struct import Struct, iter_unpack
from typing import cast

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes of every connection."""

MAX_STREAMS = 10_000
"""Concurrent requests per connection; clients queue further ones. Each watch may use a stream."""

MAX_HEADER_BYTES = 64 * 1024

MAX_CACHED_HEADERS = 64
"""The number of decoded header blocks that are cached."""

WINDOW_BYTES = 1024 * 1024
"""How much of a request a client may send before the server has consumed it."""

WRITE_BYTES = 64 * 1024
"""Output above this size is flushed without waiting for the end of the loop iteration."""

FRAME_BYTES = 16 * 1024
"""The largest frame that the server accepts, and the default for clients."""

DEFAULT_WINDOW = 65_535
MAX_WINDOW = 2**31 - 1

_HEAD = Struct(">HBBBI")


class FrameType(IntEnum):
    """The frame types that the server handles."""

    DATA = 0
    HEADERS = 1
    RST_STREAM = 3
    SETTINGS = 4
    PUSH_PROMISE = 5
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8
    CONTINUATION = 9


END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20


class Setting(IntEnum):
    """The parameters of a SETTINGS frame."""

    HEADER_TABLE_SIZE = 1
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class Code(IntEnum):
    """Why a stream or a connection ends."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Http2Error(Exception):
    """A protocol violation by the client, which closes its connection."""

    def __init__(self, code: Code, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Encode a frame."""
    size = len(payload)
    return _HEAD.pack(size >> 8, size & 0xFF, kind, flags, stream) + payload


def block(*headers: tuple[str, str]) -> bytes:
    """Encode headers without changing the dynamic table."""
    return Encoder().encode(NeverIndexedHeaderTuple(*header) for header in headers)


class Request:
    """The receiver of a stream's events. This base class ignores them."""

    def data_received(self, data: bytes) -> None:
        """Handle a chunk of the request body."""

    def eof_received(self) -> None:
        """Handle the end of the request body."""

    def cancelled(self) -> None:
        """Handle a reset of the stream or the loss of its connection."""


class Stream:
    """One request and its response."""

    __slots__ = (
        "_connection",
        "_consumed",
        "_receive_window",
        "_writable",
        "headers",
        "id",
        "is_complete",
        "request",
        "sent_bytes",
        "window",
    )

    request: Request

    def __init__(
        self, connection: Connection, id: int, headers: Mapping[bytes, bytes], window: int
    ) -> None:
        self.id = id
        self.headers = headers
        self.sent_bytes = 0
        self.is_complete = False
        """Whether the client has sent the entire request."""
        self.window = window
        """The send window: how many bytes the client accepts now."""
        self._connection = connection
        self._receive_window = WINDOW_BYTES
        """How many bytes the client may send now."""
        self._consumed = 0
        self._writable: asyncio.Future[None] | None = None

    def received(self, size: int) -> None:
        """Count ``size`` received bytes against the receive window.

        Raises:
            Http2Error: the client exceeded the window.
        """
        self._receive_window -= size
        if self._receive_window < 0:
            raise Http2Error(Code.FLOW_CONTROL_ERROR, f"stream {self.id} exceeded its window")

    def consumed(self, size: int) -> None:
        """Return ``size`` consumed bytes to the stream's flow-control window."""
        self._consumed += size
        if self._consumed >= WINDOW_BYTES // 2 and not self.is_complete:
            self._connection.write(
                frame(FrameType.WINDOW_UPDATE, 0, self.id, self._consumed.to_bytes(4, "big"))
            )
            self._receive_window += self._consumed
            self._consumed = 0

    def begin(self, headers: bytes) -> None:
        """Send the response headers."""
        self._connection.write_headers(self.id, headers, END_HEADERS)

    def try_send(self, data: bytes) -> bool:
        """Send part of the response body if it fits into one frame now. Return whether it did."""
        if len(data) > self._capacity():
            return False
        self._send_frame(data)
        return True

    def _capacity(self) -> int:
        connection = self._connection
        if connection.is_full:
            return 0
        return min(self.window, connection.window, connection.frame_bytes)

    def _send_frame(self, data: bytes) -> None:
        connection, size = self._connection, len(data)
        self.window -= size
        self.sent_bytes += size
        connection.window -= size
        connection.sent_bytes += size
        connection.write(frame(FrameType.DATA, 0, self.id, data))

    async def send(self, data: bytes) -> None:
        """Send part of the response body, as fast as the client reads it."""
        offset = 0
        while offset < len(data):
            if (size := self._capacity()) > 0:
                self._send_frame(data[offset : offset + size])
                offset += size
            else:
                self._writable = asyncio.get_running_loop().create_future()
                await self._writable

    def wake(self) -> None:
        """Wake a blocked ``send``, because a window may have opened."""
        if self._writable is not None and not self._writable.done():
            self._writable.set_result(None)

    def end(self, headers: bytes) -> None:
        """Send the trailers and close the stream."""
        self._connection.write_headers(self.id, headers, END_HEADERS | END_STREAM)
        if not self.is_complete:
            self._connection.reset(self.id, Code.NO_ERROR)
        self._connection.on_stream_ended(self.id)


class Connection(asyncio.Protocol):
    """The connection of one client.

    Arguments:
        accept: Returns the receiver of a new stream, or None if it has already ended the stream.
    """

    def __init__(self, accept: Callable[[Connection, Stream], Request | None]) -> None:
        self.streams: dict[int, Stream] = {}
        self.window = DEFAULT_WINDOW
        """The send window that all streams share."""
        self.frame_bytes = FRAME_BYTES
        self.sent_bytes = 0
        self.is_full = False
        """Whether the transport's write buffer is full."""
        self._accept = accept
        self._initial_window = DEFAULT_WINDOW
        self._consumed = 0
        self._last = 0
        self._is_draining = False
        self._decoder = Decoder(MAX_HEADER_BYTES)
        self._header_cache: dict[bytes, Mapping[bytes, bytes]] = {}
        """Decoded headers by their encoded form, valid for the current dynamic table."""
        self._table_update = b""
        self._partial_headers: tuple[int, int, bytes] | None = None
        """An unfinished header block: its stream, its flags and the bytes so far."""
        self._rest = b""
        self._has_preface = False
        self._parts: list[bytes] = []
        self._queued_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        content = {
            Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            Setting.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES,
        }
        settings = b"".join(
            number.to_bytes(2, "big") + value.to_bytes(4, "big")
            for number, value in content.items()
        )
        self.write(frame(FrameType.SETTINGS, 0, 0, settings))
        # Each stream has a receive window, so the connection needs none.
        self._grant(MAX_WINDOW - DEFAULT_WINDOW)

    def connection_lost(self, exc: Exception | None) -> None:
        for stream in tuple(self.streams.values()):
            stream.request.cancelled()
        self.streams.clear()

    def drain(self, code: Code = Code.NO_ERROR, reason: str = "") -> None:
        """Accept no new streams. The client sends further requests on a new connection."""
        self._is_draining = True
        content = self._last.to_bytes(4, "big") + code.to_bytes(4, "big") + reason.encode()
        self.write(frame(FrameType.GOAWAY, 0, 0, content))

    def close(self, code: Code = Code.NO_ERROR, reason: str = "") -> None:
        """Close the connection after sending all buffered output."""
        if self.transport.is_closing():
            return  # with asyncio's TLS, a second close breaks abort()
        self.drain(code, reason)
        self._flush()
        self.transport.close()

    # -- writing

    def write(self, data: bytes) -> None:
        """Queue data, to be sent together with all other output of this loop iteration."""
        if not self._parts:
            asyncio.get_running_loop().call_soon(self._flush)
        self._parts.append(data)
        self._queued_bytes += len(data)
        if self._queued_bytes > WRITE_BYTES:
            self._flush()

    def write_headers(self, id: int, headers: bytes, flags: int) -> None:
        """Send a header block, which must fit into one frame."""
        if self._table_update:
            headers, self._table_update = self._table_update + headers, b""
        self.write(frame(FrameType.HEADERS, flags, id, headers))

    def reset(self, id: int, code: Code) -> None:
        """Reset a stream."""
        self.write(frame(FrameType.RST_STREAM, 0, id, code.to_bytes(4, "big")))

    def on_stream_ended(self, id: int) -> None:
        """Forget a stream. The response of the last one need not wait for others."""
        self.streams.pop(id, None)
        if not self.streams:
            self._flush()

    def _flush(self) -> None:
        parts, self._parts, self._queued_bytes = self._parts, [], 0
        if parts and not self.transport.is_closing():
            self.transport.write(b"".join(parts))

    def pause_writing(self) -> None:
        self.is_full = True
        self.transport.pause_reading()  # further responses would only pile up in memory

    def resume_writing(self) -> None:
        self.is_full = False
        self.transport.resume_reading()
        self._wake_streams()

    def _wake_streams(self) -> None:
        for stream in self.streams.values():
            stream.wake()

    def _grant(self, size: int) -> None:
        """Add ``size`` bytes to the connection's receive window."""
        self.write(frame(FrameType.WINDOW_UPDATE, 0, 0, size.to_bytes(4, "big")))

    # -- reading

    def data_received(self, data: bytes) -> None:
        data = self._rest + data if self._rest else data
        offset = 0
        try:
            if not self._has_preface:
                if len(data) < len(PREFACE):
                    self._rest = data
                    return
                if not data.startswith(PREFACE):
                    raise Http2Error(Code.PROTOCOL_ERROR, "invalid HTTP/2 preface")
                self._has_preface, offset = True, len(PREFACE)
            while len(data) - offset >= _HEAD.size:
                high, low, kind, flags, id = _HEAD.unpack_from(data, offset)
                size = high << 8 | low
                if size > FRAME_BYTES:
                    raise Http2Error(Code.FRAME_SIZE_ERROR, f"a frame of {size} bytes is too long")
                end = offset + _HEAD.size + size
                if end > len(data):
                    break
                self._on_frame(kind, flags, id & MAX_WINDOW, data[offset + _HEAD.size : end])
                offset = end
        except Http2Error as error:
            self.close(error.code, str(error))
            return
        self._rest = data[offset:]

    def _on_frame(self, kind: int, flags: int, id: int, payload: bytes) -> None:
        if self._partial_headers is not None and kind != FrameType.CONTINUATION:
            raise Http2Error(Code.PROTOCOL_ERROR, "expected a CONTINUATION frame")
        if kind == FrameType.DATA:
            self._on_data(flags, id, payload)
        elif kind == FrameType.HEADERS:
            payload = _unpadded(flags, payload)
            if flags & PRIORITY:
                payload = payload[5:]
            self._on_headers(flags, id, payload)
        elif kind == FrameType.CONTINUATION:
            if self._partial_headers is None or self._partial_headers[0] != id:
                raise Http2Error(Code.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
            _, first_flags, begun = self._partial_headers
            self._on_headers(first_flags | flags & END_HEADERS, id, begun + payload)
        elif kind in _SIZES:
            if len(payload) != _SIZES[kind]:
                raise Http2Error(Code.FRAME_SIZE_ERROR, f"invalid size of frame type {kind}")
            self._on_control(kind, flags, id, payload)
        elif kind == FrameType.SETTINGS:
            if len(payload) % 6:
                raise Http2Error(Code.FRAME_SIZE_ERROR, "truncated SETTINGS frame")
            if not flags & ACK:
                for number, value in iter_unpack(">HI", payload):
                    self._set(number, value)
                self.write(frame(FrameType.SETTINGS, ACK, 0))
        elif kind == FrameType.PUSH_PROMISE:
            raise Http2Error(Code.PROTOCOL_ERROR, "a client must not send PUSH_PROMISE")

    def _on_headers(self, flags: int, id: int, encoded: bytes) -> None:
        if len(encoded) > MAX_HEADER_BYTES:
            raise Http2Error(
                Code.ENHANCE_YOUR_CALM, f"headers exceed the limit of {MAX_HEADER_BYTES} bytes"
            )
        if not flags & END_HEADERS:
            self._partial_headers = (id, flags, encoded)
            return
        self._partial_headers = None
        headers = self._header_cache.get(encoded) or self._decoded(encoded)
        stream = self.streams.get(id)
        if stream is None:
            if id <= self._last or self._is_draining:
                return  # in flight when its stream or the connection ended
            if not id & 1:
                raise Http2Error(Code.PROTOCOL_ERROR, f"a client's stream id must be odd, got {id}")
            self._last = id
            if len(self.streams) >= MAX_STREAMS:
                self.reset(id, Code.REFUSED_STREAM)
                return
            stream = self.streams[id] = Stream(self, id, headers, self._initial_window)
            if (request := self._accept(self, stream)) is None or id not in self.streams:
                return
            stream.request = request
        if flags & END_STREAM:
            self._end(stream)

    def _decoded(self, encoded: bytes) -> Mapping[bytes, bytes]:
        """Decode a header block, and cache it if possible."""
        try:
            headers = cast(Iterable[tuple[bytes, bytes]], self._decoder.decode(encoded, raw=True))
        except HPACKError as error:
            raise Http2Error(Code.COMPRESSION_ERROR, str(error)) from error
        found = dict(headers)
        if len(self._header_cache) == MAX_CACHED_HEADERS or not encoded or min(encoded) < 0x80:
            self._header_cache.clear()  # only indexed fields leave the table unchanged
        else:
            self._header_cache[encoded] = found
        return found

    def _on_data(self, flags: int, id: int, payload: bytes) -> None:
        size = len(payload)
        self._consumed += size
        if self._consumed >= MAX_WINDOW // 2:
            self._grant(self._consumed)
            self._consumed = 0
        stream = self.streams.get(id)
        if stream is None:
            if id > self._last and not self._is_draining:
                raise Http2Error(Code.PROTOCOL_ERROR, f"stream {id} is not open")
            return
        if stream.is_complete:
            raise Http2Error(Code.STREAM_CLOSED, f"stream {id} has already ended")
        stream.received(size)
        if flags & PADDED:
            payload = _unpadded(flags, payload)
            stream.consumed(size - len(payload))
        if payload:
            stream.request.data_received(payload)
        if flags & END_STREAM:
            self._end(stream)

    def _end(self, stream: Stream) -> None:
        if not stream.is_complete:
            stream.is_complete = True
            stream.request.eof_received()

    def _on_control(self, kind: int, flags: int, id: int, payload: bytes) -> None:
        if kind == FrameType.PING:
            if not flags & ACK:
                self.write(frame(FrameType.PING, ACK, 0, payload))
            return
        stream = self.streams.get(id)
        if kind == FrameType.RST_STREAM:
            if stream is not None:
                del self.streams[id]
                stream.request.cancelled()
            return
        more = int.from_bytes(payload, "big") & MAX_WINDOW
        if id == 0:
            was_full = self.window <= 0
            self.window = _window(self.window + more)
            if was_full:
                self._wake_streams()
        elif stream is not None:
            stream.window = _window(stream.window + more)
            stream.wake()

    def _set(self, number: int, value: int) -> None:
        if number == Setting.INITIAL_WINDOW_SIZE:
            for stream in self.streams.values():
                stream.window = _window(stream.window + value - self._initial_window)
                stream.wake()
            self._initial_window = _window(value)
        elif number == Setting.MAX_FRAME_SIZE:
            self.frame_bytes = max(value, FRAME_BYTES)
        elif number == Setting.HEADER_TABLE_SIZE:
            self._table_update = b"\x20"  # the next header block must set the table size to 0


_SIZES: dict[int, int] = {FrameType.RST_STREAM: 4, FrameType.PING: 8, FrameType.WINDOW_UPDATE: 4}


def _window(size: int) -> int:
    if size > MAX_WINDOW:
        raise Http2Error(Code.FLOW_CONTROL_ERROR, f"a window of {size} bytes is too large")
    return size


def _unpadded(flags: int, payload: bytes) -> bytes:
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2Error(Code.PROTOCOL_ERROR, "the padding is longer than the frame")
    return payload[1 : len(payload) - payload[0]]
