"""The receiving side: requests of other members, answered with what they lead to.

A message often leads to another one that goes back: an ``accept`` to an ``accepted``. A request
with such a message waits for that, for a short time, and takes it along in its response. So a
person with ``curl`` sees what a member answers, and the answer needs no request of its own. What
takes longer than ``ANSWER_SECONDS``, or needs others to take part, comes by one. When another
request arrives behind one that waits, that one ends, and the answer goes with the later.

Who asks comes before what: a request is refused with 403 if its sender's certificate speaks for no
member or a page has sent it, and with 404 if the cluster is not attached here, before its body is
read. Then it is refused with 403 if the certificate speaks for another member than the one that
speaks in it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sized
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import DeniedError
from clusterconsensus.printable import printable
from clusterconsensus.transport.asgi.connection import names_of, on_next_request
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.asgi.origin_check import demand_no_page
from clusterconsensus.transport.endpoint import Attachment, Endpoint
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.http.bodies import (
    CHECKSUM_HEADER,
    NO_CHECKSUM,
    SEVERAL,
    Delivery,
    Piece,
    Reader,
    checksum,
    deliver,
    impostor,
    listed,
    max_body_bytes,
)
from clusterconsensus.transport.http.json_messages import WORDS
from clusterconsensus.transport.peer import Channel

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

logger = logging.getLogger("clusterconsensus.http")

ANSWER_SECONDS = 0.02
"""A request waits this long for its answers: for a sync of a quick disk, not of a slow one."""
LOGGED_BYTES = 2000
"""Of a body, in the log."""

ANSWERED = frozenset(("probe", "prepare", "promisepull", "accept", "identify", "start"))
"""What a member answers by itself."""
ANSWERS = frozenset(
    (b"probereply", b"promise", b"promisepart", b"accepted", b"reject", b"identity", b"snapshotack")
)

PATHS = frozenset((SEVERAL, *WORDS.values()))
"""The last parts of the paths that are for members."""


class _WaitingRequest:
    """A request that waits for its answers."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.answers: list[Piece] = []
        self.answered = loop.create_future()

    def end(self) -> None:
        """Wait no longer."""
        if not self.answered.done():
            self.answered.set_result(None)


