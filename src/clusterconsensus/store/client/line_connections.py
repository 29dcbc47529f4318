"""A client's ends of a line: one kind for its event loop, and one for a calling thread.

``ask`` returns a response, and reports no errors: a request that was not sent counts as refused,
and one without a response as unknown.
"""

from __future__ import annotations

import asyncio
import errno
import math
import select
import socket
import ssl
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Self, cast

from clusterconsensus.client.upgrade import CHUNK_BYTES, Cipher, Upgraded, UpgradedSocket
from clusterconsensus.store import line
from clusterconsensus.transport.paths import UNIX_PREFIX

IDLE_SECONDS = 30.0
"""A TCP connection that was idle for longer is not used: a server or a proxy may be closing it."""

_NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)
_BROKEN = (
    *(errno.EPIPE, errno.ECONNRESET, errno.ECONNABORTED, errno.ECONNREFUSED, errno.ENOTCONN),
    *(errno.EAGAIN, errno.ENOBUFS, errno.ETIMEDOUT),
    *(errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN, errno.ENETRESET),
)
"""The errors of a connection whose member has gone, is unreachable, or does not read."""


class LineConnection(ABC):
    """One connection to a member."""

    def __init__(self, address: str, cipher: Cipher | None) -> None:
        self.address = address
        self.is_local = address.startswith(UNIX_PREFIX)
        """Whether it is a Unix socket, which cannot break without notice."""
        self.waited_seconds = 0.0
        """How long the ``ask`` that has just returned took."""
        self.is_at_follower = False
        """Whether the latest ``ask`` sent a change to a member that is not the master."""
        self._cipher = cipher
        self._idle_seconds = math.inf if self.is_local else IDLE_SECONDS
        """How long the connection stays usable without a response."""

    @classmethod
    @abstractmethod
    async def adopt(cls, address: str, upgraded: Upgraded) -> Self:
        """Take over a connection, in the event loop; raises ``OSError``."""

    @abstractmethod
    def is_usable(self) -> bool:
        """Return whether it is open, and has responded recently."""

    @abstractmethod
    async def ask(self, request: line.Request, seconds: float, max_seconds: float = 0.0) -> bytes:
        """Send a request, and wait ``seconds`` for its response.

        Each part of an incomplete response renews the wait, up to ``max_seconds`` in total.
        """

    @abstractmethod
    def retire(self) -> None:
        """Close once no request is in flight."""

    @abstractmethod
    def abort(self) -> None:
        """Close now, and end the requests in flight."""


