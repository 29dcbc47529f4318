"""A connection to a peer over HTTP, which is kept: requests go out, responses come back.

There are at most two requests under way, one behind the other. What is sent meanwhile gathers, and
leaves as the next one: at load there are few requests with many messages, and without any a message
leaves at once. A request that only waits for its answers makes room for the one behind it.

**Answers.** Most messages are an answer to another. If the request that brought that one still
waits for its response, the answer travels in it (``incoming``).

**News (E13).** A server may close a connection that is idle, and may be restarted, so the end of
one does not tell that a process is gone. The next dial does: it is made at once, and is refused if
nobody is there. For that a connection is kept to every member that we answer, too.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Sequence
from http import HTTPStatus
from typing import cast

from clusterconsensus.transport.extras import needs_extra
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.http.bodies import (
    CHECKSUM_HEADER,
    SEVERAL,
    Piece,
    Reader,
    checksum,
    deliver,
    impostor,
    max_body_bytes,
    written,
)
from clusterconsensus.transport.http.paths import path_of
from clusterconsensus.transport.peer import STABLE_SECONDS, Channel, Connection, Peer
from clusterconsensus.transport.tls import names_in

try:
    import httptools
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

RESPONSE_SECONDS = 5.0
"""A peer that has not answered a request after this long is dialed again..."""
SLOWEST_BYTES_PER_SECOND = 256 * 1024
"""... if the request could have arrived at this pace."""
MAX_HEAD_BYTES = 16 * 1024
MAX_ASKED = 2
"""Requests under way at once."""


class Response:
    """What has come back so far."""

    def __init__(self) -> None:
        self.status = 0
        self.checksum = b""
        self.body = bytearray()
        self.is_last = False
        """The server closes the connection behind it."""


class OutgoingConnection(asyncio.Protocol, Connection):
    """A connection to a peer's server: requests go out, responses come back.

    Arguments:
        reader: Reads the answers in responses; shared by all connections of a transport.
    """

    transport: asyncio.Transport

    def __init__(self, peer: Peer, reader: Reader) -> None:
        self._peer = peer
        self._endpoint = peer.endpoint
        self._loop = peer.endpoint.loop
        self._reader = reader
        self._limit = MAX_HEAD_BYTES + max_body_bytes(peer.endpoint.settings.max_message_bytes)
        self._parser = httptools.HttpResponseParser(self)
        self._response = Response()
        self._whole: list[Response] = []
        self._size = 0
        self._asked: deque[Channel] = deque()
        """Whose requests wait for their responses, the oldest first."""
        self._is_scheduled = False
        self._closed: dict[int, Channel] = {}
        """Channels that are closed, and may have something waiting."""
        self._timer: asyncio.TimerHandle | None = None

    @property
    def _is_ready(self) -> bool:
        return self._peer.connection is self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.names = names_in(transport.get_extra_info("peercert"))
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # See who answers, with a request for nothing if nothing waits.
        if self._peer.reached(self) and not self._ask_next():
            leading = (item for item in self._peer.channels.values() if self._leads_to(item))
            self._ask(next(leading), ())

    def _leads_to(self, channel: Channel) -> bool:
        return self._peer.leads_to(self, channel)

    # Asking

    def open(self, channel: Channel) -> None:
        """Each request names its cluster."""

    def close(self, channel: Channel) -> None:
        if self._is_ready:
            self._closed[channel.number] = channel

    def wake(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)  # with what else is sent in this turn

    def _flush(self) -> None:
        """Make the next request, if not too many are under way."""
        self._is_scheduled = False
        if not self._is_ready:
            return
        while len(self._asked) < MAX_ASKED and self._ask_next():
            pass
        if not self._peer.queue:
            self._closed.clear()
            if self._peer.is_finishing and not self._asked:
                self.transport.close()

    def _ask_next(self) -> bool:
        """Make a request of what waits on one channel; False if nothing does."""
        while self._peer.queue:
            number, frames = self._peer.queue.take_turn()
            channel = self._peer.channels.get(number) or self._closed.pop(number, None)
            if channel is not None and self._leads_to(channel):
                self._ask(channel, cast(list[Piece], frames))
                return True
            self._endpoint.counters.dropped_refused += len(frames)
        return False

    def _ask(self, channel: Channel, pieces: Sequence[Piece]) -> None:
        cluster = channel.attachment.cluster
        word, body = written(pieces)
        head = (
            f"POST {path_of(cluster, word)} HTTP/1.1\r\n"
            f"Host: {self._peer.address}\r\n"
            "Content-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n"
            f"{CHECKSUM_HEADER}: {checksum(cluster, body)}\r\n\r\n"
        )
        self.transport.write(head.encode() + body)
        self._endpoint.counters.writes += 1
        self._asked.append(channel)
        self._wait(len(body))

    def _wait(self, size: int = 0) -> None:
        """Give the peer time for its next response, to a request of so many bytes."""
        self._stop_timer()
        seconds = RESPONSE_SECONDS + size / SLOWEST_BYTES_PER_SECOND
        self._timer = self._loop.call_later(seconds, self._response_timeout)

    def _response_timeout(self) -> None:
        self._endpoint.counters.handshake_timeouts += not self._is_ready
        self._peer.break_off(self, "has not answered a request in time", news=False)

    # Being answered

    def data_received(self, data: bytes) -> None:
        self._size += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._peer.on_fault(self, FrameError(Fault.FOREIGN, f"not HTTP: {error}"))
            return
        whole, self._whole = self._whole, []
        for response in whole:
            self._on_response(response)
        if self._size > self._limit:
            detail = f"a response of more than {self._limit} bytes"
            self._peer.on_fault(self, FrameError(Fault.OVERSIZED, detail))

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == CHECKSUM_HEADER.lower().encode():
            self._response.checksum = value

    def on_headers_complete(self) -> None:
        self._response.status = self._parser.get_status_code()

    def on_body(self, body: bytes) -> None:
        self._response.body += body

    def on_message_complete(self) -> None:
        self._response.is_last = not self._parser.should_keep_alive()
        self._whole.append(self._response)
        self._response = Response()
        self._size = 0

    def _on_response(self, response: Response) -> None:
        """The oldest request is answered."""
        if self.transport.is_closing():
            return
        try:
            if not self._asked:
                raise FrameError(Fault.MALFORMED, "a response to nothing")
            self._read(response, self._asked.popleft())
        except FrameError as error:
            self._peer.on_fault(self, error)
            return
        self._stop_timer()
        if response.is_last:
            self._peer.parted(self, STABLE_SECONDS)
            self.transport.abort()
            return
        if self._asked:
            self._wait()
        self._flush()

    def _read(self, response: Response, channel: Channel) -> None:
        peer, endpoint = self._peer, self._endpoint
        body = bytes(response.body)
        if not response.checksum:
            said = f"{response.status} {body[:80]!r}"
            raise FrameError(Fault.FOREIGN, f"another program answers: {said}")
        if response.checksum.decode("latin-1") != checksum(channel.attachment.cluster, body):
            raise FrameError(Fault.CHECKSUM, "a response fails its checksum")
        if not self._is_ready:
            peer.welcomed(self)
        if response.status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
            channel.is_taken()
            if body:
                answers = self._reader.read(SEVERAL, body)
                if impostor(answers, endpoint.tls, self.names) is None:
                    deliver(channel.attachment, answers, proven=endpoint.tls is not None)
                else:
                    endpoint.counters.wrong_certificates += 1
            return
        reason = body.decode(errors="replace").strip()
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
            peer.refused(channel, reason)
        else:
            endpoint.log.warn(
                peer.address, f"answers {response.status}", f"does not take a request: {reason}"
            )

    # Ending

    def finish(self) -> None:
        if self._is_ready:
            self._flush()
        # Otherwise the first request may have brought the last messages: wait for its response.

    def abort(self) -> None:
        self._stop_timer()
        self.transport.abort()

    def eof_received(self) -> bool:
        self.transport.abort()
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection ended, which may mean nothing: see the module's docstring."""
        self._stop_timer()
        peer = self._peer
        if self._is_ready and not peer.is_finishing:
            self._endpoint.counters.connections_lost += 1
            if self._asked or peer.ready_seconds < STABLE_SECONDS:
                detail = f"the connection has ended: {exc or 'closed by the peer'}"
                peer.failed(self, detail, news=False, is_usual=True, is_in_doubt=True)
            else:
                peer.parted(self, 0.0)  # it was idle, and a server need not wait for ever
        peer.lost(self, exc)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
