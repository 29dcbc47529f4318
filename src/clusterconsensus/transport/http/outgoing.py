"""The sending side of the HTTP transport: one keep-alive connection per peer.

At most two pipelined requests are in flight. Messages queued meanwhile form the next request, so
under load there are few large requests; when idle, a message is sent immediately. A request that is
only waiting for replies completes when the next one arrives.

**Replies.** Most messages reply to another. If the request that carried the original is still open,
the reply travels in its response (``incoming``).

**Failure detection.** A server may close idle connections or restart, so a closed connection does
not prove that the process is down. The peer is redialed immediately, and a refusal does. For this
purpose a connection is also kept to members that only receive replies.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from http import HTTPStatus
from typing import cast
from urllib.parse import unquote

from clusterconsensus.transport.extras import needs_extra
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.http.bodies import (
    BATCH_PATH,
    CHECKSUM_HEADER,
    MEMBER_HEADER,
    PackedMessage,
    Reader,
    checksum,
    deliver,
    encode_request,
    find_impostor,
    max_body_bytes,
)
from clusterconsensus.transport.paths import path_of
from clusterconsensus.transport.peer import STABLE_SECONDS, Channel, Peer, SocketConnection
from clusterconsensus.transport.tls import names_in

try:
    import httptools
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

RESPONSE_SECONDS = 5.0
"""The base timeout of a request, after which the connection is reopened."""
SLOWEST_BYTES_PER_SECOND = 256 * 1024
"""The assumed minimum bandwidth, used to extend the timeout of large requests."""
MAX_HEAD_BYTES = 16 * 1024
MAX_IN_FLIGHT = 2
"""The maximum number of requests in flight."""


class Response:
    """An HTTP response that is being parsed."""

    def __init__(self) -> None:
        self.status = 0
        self.checksum = b""
        self.member_id = ""
        self.body = bytearray()
        self.is_last = False
        """Whether the server closes the connection after this response."""


class OutgoingConnection(SocketConnection, asyncio.Protocol):
    """An outgoing HTTP connection to a peer's server.

    Arguments:
        reader: Decodes the replies in responses. All connections of a transport share it.
    """

    def __init__(self, peer: Peer, reader: Reader) -> None:
        self._peer = peer
        self._endpoint = peer.endpoint
        self._loop = peer.endpoint.loop
        self._reader = reader
        self._limit = MAX_HEAD_BYTES + max_body_bytes(peer.endpoint.settings.max_message_bytes)
        self._parser = httptools.HttpResponseParser(self)
        self._response = Response()
        self._complete: list[Response] = []
        self._size = 0
        self._in_flight: deque[tuple[Channel, int]] = deque()
        """The channel and the size of each request in flight, oldest first."""
        self._is_scheduled = False
        self._closed: dict[int, Channel] = {}
        """Closed channels that may still have queued messages."""

    @property
    def _is_ready(self) -> bool:
        return self._peer.connection is self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.names = names_in(transport.get_extra_info("peercert"))
        # The first request is the handshake. Send an empty one if nothing is queued.
        if self._peer.register(self) and not self._send_next():
            trusted = (item for item in self._peer.channels.values() if self._is_trusted(item))
            self._send_request(next(trusted), ())

    def _is_trusted(self, channel: Channel) -> bool:
        return self._peer.is_trusted(self, channel)

    # Sending requests

    def open(self, channel: Channel) -> None:
        """Do nothing: each request names its cluster, so channels need no announcement."""

    def close(self, channel: Channel) -> None:
        if self._is_ready:
            self._closed[channel.number] = channel

    def wake(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)  # batch the messages of this loop iteration

    def _flush(self) -> None:
        """Send queued messages, up to the limit of requests in flight."""
        self._is_scheduled = False
        if not self._is_ready:
            return
        while len(self._in_flight) < MAX_IN_FLIGHT and self._send_next():
            pass
        if not self._peer.queue:
            self._closed.clear()
            if self._peer.is_finishing and not self._in_flight:
                self.transport.close()

    def _send_next(self) -> bool:
        """Send one channel's queued messages as a request. Return False if there are none."""
        while self._peer.queue:
            number, frames = self._peer.queue.take_from_next_channel()
            channel = self._peer.channels.get(number) or self._closed.pop(number, None)
            if channel is not None and self._is_trusted(channel):
                self._send_request(channel, cast(list[PackedMessage], frames))
                return True
            self._endpoint.counters.dropped_refused += len(frames)
        return False

    def _send_request(self, channel: Channel, messages: Sequence[PackedMessage]) -> None:
        cluster = channel.attachment.cluster
        type_name, body = encode_request(messages)
        head = (
            f"POST {path_of(cluster, type_name)} HTTP/1.1\r\n"
            f"Host: {self._peer.address}\r\n"
            "Content-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n"
            f"{CHECKSUM_HEADER}: {checksum(cluster, body)}\r\n\r\n"
        )
        self.transport.write(head.encode() + body)
        self._endpoint.counters.writes += 1
        self._in_flight.append((channel, len(body)))
        self._restart_timeout()

    def _restart_timeout(self) -> None:
        """Restart the response timeout, allowing time to transmit all requests in flight."""
        self.stop_timer()
        size = sum(size for _, size in self._in_flight)
        seconds = RESPONSE_SECONDS + size / SLOWEST_BYTES_PER_SECOND
        self.timer = self._loop.call_later(seconds, self._response_timeout)

    def _response_timeout(self) -> None:
        self._endpoint.counters.handshake_timeouts += not self._is_ready
        self._peer.abandon(self, "timed out waiting for a response", is_down=False)

    # Receiving responses

    def data_received(self, data: bytes) -> None:
        self._size += len(data)
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._peer.on_fault(self, FrameError(Fault.FOREIGN, f"not HTTP: {error}"))
            return
        complete, self._complete = self._complete, []
        for response in complete:
            self._on_response(response)
        if self._size > self._limit:
            detail = f"the response has more than {self._limit} bytes"
            self._peer.on_fault(self, FrameError(Fault.OVERSIZED, detail))

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == CHECKSUM_HEADER.lower().encode():
            self._response.checksum = value
        elif name.lower() == MEMBER_HEADER:
            self._response.member_id = unquote(value)

    def on_headers_complete(self) -> None:
        self._response.status = self._parser.get_status_code()

    def on_body(self, body: bytes) -> None:
        self._response.body += body

    def on_message_complete(self) -> None:
        self._response.is_last = not self._parser.should_keep_alive()
        self._complete.append(self._response)
        self._response = Response()
        self._size = 0

    def _on_response(self, response: Response) -> None:
        """Handle the response to the oldest request in flight."""
        if self.transport.is_closing():
            return
        try:
            if not self._in_flight:
                raise FrameError(Fault.MALFORMED, "received a response without a request")
            self._read(response, self._in_flight.popleft()[0])
        except FrameError as error:
            self._peer.on_fault(self, error)
            return
        self.stop_timer()
        if response.is_last:
            self._peer.on_graceful_close(self, STABLE_SECONDS)
            self.transport.abort()
            return
        if self._in_flight:
            self._restart_timeout()
        self._flush()

    def _read(self, response: Response, channel: Channel) -> None:
        peer = self._peer
        endpoint = self._endpoint
        body = bytes(response.body)
        if not response.checksum:
            excerpt = f"{response.status} {body[:80]!r}"
            raise FrameError(Fault.FOREIGN, f"the response is from another program: {excerpt}")
        if response.checksum.decode("latin-1") != checksum(channel.attachment.cluster, body):
            raise FrameError(Fault.CHECKSUM, "a response fails its checksum")
        if not self._is_ready:
            peer.activate(self)
        if response.status in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
            channel.on_accepted(response.member_id)
            if body:
                replies = self._reader.read(BATCH_PATH, body)
                if find_impostor(replies, endpoint.tls, self.names) is None:
                    deliver(channel.attachment, replies, proven=endpoint.tls is not None)
                else:
                    endpoint.counters.wrong_certificates += 1
            return
        reason = body.decode(errors="replace").strip()
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
            peer.refused(channel, reason)
        else:
            endpoint.log.warn(
                peer.address, f"status {response.status}", f"rejected a request: {reason}"
            )

    # Closing

    def finish(self) -> None:
        if self._is_ready:
            self._flush()
        # Otherwise the first request may carry the last messages, so wait for its response.

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle a closed connection by redialing, since the peer may still be running."""
        self.stop_timer()
        peer = self._peer
        if self._is_ready and not peer.is_finishing:
            self._endpoint.counters.connections_lost += 1
            if self._in_flight or peer.ready_seconds < STABLE_SECONDS:
                detail = f"the connection has ended: {exc or 'closed by the peer'}"
                peer.failed(self, detail, is_down=False, is_routine=True, must_redial=True)
            else:
                peer.on_graceful_close(self, 0.0)  # servers may close idle connections
        peer.lost(self, exc)