class LoopConnection(LineConnection, asyncio.Protocol):
    """A connection that the tasks of an event loop share."""

    _transport: asyncio.Transport

    def __init__(self, address: str, cipher: Cipher | None = None) -> None:
        super().__init__(address, cipher)
        self._loop = asyncio.get_running_loop()
        self._received_at = self._loop.time()
        """When data last arrived."""
        self._buffer = bytearray()
        self._waiting: dict[int, asyncio.Future[tuple[bool, bytes]]] = {}
        """By request id, the future of the response: whether a follower sent it, and its body."""
        self._last_id = 0
        self._is_retired = False
        """Whether the connection closes once no request is in flight."""

    @classmethod
    async def adopt(cls, address: str, upgraded: Upgraded) -> Self:
        await upgraded.attach(connection := cls(address, upgraded.cipher))
        return connection

    def is_usable(self) -> bool:
        is_recent = self._loop.time() - self._received_at < self._idle_seconds
        return is_recent and not (self._is_retired or self._transport.is_closing())

    def retire(self) -> None:
        self._is_retired = True
        if not self._waiting:
            self._transport.abort()

    def abort(self) -> None:
        self._transport.abort()

    async def ask(self, request: line.Request, seconds: float, max_seconds: float = 0.0) -> bytes:
        """Send a request, and wait for its response.

        Returns ``REFUSED`` if the request was not sent, and ``UNKNOWN`` if it got no response
        within ``seconds``. A response that arrives in parts may take up to ``max_seconds``.
        """
        id = self._last_id + 1
        self._last_id = id
        transport = self._transport
        began = self._loop.time()
        # The caller reads these two after the call: its duration, and whether a follower responded.
        self.waited_seconds = 0.0
        self.is_at_follower = False
        # ``line.frame`` returns no bytes if the request is too large or cannot be encoded.
        if transport.is_closing() or not (data := line.frame(id, request)):
            return line.REFUSED
        try:
            transport.write(self._cipher.encrypt(data) if self._cipher else data)
        except ssl.SSLError:
            transport.abort()
            return line.REFUSED
        response: asyncio.Future[tuple[bool, bytes]] = self._loop.create_future()
        self._waiting[id] = response
        # The timeout gets the time of the latest data, to see whether any has arrived since.
        timer = self._loop.call_later(
            seconds, self._on_timeout, id, self._received_at, seconds, began + max_seconds
        )
        try:
            # A member that leaves this much unread is frozen. Aborting ends the wait below.
            if transport.get_write_buffer_size() > line.MAX_RESPONSE_BYTES:
                transport.abort()
            self.is_at_follower, body = await response
            self.waited_seconds = self._loop.time() - began
            return body
        finally:
            timer.cancel()
            self._waiting.pop(id, None)
            if self._is_retired:
                self.retire()  # closes the connection if this was its last request

    def _on_timeout(self, id: int, received_at: float, seconds: float, deadline: float) -> None:
        """End a timed-out request with an unknown outcome, unless a response is still arriving.

        ``received_at`` is the value that ``self._received_at``, the time of the latest data, had
        when the timer started. While a response arrives in parts, the wait is extended to
        ``seconds`` after the latest part, but not beyond ``deadline``.
        """
        if id not in self._waiting:  # the request has ended, which cancels only its first timer
            return
        renewed_until = min(self._received_at + seconds, deadline)
        if received_at == self._received_at:
            # Nothing at all has arrived. TCP can break without notice, so send no more requests.
            self._is_retired = True
        elif self._buffer and renewed_until > self._loop.time():
            self._loop.call_at(
                renewed_until, self._on_timeout, id, self._received_at, seconds, deadline
            )
            return
        self._on_response(id, line.UNKNOWN)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        for id in tuple(self._waiting):
            self._on_response(id, line.UNKNOWN)

    def data_received(self, data: bytes) -> None:
        """Pass each complete frame to its request. Close on corrupt data or at the end of TLS."""
        self._received_at = self._loop.time()
        cipher = self._cipher
        try:
            self._buffer += cipher.decrypt(data) if cipher else data
            frames = line.take_frames(self._buffer, line.MAX_RESPONSE_BYTES)
        except ssl.SSLError:
            frames = None  # as for a corrupt frame
        for id, body in frames or ():
            self._on_response(id, body)
        if frames is None or (cipher and cipher.has_ended):
            self._transport.abort()

    def _on_response(self, id: int, body: bytes) -> None:
        response = self._waiting.pop(id & ~line.FROM_FOLLOWER, None)
        if response is not None and not response.done():
            response.set_result((id >= line.FROM_FOLLOWER, body))


