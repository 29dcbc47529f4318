"""A client's ends of a line: one for its event loop, and one for each calling thread.

``ask`` returns a response, and reports no errors: a request that was not sent counts as refused,
and one without a response as unknown.
"""

from __future__ import annotations

import asyncio
import errno
import math
import select
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import cast

from clusterconsensus.store import line
from clusterconsensus.transport.forking import drop_at_fork
from clusterconsensus.transport.sockets import open_transport
from clusterconsensus.transport.unix_paths import call_with_path

RECONNECT_SECONDS = 1.0
"""The least time between two attempts to connect. A member of an earlier version has no line."""
CHUNK_BYTES = 64 * 1024

_NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)
_BROKEN = (errno.EPIPE, errno.ECONNRESET, errno.ENOTCONN, errno.EAGAIN, errno.ENOBUFS)
"""The errors of a connection whose member has gone, or does not read."""


class _Socket(socket.socket):
    """A socket that may be dropped without ``close``, as an interrupted thread does."""

    def __del__(self) -> None:
        self.close()


def _connect(path: str) -> socket.socket:
    sock = _Socket(socket.AF_UNIX)
    drop_at_fork(sock)
    sock.setblocking(False)
    call_with_path(sock.connect, path)  # a Unix socket connects or fails at once
    return sock


async def open_line(path: str, protocol: asyncio.Protocol) -> None:
    """Connect a protocol to the line at a path; raises ``OSError``."""
    opener = asyncio.get_running_loop().create_unix_connection
    await open_transport(opener, protocol, _connect(path))


class LoopLine(asyncio.Protocol):
    """A connection that the tasks of an event loop share. It connects in the background."""

    def __init__(self, connect: Callable[[asyncio.Protocol], Awaitable[None]]) -> None:
        self._open = connect
        self._transport: asyncio.Transport | None = None
        self._opening: asyncio.Task[None] | None = None
        self._connect_at = -math.inf
        self._buffer = bytearray()
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._last_id = 0

    def is_ready(self) -> bool:
        """Return whether it is connected. If not, begin to connect."""
        if self._transport is not None:
            return not self._transport.is_closing()
        if asyncio.get_running_loop().time() >= self._connect_at:
            self._connect_at = math.inf
            self._opening = asyncio.create_task(self._connect(), name="store line")
        return False

    async def _connect(self) -> None:
        with suppress(OSError):
            await self._open(self)
        self._connect_at = asyncio.get_running_loop().time() + RECONNECT_SECONDS

    async def ask(self, request: line.Request, seconds: float) -> bytes:
        """Send a request, and wait for its response."""
        id = self._last_id = self._last_id + 1
        transport = self._transport
        if transport is None or transport.is_closing() or not (data := line.frame(id, request)):
            return line.REFUSED
        transport.write(data)
        loop = asyncio.get_running_loop()
        response: asyncio.Future[bytes] = loop.create_future()
        self._waiting[id] = response
        timer = loop.call_later(seconds, self._on_response, id, line.UNKNOWN)
        try:
            if transport.get_write_buffer_size() > line.MAX_RESPONSE_BYTES:  # a frozen member
                transport.abort()
            return await response
        finally:
            timer.cancel()
            self._waiting.pop(id, None)

    async def aclose(self) -> None:
        """Close the connection, and end the requests in flight."""
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.wait([self._opening])
        if self._transport is not None:
            self._transport.abort()
            await asyncio.sleep(0)  # the socket is closed in the next iteration

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._buffer.clear()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        for id in tuple(self._waiting):
            self._on_response(id, line.UNKNOWN)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        frames = line.take_frames(self._buffer, line.MAX_RESPONSE_BYTES)
        if frames is None and self._transport is not None:
            self._transport.abort()
        for id, body in frames or ():
            self._on_response(id, body)

    def _on_response(self, id: int, body: bytes) -> None:
        response = self._waiting.pop(id, None)
        if response is not None and not response.done():
            response.set_result(body)


class ThreadLine:
    """A connection for one thread at a time. It blocks instead of suspending.

    A signal handler can raise at any point. Nothing has to be undone then: only a complete
    response makes the socket available to the next request.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._socket: socket.socket | None = None
        self._is_idle = False
        self._connect_at = -math.inf

    def is_ready(self) -> bool:
        """Return whether it is connected, after trying to connect if necessary."""
        if not self._is_idle and (now := time.monotonic()) >= self._connect_at:
            try:
                self._socket = _connect(self._path)
                self._is_idle = True
            except OSError as error:
                if error.errno is None or isinstance(error, TimeoutError):
                    raise  # from a signal handler: a non-blocking Unix socket never times out
            self._connect_at = now + RECONNECT_SECONDS
        return self._is_idle

    async def ask(self, request: line.Request, seconds: float) -> bytes:
        """Send a request, and block until its response arrives."""
        sock = self._socket
        if sock is None or not (data := line.frame(0, request)):
            return line.REFUSED
        self._is_idle, failure = False, line.REFUSED
        deadline, buffer = time.monotonic() + seconds, bytearray()
        try:
            if sock.send(data, _NO_SIGPIPE) == len(data):  # a member ignores a part of a frame
                failure = line.UNKNOWN
                readable = select.poll()
                readable.register(sock, select.POLLIN)
                while readable.poll(1000 * max(0.0, deadline - time.monotonic())):
                    buffer += (chunk := sock.recv(CHUNK_BYTES))
                    frames = line.take_frames(buffer, line.MAX_RESPONSE_BYTES)
                    if frames:
                        self._is_idle = True
                        return frames[0][1]
                    if frames is None or not chunk:
                        break
        except OSError as error:
            # A further frame is a signal handler's, or that of a tracing tool's wrapper.
            if error.__traceback__ and error.__traceback__.tb_next:
                if error.errno not in _BROKEN:
                    raise
                failure = line.UNKNOWN  # a handler can raise this too, after the frame was sent
        self._socket = None
        return failure

    def close(self) -> None:
        """Wake the thread that waits for a response. The last user's reference closes the socket,
        so that no thread is left with a descriptor that has been reused."""
        sock, self._socket = self._socket, None
        if sock is not None:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
