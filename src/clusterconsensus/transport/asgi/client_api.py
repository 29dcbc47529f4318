"""Answers programs that are no members, as routes for any Starlette or FastAPI application.

``POST /_clusterc/<cluster>/<verb>`` does what ``calls`` describes, by the desk of the cluster's
participant here; ``GET`` serves for ``status``. The body is a JSON object with the fields of the
call, the answer is JSON. A failure is a ``calls.Failure`` with a within_file_limit status, and with
``Retry-After`` where the same call may succeed later.

Who asks, and for which cluster, is looked at before the body is read; ``origin_check`` tells what
pages
may ask.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.calls import Call, Permission
from clusterconsensus.errors import (
    ConsensusError,
    DeniedError,
    ElectionError,
    InvalidChangeError,
    MembershipError,
    MembershipPendingError,
    NotAppliedError,
    OutcomeUnknownError,
    OverloadedError,
    ParticipantClosedError,
    QueryError,
    ReadFailedError,
    RemovedError,
    SettingsError,
    SnapshotError,
)
from clusterconsensus.printable import printable
from clusterconsensus.transport.asgi.connection import caller_of, logger, names_of
from clusterconsensus.transport.asgi.origin_check import demand_no_page
from clusterconsensus.transport.base import ClientHandler
from clusterconsensus.transport.http import needs_extra
from clusterconsensus.transport.http.paths import (
    ACKED_HEADER,
    PREFIX,
    REQUEST_HEADER,
    SESSION_HEADER,
    TIMEOUT_HEADER,
    VERBS,
)
from clusterconsensus.transport.tls import Tls

try:
    from starlette.requests import ClientDisconnect, Request
    from starlette.responses import Response
    from starlette.routing import Route
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

RETRY_SECONDS = 1
"""What ``Retry-After`` says."""
MAX_BODY_BYTES = 16 * 1024 * 1024
LONG_BYTES = 256 * 1024
"""Reading a body of this size takes its time."""

EVERYTHING = frozenset(Permission)

_HEADERS: tuple[tuple[str, str, Callable[[str], object]], ...] = (
    (TIMEOUT_HEADER, "timeout_seconds", float),
    (SESSION_HEADER, "session", int),
    (REQUEST_HEADER, "number", int),
    (ACKED_HEADER, "acked_below", int),
)


class _BadRequestError(ConsensusError):
    """A request that is no call."""


class _TooLargeError(_BadRequestError):
    """A request with a body above the limit."""


class _UnknownClusterError(NotAppliedError):
    """The cluster is not served here, or not yet."""


_STATUS: dict[type[ConsensusError], int] = {
    _BadRequestError: 400,
    _TooLargeError: 413,
    DeniedError: 403,
    _UnknownClusterError: 404,
    MembershipPendingError: 504,
    MembershipError: 409,
    ElectionError: 409,
    RemovedError: 410,
    InvalidChangeError: 422,
    SettingsError: 422,
    OverloadedError: 429,
    NotAppliedError: 503,
    QueryError: 422,
    ReadFailedError: 503,
    SnapshotError: 503,
    OutcomeUnknownError: 504,
    **dict.fromkeys(calls.TROUBLE, 500),
    ConsensusError: 422,  # such as what a state's ``query`` refuses
}
"""By class; a subclass that is not named has the status of its base."""


class ClientApi:
    """Answers clients.

    Arguments:
        desk_of: The desk of a cluster's participant here, or None.
        tls: Tells which permissions the names in a client's certificate give. Without it everybody
            has all of them.
        max_body_bytes: The longest body.
    """

    def __init__(
        self,
        desk_of: Callable[[str], ClientHandler | None],
        *,
        tls: Tls | None = None,
        max_body_bytes: int = MAX_BODY_BYTES,
    ) -> None:
        self._desk_of = desk_of
        self._tls = tls
        self._max_body_bytes = max_body_bytes

    async def answer(self, request: Request, cluster: str, verb: str) -> Response:
        """Do what a request asks for."""
        try:
            kind = _asked(request, verb, self._tls)
            desk = self._desk_of(cluster)
            if desk is None:
                raise _UnknownClusterError(f"the cluster {cluster!r} is not served here")
            call = await _call(request, verb, kind, self._max_body_bytes)
            logger.debug("%s %s %.2000r", cluster, verb, call)
            found = await desk.answer(call, caller_of(request.scope))
            return _response(200, msgspec.json.encode(found))
        except ConsensusError as error:
            logger.debug("%s fails: %s", printable(f"{cluster} {verb}"), printable(error))
            return failed(error)
        except asyncio.CancelledError:  # the listener ends; raised, it would be logged as a defect
            return failed(ParticipantClosedError("the listener is closed"))


def client_routes(
    desk_of: Callable[[str], ClientHandler | None],
    *,
    tls: Tls | None = None,
    max_body_bytes: int = MAX_BODY_BYTES,
) -> list[Route]:
    """Routes that answer clients; the arguments are those of ``ClientApi``."""
    api = ClientApi(desk_of, tls=tls, max_body_bytes=max_body_bytes)

    async def answer(request: Request) -> Response:
        return await api.answer(request, **request.path_params)

    return [Route(f"{PREFIX}/{{cluster}}/{{verb}}", answer, methods=["GET", "POST"])]


def _asked(request: Request, verb: str, tls: Tls | None) -> type[Any]:
    """The kind of call that a request makes, if its sender may; the body is not read.

    Raises:
        ConsensusError: it makes none, or may not.
    """
    kind = VERBS.get(verb)
    if kind is None:
        raise _BadRequestError(f"{printable(verb, 100)!r} is none of {', '.join(VERBS)}")
    calls.demand(kind, EVERYTHING if tls is None else tls.permissions(names_of(request.scope)))
    demand_no_page(request.method, request.headers.raw)
    if request.method != "POST" and kind is not calls.Status:
        raise _BadRequestError(f"{verb!r} is asked by POST")
    return kind


async def _call(request: Request, verb: str, kind: type[Any], max_body_bytes: int) -> Call:
    """The call that a request makes.

    Raises:
        ConsensusError: its body or a header does not fit.
    """
    body = await _body(request, max_body_bytes)
    calls.demand_few(body)
    try:
        call: Call = msgspec.json.decode(body or b"{}", type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _BadRequestError(f"the body does not fit {verb!r}: {error}") from None
    if len(body) > LONG_BYTES:
        await asyncio.sleep(0)  # whoever leads is heard between two long pieces of work
    told = _told(request.headers, kind)
    return msgspec.structs.replace(call, **told) if told else call


async def _body(request: Request, max_body_bytes: int) -> bytes:
    body = bytearray()
    try:
        async for piece in request.stream():
            body += piece
            if len(body) > max_body_bytes:
                raise _TooLargeError(f"the body has more than {max_body_bytes} bytes")
    except ClientDisconnect:
        raise _BadRequestError("the client has gone") from None
    return bytes(body)


def _told(headers: Mapping[str, str], kind: type[Any]) -> dict[str, Any]:
    """The fields that are told by headers."""
    found: dict[str, Any] = {}
    for header, field, parse in _HEADERS:
        text = headers.get(header)
        if text is None or field not in kind.__struct_fields__:
            continue
        try:
            found[field] = parse(text)
        except ValueError:
            raise _BadRequestError(f"the header {header} is no number: {text!r}") from None
    return found


def failed(error: ConsensusError) -> Response:
    """The response that tells of an error."""
    told = calls.reason(error)
    status = next(_STATUS[kind] for kind in type(told).__mro__ if kind in _STATUS)
    headers = {"Retry-After": str(RETRY_SECONDS)} if told.retryable else None
    return _response(status, msgspec.json.encode(calls.failure(error)), headers)


def _response(status: int, body: bytes, headers: Mapping[str, str] | None = None) -> Response:
    return Response(body, status, headers, "application/json")
