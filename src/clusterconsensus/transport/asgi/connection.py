"""One accepted HTTP connection: uvicorn's protocol with limits, and with the client's names.

uvicorn parses requests and runs the application. What it lacks is here: an end for a client that
is too slow, silent or talkative in any phase of a request, and the names in its certificate.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import select
import socket
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, cast

import msgspec

from clusterconsensus import calls
from clusterconsensus.transport.asgi.admission import Admission
from clusterconsensus.transport.extras import needs_extra
from clusterconsensus.transport.tls import (
    CONNECTION_SECONDS,
    caller_in,
    common_names_in,
    names_in,
)

try:
    import httptools
    from uvicorn.config import Config
    from uvicorn.protocols.http.httptools_impl import (
        STATUS_LINE,
        HttpToolsProtocol,
        RequestResponseCycle,
    )
    from uvicorn.server import ServerState
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

logger = logging.getLogger("clusterconsensus.http")

EXTENSION = "clusterconsensus"
"""The key in ``scope["extensions"]`` under which the listener tells of the client."""

MAX_HEAD_BYTES = 32 * 1024
"""The first line and the headers of a request; likewise what stands around a body in pieces."""
HEAD_SECONDS = 10.0
"""The time for these, and for the first one from the connection on."""
SLOWEST_BYTES_PER_SECOND = 16 * 1024
"""A body may take ``HEAD_SECONDS``, and as long as this pace allows..."""
BODY_SECONDS = 120.0
"""... but no longer than this, whatever its size."""
UNREAD_SECONDS = 20.0
"""A client that does not take its answer for this long is dropped."""
LINGER_SECONDS = 2.0
"""After a refusal the connection is closed by the client, or after this long."""


def names_of(scope: Mapping[str, Any]) -> frozenset[str]:
    """The DNS names in the certificate of the client that made a request; none without TLS, or
    behind a server that does not tell them."""
    told = (scope.get("extensions") or {}).get(EXTENSION) or {}
    return cast(frozenset[str], told.get("names", frozenset()))


def caller_of(scope: Mapping[str, Any]) -> str:
    """Who made a request, as its certificate says (``tls.caller_in``); empty where ``names_of``
    is."""
    told = (scope.get("extensions") or {}).get(EXTENSION) or {}
    return cast(str, told.get("caller", ""))


def on_next_request(scope: Mapping[str, Any], call: Callable[[], None] | None) -> None:
    """Have a function called as soon as the client's next request has arrived behind this one,
    which then had better be answered; None takes that back. Other servers than ours do not do it.
    """
    told = (scope.get("extensions") or {}).get(EXTENSION) or {}
    if "on_next_request" in told:
        told["on_next_request"](call)


def mark_endless(scope: Mapping[str, Any]) -> bool:
    """Tell the listener not to wait for this response when it stops. Returns False under another
    ASGI server, which cannot be told."""
    extension = (scope.get("extensions") or {}).get(EXTENSION) or {}
    if "mark_endless" not in extension:
        return False
    extension["mark_endless"]()
    return True


class HttpConnection(HttpToolsProtocol):
    """A connection that a client made.

    Arguments:
        config, state: uvicorn's.
        max_body_bytes: The longest body of a request.
        lifetime_seconds: After at most so long the next answer is the last one.
        admission: Decides whether it may stand, and whether each request is taken.
    """

    def __init__(
        self,
        config: Config,
        state: ServerState,
        app_state: dict[str, Any],
        max_body_bytes: int,
        lifetime_seconds: float,
        admission: Admission,
    ) -> None:
        super().__init__(config, state, app_state, asyncio.get_running_loop())
        self.logger = logger
        self.access_log = False
        self.due = self.loop.time() + HEAD_SECONDS
        """When the client must have done what it is expected to do now."""
        self.used_at = self.loop.time()
        """When its last request began, had arrived, or was answered."""
        self.is_member = False
        """Whether a member of a cluster speaks here."""
        self._max_body_bytes = max_body_bytes
        # Up to a tenth less, so that those made together do not all end together.
        self._ends_at = self.loop.time() + lifetime_seconds * random.uniform(0.9, 1)
        self._admission = admission
        self._extensions: dict[str, dict[object, object]] = {}
        self._on_next: Callable[[], None] | None = None
        self._around_bytes = 0
        """Of the request that is arriving: all that is not its body."""
        self._body_bytes = 0
        self._body_due = math.inf
        self._is_given = False
        """Whether the application has been given the request that is arriving."""
        self._refused = False
        self._endless: RequestResponseCycle | None = None
        self._unread_since = math.inf

    @property
    def is_busy(self) -> bool:
        """Whether a request is being answered."""
        cycle: RequestResponseCycle | None = self.cycle
        return cycle is not None and not cycle.response_complete

    @property
    def is_arriving(self) -> bool:
        """Whether its client has not sent the whole of that yet."""
        return self.is_busy and self.cycle.more_body

    @property
    def may_end(self) -> bool:
        """Whether no whole request would be left without its answer."""
        return not self.transport.is_closing() and (self.is_arriving or not self.is_busy)

    @property
    def has_news(self) -> bool:
        """Whether its client has sent something that is not read yet."""
        poll = select.poll()
        poll.register(self.transport.get_extra_info("socket").fileno(), select.POLLIN)
        return bool(poll.poll(0))

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        sock = transport.get_extra_info("socket")
        option = getattr(socket, "TCP_USER_TIMEOUT", None)
        if option is not None and sock.family != socket.AF_UNIX:
            # Below TLS an answer can wait of which the writing side hears nothing.
            sock.setsockopt(socket.IPPROTO_TCP, option, int(UNREAD_SECONDS * 1000))
        certificate = transport.get_extra_info("peercert")
        names = names_in(certificate)
        told: dict[object, object] = {
            "names": names,
            "caller": caller_in(common_names_in(certificate), names),
            "on_next_request": self._call_on_next,
            "mark_endless": self._mark_endless,
        }
        self._extensions = {EXTENSION: told}
        self._admission.enter(self)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._admission.leave(self)

    def _mark_endless(self) -> None:
        self._endless = self.cycle

    def _call_on_next(self, call: Callable[[], None] | None) -> None:
        self._on_next = call
        if self.pipeline and call is not None:
            call()

    # -- a request arrives

    def data_received(self, data: bytes) -> None:
        if self._refused:
            return
        self._unset_keepalive_if_required()
        if not self._around_bytes and math.isinf(self.due):
            self.due = self.loop.time() + HEAD_SECONDS
        self._around_bytes += len(data)
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            pass  # an upgrade is an offer, and we decline: the request is answered as it is
        except httptools.HttpParserError as error:
            self._refuse(HTTPStatus.BAD_REQUEST, f"not HTTP: {error}\n".encode())
        if self._around_bytes > MAX_HEAD_BYTES:
            self._too_long()

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self.scope["extensions"] = self._extensions
        self._body_bytes = 0
        self._is_given = False

    def on_headers_complete(self) -> None:
        length = len(self.url)
        for name, value in self.headers:
            length += len(name) + len(value)
            if name == b"content-length" and int(value) > self._max_body_bytes:
                self._too_large()
        if length > MAX_HEAD_BYTES:
            self._too_long()
        if self._refused:
            return
        if self.is_busy and self._on_next is not None:
            self._on_next()
        self.used_at = self.loop.time()
        self._body_due = self.used_at + BODY_SECONDS
        super().on_headers_complete()
        self._is_given = True
        if self.used_at >= self._ends_at:
            self._answer_last()
        reason = self._admission.ask(self)
        if reason is not None:
            told = msgspec.json.encode(calls.failure(reason))
            self._refuse(HTTPStatus.SERVICE_UNAVAILABLE, told, b"application/json")

    def on_body(self, body: bytes) -> None:
        if self._refused:
            return
        self._around_bytes -= len(body)
        self._body_bytes += len(body)
        self.due = min(self.due + len(body) / SLOWEST_BYTES_PER_SECOND, self._body_due)
        if self._body_bytes > self._max_body_bytes:
            self._too_large()
        else:
            super().on_body(body)

    def on_message_complete(self) -> None:
        if self._refused:
            return
        self._around_bytes = 0
        self._is_given = False
        self.used_at = self.loop.time()
        self.due = math.inf
        super().on_message_complete()

    def on_response_complete(self) -> None:
        self.used_at = self.loop.time()
        super().on_response_complete()

    def shutdown(self) -> None:
        """End when the request that is being answered has its answer; now, if there is none."""
        if self.is_busy and self.cycle is self._endless:
            self.transport.abort()
        elif self.is_busy and not self.cycle.response_started:
            self._answer_last()
        else:
            super().shutdown()

    def _answer_last(self) -> None:
        """End the connection behind the answer, and have the client told so in it. Who is not told
        may send a request that nobody reads."""
        self.cycle.default_headers = [*self.cycle.default_headers, (b"connection", b"close")]

    # -- a client that does not behave

    def expire(self, now: float) -> None:
        """Drop the connection if the client is late with what it is expected to do, or if its
        certificate was shown too long ago."""
        is_old = now > self._ends_at + CONNECTION_SECONDS  # with TLS, and busy ever since
        if is_old or now - self._unread_since > UNREAD_SECONDS:
            self.transport.abort()
        elif now > self.due:
            if self.flow.read_paused:
                self.due = now + HEAD_SECONDS  # it is the application that is slow
                self._body_due = now + BODY_SECONDS
            elif self._refused:
                self.transport.abort()
            else:
                self._refuse(HTTPStatus.REQUEST_TIMEOUT, b"the request did not arrive in time\n")

    def pause_writing(self) -> None:
        super().pause_writing()
        self._unread_since = self.loop.time()
        if not self.is_member:
            self._admission.on_blocked(self, self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        super().resume_writing()
        self._admission.on_drained(self)
        self._unread_since = math.inf

    def _too_long(self) -> None:
        self._refuse(
            HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE,
            b"more than %d bytes of headers\n" % MAX_HEAD_BYTES,
        )

    def _too_large(self) -> None:
        self._refuse(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            b"a body of more than %d bytes\n" % self._max_body_bytes,
        )

    def _refuse(
        self, status: HTTPStatus, told: bytes, kind: bytes = b"text/plain; charset=utf-8"
    ) -> None:
        """Answer the request that is arriving, unless it has its answer, and read no more. The
        client is left the time to take the answer: closing now would reset the connection under it.
        """
        if self._refused:
            return
        self._refused = True
        self.due = self.loop.time() + LINGER_SECONDS
        logger.debug("%s: refused with %d: %r", self.client, status, told)
        if self._is_given and not self.is_busy:
            return  # the application did not wait for the whole of it
        if self.is_busy:
            cycle = self.cycle
            if self.pipeline or cycle.response_started or not cycle.more_body:
                self.transport.abort()  # another answer is on its way
                return
            cycle.disconnected = True
            cycle.message_event.set()
        head = b"content-type: %s\r\ncontent-length: %d\r\nconnection: close\r\n\r\n"
        self.transport.write(STATUS_LINE[status] + head % (kind, len(told)) + told)