class ThreadConnection(LineConnection):
    """A connection for one thread at a time. It blocks instead of suspending.

    A signal handler can raise at any point. Nothing has to be undone then: only a complete
    response makes the connection available to the next request. The last reference closes the
    socket, so that no thread is left with a descriptor that has been reused.
    """

    def __init__(self, address: str, sock: socket.socket, cipher: Cipher | None = None) -> None:
        super().__init__(address, cipher)
        self._socket: socket.socket | None = sock
        self._readable = select.poll()
        self._readable.register(sock, select.POLLIN)
        self._usable_until = time.monotonic() + self._idle_seconds
        """Minus infinity during a request, and permanently after one without a response."""

    @classmethod
    async def adopt(cls, address: str, upgraded: Upgraded) -> Self:
        assert isinstance(upgraded, UpgradedSocket)  # simulated clients have no threads
        return cls(address, upgraded.socket, upgraded.cipher)

    def is_usable(self) -> bool:
        # Input without a request means that the member has closed the connection. Unlike a Unix
        # socket, TCP would still accept a change, whose outcome would then be unknown.
        is_recent = time.monotonic() < self._usable_until
        return is_recent and (self.is_local or not self._readable.poll(0))

    def retire(self) -> None:
        """Do nothing: the thread that uses the connection holds the last reference."""

    def abort(self) -> None:
        sock = self._socket
        self._socket = None
        if sock is not None:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)  # wakes the thread that waits for a response

    async def ask(self, request: line.Request, seconds: float, max_seconds: float = 0.0) -> bytes:
        """Send a request, and block until its response arrives.

        Returns ``REFUSED`` if the request was not sent in full, and ``UNKNOWN`` if it got no
        response within ``seconds``. The connection is then not used again. A response that arrives
        in parts may take up to ``max_seconds``.
        """
        sock = self._socket
        cipher = self._cipher
        began = time.monotonic()
        # The caller reads these two after the call: its duration, and whether a follower responded.
        self.waited_seconds = 0.0
        self.is_at_follower = False
        has_unanswered_request = self._usable_until < 0  # an earlier call left it at -inf
        # Only one request is in flight at a time, so its id is always 0.
        if sock is None or has_unanswered_request or not (data := line.frame(0, request)):
            return line.REFUSED
        # Unusable until a response arrives, so that an interrupt leaves nothing to undo.
        self._usable_until = -math.inf
        failure = line.REFUSED  # what to return if no response arrives
        deadline = began + seconds
        buffer = bytearray()
        try:
            data = cipher.encrypt(data) if cipher else data
            sent = sock.send(data, _NO_SIGPIPE)
            while sent < len(data) and _becomes_writable(sock, deadline):
                sent += sock.send(data[sent:], _NO_SIGPIPE)
            if sent == len(data):  # otherwise the member ignores the incomplete frame
                failure = line.UNKNOWN
                while self._readable.poll(1000 * max(0.0, deadline - time.monotonic())):
                    chunk = sock.recv(CHUNK_BYTES)
                    buffer += cipher.decrypt(chunk) if cipher else chunk
                    frames = line.take_frames(buffer, line.MAX_RESPONSE_BYTES)
                    if frames:
                        self.waited_seconds = time.monotonic() - began
                        frame_id, body = frames[0]  # a follower sets the id's highest bit
                        self.is_at_follower = frame_id >= line.FROM_FOLLOWER
                        if not (cipher and cipher.has_ended):
                            self._usable_until = began + self._idle_seconds
                        return body
                    # The data is corrupt, or the member has closed the connection.
                    if frames is None or not chunk or (cipher and cipher.has_ended):
                        break
                    # A part of the response has arrived, which renews the wait.
                    deadline = max(deadline, min(time.monotonic() + seconds, began + max_seconds))
        except OSError as error:
            # A deeper traceback shows that Python code has raised the error, not the socket itself.
            # An error of TLS, or a network error from a wrapper of the socket, ends the request as
            # usual. Any other comes from a signal handler, and must reach the caller.
            if error.__traceback__ and error.__traceback__.tb_next:
                if error.errno not in _BROKEN and not isinstance(error, ssl.SSLError):
                    raise
                # A signal handler may have raised even this error, at any point.
                failure = line.UNKNOWN  # the frame may have been sent just before
        self._socket = None
        self.waited_seconds = time.monotonic() - began
        return failure


def _becomes_writable(sock: socket.socket, deadline: float) -> bool:
    writable = select.poll()
    writable.register(sock, select.POLLOUT)
    return bool(writable.poll(1000 * max(0.0, deadline - time.monotonic())))
