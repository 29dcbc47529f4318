"""HTTP/2 (RFC 9113) as a server speaks it, at a small price for each request.

``hpack`` decodes headers. Clients send the same ones again and again, as references into its table,
so that what they mean is kept for as long as the table stays as it is. Nothing sent here enters the
table of a client: a block of headers is encoded once, and good for every connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from enum import IntEnum
from struct import Struct, iter_unpack
from typing import Protocol, cast

from hpack import Decoder, Encoder, HPACKError, NeverIndexedHeaderTuple

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""How each connection begins."""

MAX_STREAMS = 10_000
"""Requests of one connection at a time; a client holds others back. Each watch may be one."""

MAX_HEADER_BYTES = 64 * 1024

MAX_KNOWN = 64
"""Blocks of headers of which the meaning is kept."""

WINDOW_BYTES = 1024 * 1024
"""What a client may send of a request before that was taken."""

WRITE_BYTES = 64 * 1024
"""So much is written at once, before the turn of the loop is over."""

FRAME_BYTES = 16 * 1024
"""The longest frame that is taken, and what a client takes unless it says otherwise."""

FIRST_WINDOW = 65_535
LAST_WINDOW = 2**31 - 1

_HEAD = Struct(">HBBBI")


class FrameType(IntEnum):
    """Frames."""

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
    """What one side tells the other about itself."""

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
    """The client breaks the rules, and its connection ends."""

    def __init__(self, code: Code, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """One frame."""
    size = len(payload)
    return _HEAD.pack(size >> 8, size & 0xFF, kind, flags, stream) + payload


def block(*headers: tuple[str, str]) -> bytes:
    """Headers, encoded without a trace in anybody's table."""
    return Encoder().encode(NeverIndexedHeaderTuple(*header) for header in headers)


class Request(Protocol):
    """Who answers a request hears of it."""

    def data_received(self, data: bytes) -> None:
        """More of its body."""

    def eof_received(self) -> None:
        """That was all of it."""

    def cancelled(self) -> None:
        """The client wants no answer, or is gone."""


class Stream:
    """A request, and the way to who made it."""

    __slots__ = (
        "_connection",
        "_given",
        "_open",
        "_room",
        "headers",
        "id",
        "is_whole",
        "left",
        "request",
    )

    request: Request

    def __init__(
        self, connection: Connection, id: int, headers: Mapping[bytes, bytes], left: int
    ) -> None:
        self.id = id
        self.headers = headers
        self.is_whole = False
        """Whether the client has sent all of it."""
        self.left = left
        """How many bytes the client takes now."""
        self._connection = connection
        self._open = WINDOW_BYTES
        """How many bytes the client may send now."""
        self._given = 0
        self._room: asyncio.Future[None] | None = None

    def received(self, size: int) -> None:
        """The client has sent so much of the body.

        Raises:
            Http2Error: it had to wait.
        """
        self._open -= size
        if self._open < 0:
            raise Http2Error(Code.FLOW_CONTROL_ERROR, f"stream {self.id} does not wait for room")

    def taken(self, size: int) -> None:
        """So much of the body needs no memory any more: the client may send as much again."""
        self._given += size
        if self._given >= WINDOW_BYTES // 2 and not self.is_whole:
            self._connection.write(
                frame(FrameType.WINDOW_UPDATE, 0, self.id, self._given.to_bytes(4, "big"))
            )
            self._open += self._given
            self._given = 0

    def begin(self, headers: bytes) -> None:
        """Send the headers of the answer."""
        self._connection.write_headers(self.id, headers, END_HEADERS)

    async def send(self, data: bytes) -> None:
        """Send a part of the answer, as fast as the client takes it."""
        connection, place = self._connection, 0
        while place < len(data):
            size = min(len(data) - place, self.left, connection.left, connection.frame_bytes)
            if size <= 0 or connection.is_full:
                self._room = asyncio.get_running_loop().create_future()
                await self._room
                continue
            self.left -= size
            connection.left -= size
            connection.write(frame(FrameType.DATA, 0, self.id, data[place : place + size]))
            place += size

    def go_on(self) -> None:
        """There may be room for more of the answer."""
        if self._room is not None and not self._room.done():
            self._room.set_result(None)

    def end(self, headers: bytes) -> None:
        """Send the last headers of the answer."""
        self._connection.write_headers(self.id, headers, END_HEADERS | END_STREAM)
        if not self.is_whole:
            self._connection.reset(self.id, Code.NO_ERROR)
        self._connection.streams.pop(self.id, None)


class Connection(asyncio.Protocol):
    """One client.

    Arguments:
        accept: Who answers a request.
    """

    def __init__(self, accept: Callable[[Connection, Stream], Request]) -> None:
        self.streams: dict[int, Stream] = {}
        self.left = FIRST_WINDOW
        """How many bytes the client takes now, of all answers together."""
        self.frame_bytes = FRAME_BYTES
        self.is_full = False
        """Whether the client reads more slowly than it is written to."""
        self._accept = accept
        self._window = FIRST_WINDOW
        self._given = 0
        self._last = 0
        self._is_leaving = False
        self._decoder = Decoder(MAX_HEADER_BYTES)
        self._known: dict[bytes, Mapping[bytes, bytes]] = {}
        """Headers by their encoded form, good for the present table."""
        self._shrinking = b""
        self._begun: tuple[int, int, bytes] | None = None
        """Headers of which more frames follow: their stream, flags, and what has come."""
        self._rest = b""
        self._is_greeted = False
        self._parts: list[bytes] = []
        self._waiting = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        told = {
            Setting.MAX_CONCURRENT_STREAMS: MAX_STREAMS,
            Setting.INITIAL_WINDOW_SIZE: WINDOW_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: MAX_HEADER_BYTES,
        }
        settings = b"".join(
            number.to_bytes(2, "big") + value.to_bytes(4, "big") for number, value in told.items()
        )
        self.write(frame(FrameType.SETTINGS, 0, 0, settings))
        # Each stream has a limit; all together need none.
        self._give(LAST_WINDOW - FIRST_WINDOW)

    def connection_lost(self, exc: Exception | None) -> None:
        for stream in tuple(self.streams.values()):
            stream.request.cancelled()
        self.streams.clear()

    def leave(self) -> None:
        """Take no new requests; the client makes them on a new connection."""
        self._is_leaving = True
        self._say_goodbye(Code.NO_ERROR, "")

    def close(self) -> None:
        """End the connection when all that was written has been sent."""
        self.leave()
        self._flush()
        self.transport.close()

    def _say_goodbye(self, code: Code, reason: str) -> None:
        told = self._last.to_bytes(4, "big") + code.to_bytes(4, "big") + reason.encode()
        self.write(frame(FrameType.GOAWAY, 0, 0, told))

    # -- writing

    def write(self, data: bytes) -> None:
        """Send this with all else of the same turn of the loop."""
        if not self._parts:
            asyncio.get_running_loop().call_soon(self._flush)
        self._parts.append(data)
        self._waiting += len(data)
        if self._waiting > WRITE_BYTES:
            self._flush()

    def write_headers(self, id: int, headers: bytes, flags: int) -> None:
        """Send a block of headers, which fits into a frame."""
        if self._shrinking:
            headers, self._shrinking = self._shrinking + headers, b""
        self.write(frame(FrameType.HEADERS, flags, id, headers))

    def reset(self, id: int, code: Code) -> None:
        """End a stream at once."""
        self.write(frame(FrameType.RST_STREAM, 0, id, code.to_bytes(4, "big")))

    def _flush(self) -> None:
        parts, self._parts, self._waiting = self._parts, [], 0
        if parts and not self.transport.is_closing():
            self.transport.write(b"".join(parts))

    def pause_writing(self) -> None:
        self.is_full = True
        self.transport.pause_reading()  # what it asks would only be answered into memory

    def resume_writing(self) -> None:
        self.is_full = False
        self.transport.resume_reading()
        self._go_on()

    def _go_on(self) -> None:
        for stream in self.streams.values():
            stream.go_on()

    def _give(self, size: int) -> None:
        """Let the client send so much more, in all its requests together."""
        self.write(frame(FrameType.WINDOW_UPDATE, 0, 0, size.to_bytes(4, "big")))

    # -- reading

    def data_received(self, data: bytes) -> None:
        data = self._rest + data if self._rest else data
        place = 0
        try:
            if not self._is_greeted:
                if len(data) < len(PREFACE):
                    self._rest = data
                    return
                if not data.startswith(PREFACE):
                    raise Http2Error(Code.PROTOCOL_ERROR, "this is no HTTP/2")
                self._is_greeted, place = True, len(PREFACE)
            while len(data) - place >= _HEAD.size:
                high, low, kind, flags, id = _HEAD.unpack_from(data, place)
                size = high << 8 | low
                if size > FRAME_BYTES:
                    raise Http2Error(Code.FRAME_SIZE_ERROR, f"a frame of {size} bytes is too long")
                end = place + _HEAD.size + size
                if end > len(data):
                    break
                self._take(kind, flags, id & LAST_WINDOW, data[place + _HEAD.size : end])
                place = end
        except Http2Error as error:
            self._say_goodbye(error.code, str(error))
            self._flush()
            self.transport.close()
            return
        self._rest = data[place:]

    def _take(self, kind: int, flags: int, id: int, payload: bytes) -> None:
        if self._begun is not None and kind != FrameType.CONTINUATION:
            raise Http2Error(Code.PROTOCOL_ERROR, "headers are cut off")
        if kind == FrameType.DATA:
            self._take_data(flags, id, payload)
        elif kind == FrameType.HEADERS:
            payload = _unpadded(flags, payload)
            if flags & PRIORITY:
                payload = payload[5:]
            self._take_headers(flags, id, payload)
        elif kind == FrameType.CONTINUATION:
            if self._begun is None or self._begun[0] != id:
                raise Http2Error(Code.PROTOCOL_ERROR, "these headers have not begun")
            _, first_flags, begun = self._begun
            self._take_headers(first_flags | flags & END_HEADERS, id, begun + payload)
        elif kind in _SIZES:
            if len(payload) != _SIZES[kind]:
                raise Http2Error(Code.FRAME_SIZE_ERROR, f"a frame of kind {kind} has a wrong size")
            self._take_signal(kind, flags, id, payload)
        elif kind == FrameType.SETTINGS:
            if len(payload) % 6:
                raise Http2Error(Code.FRAME_SIZE_ERROR, "a setting is cut off")
            if not flags & ACK:
                for number, value in iter_unpack(">HI", payload):
                    self._set(number, value)
                self.write(frame(FrameType.SETTINGS, ACK, 0))
        elif kind == FrameType.PUSH_PROMISE:
            raise Http2Error(Code.PROTOCOL_ERROR, "clients push nothing")

    def _take_headers(self, flags: int, id: int, encoded: bytes) -> None:
        if len(encoded) > MAX_HEADER_BYTES:
            raise Http2Error(
                Code.ENHANCE_YOUR_CALM, f"headers exceed the limit of {MAX_HEADER_BYTES} bytes"
            )
        if not flags & END_HEADERS:
            self._begun = (id, flags, encoded)
            return
        self._begun = None
        headers = self._known.get(encoded) or self._decoded(encoded)
        stream = self.streams.get(id)
        if stream is None:
            if id <= self._last or self._is_leaving:
                return  # it crossed the end of its stream, or of the connection
            if not id & 1:
                raise Http2Error(Code.PROTOCOL_ERROR, f"{id} is no stream of a client's")
            self._last = id
            if len(self.streams) >= MAX_STREAMS:
                self.reset(id, Code.REFUSED_STREAM)
                return
            stream = self.streams[id] = Stream(self, id, headers, self._window)
            stream.request = self._accept(self, stream)
        if flags & END_STREAM:
            self._end(stream)

    def _decoded(self, encoded: bytes) -> Mapping[bytes, bytes]:
        """What a block of headers says."""
        try:
            headers = cast(Iterable[tuple[bytes, bytes]], self._decoder.decode(encoded, raw=True))
        except HPACKError as error:
            raise Http2Error(Code.COMPRESSION_ERROR, str(error)) from error
        found = dict(headers)
        if len(self._known) == MAX_KNOWN or not encoded or min(encoded) < 0x80:
            self._known.clear()  # only references leave the table as it is
        else:
            self._known[encoded] = found
        return found

    def _take_data(self, flags: int, id: int, payload: bytes) -> None:
        size = len(payload)
        self._given += size
        if self._given >= LAST_WINDOW // 2:
            self._give(self._given)
            self._given = 0
        stream = self.streams.get(id)
        if stream is None:
            if id > self._last and not self._is_leaving:
                raise Http2Error(Code.PROTOCOL_ERROR, f"stream {id} has not begun")
            return
        if stream.is_whole:
            raise Http2Error(Code.STREAM_CLOSED, f"stream {id} had ended")
        stream.received(size)
        if flags & PADDED:
            payload = _unpadded(flags, payload)
            stream.taken(size - len(payload))
        if payload:
            stream.request.data_received(payload)
        if flags & END_STREAM:
            self._end(stream)

    def _end(self, stream: Stream) -> None:
        if not stream.is_whole:
            stream.is_whole = True
            stream.request.eof_received()

    def _take_signal(self, kind: int, flags: int, id: int, payload: bytes) -> None:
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
        more = int.from_bytes(payload, "big") & LAST_WINDOW
        if id == 0:
            was_full = self.left <= 0
            self.left = _window(self.left + more)
            if was_full:
                self._go_on()
        elif stream is not None:
            stream.left = _window(stream.left + more)
            stream.go_on()

    def _set(self, number: int, value: int) -> None:
        if number == Setting.INITIAL_WINDOW_SIZE:
            for stream in self.streams.values():
                stream.left = _window(stream.left + value - self._window)
                stream.go_on()
            self._window = _window(value)
        elif number == Setting.MAX_FRAME_SIZE:
            self.frame_bytes = max(value, FRAME_BYTES)
        elif number == Setting.HEADER_TABLE_SIZE:
            self._shrinking = b"\x20"  # the next headers have to say that no table is used


_SIZES: dict[int, int] = {FrameType.RST_STREAM: 4, FrameType.PING: 8, FrameType.WINDOW_UPDATE: 4}


def _window(size: int) -> int:
    if size > LAST_WINDOW:
        raise Http2Error(Code.FLOW_CONTROL_ERROR, f"a window of {size} bytes is too large")
    return size


def _unpadded(flags: int, payload: bytes) -> bytes:
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise Http2Error(Code.PROTOCOL_ERROR, "there is more padding than frame")
    return payload[1 : len(payload) - payload[0]]