class HttpServer:
    """Answers members.

    Arguments:
        reader: Reads what they send.
        listener: Where they connect to; None if another server runs the application.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        reader: Reader,
        listener: Listener | None,
    ) -> None:
        self._endpoint = endpoint
        self._counters = endpoint.counters
        self._reader = reader
        self._listener = listener
        self._limit = max_body_bytes(endpoint.settings.max_message_bytes)
        self._waiting: dict[tuple[str, Member], _WaitingRequest] = {}
        """By cluster and who asks."""

    @property
    def connections(self) -> Sized:
        """Those that stand."""
        return () if self._listener is None else self._listener.connections

    async def start(self) -> str:
        """Listen, and return the address with the port that is really used."""
        if self._listener is None:
            return self._endpoint.address
        await self._listener.start()
        return self._listener.address

    async def stop(self) -> None:
        """Stop to listen."""
        for waiting in self._waiting.values():
            waiting.end()
        if self._listener is not None:
            await self._listener.stop()

    def attached(self, attachment: Attachment) -> None:
        """Nothing is known of who was refused: they ask again."""

    def detached(self, attachment: Attachment) -> None:
        """Requests for the cluster are refused from now on."""

    def answer(self, channel: Channel, piece: Piece) -> bool:
        """Let a message travel in the response to a request of its receiver; False if none waits
        for it."""
        waiting = self._waiting.get((channel.attachment.cluster, channel.member))
        if waiting is None or piece[0] not in ANSWERS:
            return False
        waiting.answers.append(piece)
        waiting.end()  # after this turn of the loop, so that the rest of it comes along
        return True

    async def handle(
        self, scope: Scope, receive: Receive, send: Send, cluster: str, word: str
    ) -> None:
        """Answer one request."""
        body = b""
        try:
            attachment = self._admit(scope, cluster)
            body = await self._body(scope, receive, cluster)
            status, answer = await self._answer(scope, attachment, word, body)
        except FrameError as error:
            self._counters.fault(error.fault)
            status, answer = HTTPStatus.BAD_REQUEST, error.detail.encode()
        except _RefusedError as error:
            self._counters.refusals_sent += 1
            status, answer = error.status, str(error).encode()
        if status >= HTTPStatus.BAD_REQUEST:
            host = (scope.get("client") or "?")[0]
            told = answer.decode(errors="replace")
            log = self._endpoint.log
            tell = log.note if status is HTTPStatus.NOT_FOUND else log.warn
            tell(host, f"request {status.value}", f"refused: {told}")
        if logger.isEnabledFor(logging.DEBUG):
            logger.debug(
                "%s %s %s -> %d %s",
                printable(cluster),
                word,
                _shown(body),
                status,
                _shown(answer),
            )
        await respond(send, cluster, status, answer)

    def _admit(self, scope: Scope, cluster: str) -> Attachment:
        """The cluster that a request is for, if its sender may speak to it at all.

        Raises:
            _RefusedError: it may not, or the cluster is not here.
        """
        try:
            demand_no_page(scope["method"], scope["headers"])
        except DeniedError as error:
            raise _RefusedError(HTTPStatus.FORBIDDEN, str(error)) from None
        tls = self._endpoint.tls
        if tls is not None and tls.name_shown(names_of(scope), "") is None:
            self._counters.wrong_certificates += 1
            raise _RefusedError(HTTPStatus.FORBIDDEN, "the certificate speaks for no member")
        attachment = self._endpoint.attachments.get(cluster)
        if attachment is None:
            raise _RefusedError(
                HTTPStatus.NOT_FOUND, f"the cluster {cluster!r} is not attached here"
            )
        return attachment

    async def _body(self, scope: Scope, receive: Receive, cluster: str) -> bytes:
        """The whole body of a request.

        Raises:
            FrameError: it is too large, or damaged.
        """
        pieces: list[bytes] = []
        size, more = 0, True
        while more:
            message = await receive()
            if message["type"] == "http.disconnect":
                raise FrameError(Fault.TRUNCATED, "the sender has gone")
            piece: bytes = message.get("body", b"")
            pieces.append(piece)
            size += len(piece)
            if size > self._limit:
                raise FrameError(Fault.OVERSIZED, f"a body of more than {self._limit} bytes")
            more = message.get("more_body", False)
        body = b"".join(pieces)
        name = CHECKSUM_HEADER.lower().encode()
        told = next((value.decode() for key, value in scope["headers"] if key == name), None)
        if told is None:
            raise FrameError(
                Fault.CHECKSUM,
                f"a request needs the header {CHECKSUM_HEADER}: {NO_CHECKSUM}, or a checksum",
            )
        if told not in (NO_CHECKSUM, checksum(cluster, body)):
            raise FrameError(Fault.CHECKSUM, "a request fails its checksum")
        return body

    async def _answer(
        self, scope: Mapping[str, Any], attachment: Attachment, word: str, body: bytes
    ) -> tuple[HTTPStatus, bytes]:
        deliveries = self._reader.read(word, body)
        cluster = attachment.cluster
        tls = self._endpoint.tls
        stranger = impostor(deliveries, tls, names_of(scope))
        if stranger is not None:
            self._counters.wrong_certificates += 1
            raise _RefusedError(
                HTTPStatus.FORBIDDEN, f"the certificate does not speak for {stranger.id!r}"
            )
        waiting = self._ask(cluster, deliveries)
        for address in {delivery.source.address for delivery in deliveries}:
            self._endpoint.heard_from(address)
        deliver(attachment, deliveries, proven=tls is not None)
        if waiting is None:
            return HTTPStatus.NO_CONTENT, b""
        key = cluster, deliveries[0].source
        timer = self._endpoint.loop.call_later(ANSWER_SECONDS, waiting.end)
        on_next_request(scope, waiting.end)
        try:
            await waiting.answered
        finally:
            on_next_request(scope, None)
            timer.cancel()
            if self._waiting.get(key) is waiting:
                del self._waiting[key]
        if waiting.answers:
            return HTTPStatus.OK, listed(waiting.answers)
        return HTTPStatus.NO_CONTENT, b""

    def _ask(self, cluster: str, deliveries: Iterable[Delivery]) -> _WaitingRequest | None:
        """Begin to wait for answers, if there will be any."""
        for delivery in deliveries:
            if delivery.word in ANSWERED:
                key = cluster, delivery.source
                if key in self._waiting:
                    self._waiting[key].end()
                waiting = self._waiting[key] = _WaitingRequest(self._endpoint.loop)
                return waiting
        return None


def _shown(body: bytes) -> str:
    """The beginning of a body, for the log."""
    return printable(body[:LOGGED_BYTES].decode(errors="replace"), LOGGED_BYTES)


async def respond(send: Send, cluster: str, status: HTTPStatus, answer: bytes) -> None:
    """Answer a request of a member."""
    kind = b"application/json" if status == HTTPStatus.OK else b"text/plain; charset=utf-8"
    headers = [
        (b"content-type", kind),
        (CHECKSUM_HEADER.lower().encode(), checksum(cluster, answer).encode()),
    ]
    if status == HTTPStatus.BAD_REQUEST:
        headers.append((b"connection", b"close"))  # who knows what else was damaged
    if status != HTTPStatus.NO_CONTENT:
        headers.append((b"content-length", b"%d" % len(answer)))
    await send({"type": "http.response.start", "status": status.value, "headers": headers})
    await send({"type": "http.response.body", "body": answer})


class _RefusedError(Exception):
    """A request that is not taken."""

    def __init__(self, status: HTTPStatus, detail: str) -> None:
        super().__init__(detail)
        self.status = status
