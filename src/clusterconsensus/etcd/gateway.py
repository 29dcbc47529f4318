"""The calls as JSON over HTTP, in the form of etcd's gateway.

A body may hold several documents where a call takes a stream. A stream of answers has one document
in each chunk, because some clients read them so.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from json import JSONDecoder
from typing import Any

import msgspec
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from clusterconsensus.errors import DeniedError
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import HTTP_STATUS, Code, EtcdError, invalid
from clusterconsensus.etcd.maintenance import VERSION
from clusterconsensus.etcd.methods import Method

Demand = Callable[[Method, Request], None]
PREFIXES = ("/v3", "/v3beta")

_decode = JSONDecoder().raw_decode
_encode = msgspec.json.Encoder().encode


def application(node: Backend, methods: list[Method], demand: Demand) -> Starlette:
    """All calls, and the two questions that clients and load balancers ask first."""
    routes = [
        Route("/version", _version),
        Route("/health", _health(node)),
    ]
    for method in methods:
        for path in method.json:
            for prefix in PREFIXES:
                answer = _answer(method, demand)
                routes.append(Route(prefix + path, answer, methods=["POST"]))
    return Starlette(routes=routes)


async def _version(request: Request) -> Response:
    return _json({"etcdserver": VERSION, "etcdcluster": VERSION})


def _health(node: Backend) -> Callable[[Request], Awaitable[Response]]:
    async def health(request: Request) -> Response:
        leads = node.store.participant.has_master
        return _json({"health": "true" if leads else "false"}, 200 if leads else 503)

    return health


def _json(content: Any, status: int = 200) -> Response:
    return Response(_encode(content), status, media_type="application/json")


def _answer(method: Method, demand: Demand) -> Callable[[Request], Awaitable[Response]]:
    async def answer(request: Request) -> Response:
        try:
            demand(method, request)
            requests = _messages(method, await request.body())
            if method.gives_stream:
                return await _stream(method, requests)
            return _json(_fields(await method.answer(requests[0])))
        except DeniedError as error:
            return _json({"error": str(error), "message": str(error), "code": 7}, 403)
        except EtcdError as error:
            return _json(
                {"error": error.message, "message": error.message, "code": int(error.code)},
                HTTP_STATUS.get(error.code, 500),
            )

    return answer


def _messages(method: Method, body: bytes) -> list[Any]:
    """The documents in a body.

    Raises:
        EtcdError: they are none, or not of this call.
    """
    try:
        text, place, found = body.decode().strip() or "{}", 0, []
        while place < len(text):
            document, place = _decode(text, place)
            found.append(ParseDict(document, method.request(), ignore_unknown_fields=True))
            place += len(text[place:]) - len(text[place:].lstrip())
    except (ValueError, RecursionError, ParseError) as error:
        raise invalid(f"this is no {method.request.DESCRIPTOR.name}: {error}") from error
    if len(found) > 1 and not method.takes_stream:
        raise invalid("one document is expected")
    return found


def _fields(message: Any) -> dict[str, Any]:
    """A message as etcd's gateway writes it: names as they are, nothing that is unset."""
    found: dict[str, Any] = MessageToDict(message, preserving_proto_field_name=True)
    return found


async def _stream(method: Method, requests: list[Any]) -> Response:
    given = _each(requests) if method.takes_stream else requests[0]
    answers: AsyncGenerator[Any, None] = method.answer(given)
    try:
        first = await anext(answers, None)
    except EtcdError as error:
        return _json({"error": _told(error)}, HTTP_STATUS.get(error.code, 500))

    async def documents() -> AsyncGenerator[bytes, None]:
        try:
            if first is not None:
                yield _encode({"result": _fields(first)}) + b"\n"
                async for answer in answers:
                    yield _encode({"result": _fields(answer)}) + b"\n"
        except EtcdError as error:
            yield _encode({"error": _told(error)}) + b"\n"
        finally:
            await answers.aclose()

    return StreamingResponse(documents(), media_type="application/json")


async def _each(requests: list[Any]) -> AsyncIterator[Any]:
    for request in requests:
        yield request


def _told(error: EtcdError) -> dict[str, Any]:
    """An error in a stream. Clients of different ages look at different numbers."""
    status = HTTP_STATUS.get(error.code, 500)
    return {
        "grpc_code": int(error.code),
        "code": int(error.code),
        "http_code": status,
        "message": error.message,
        "http_status": "Service Unavailable" if error.code is Code.UNAVAILABLE else "Error",
    }
