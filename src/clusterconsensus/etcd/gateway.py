"""Calls as JSON over HTTP/1, in the form of etcd's gateway.

The body of a streaming call may hold several documents. A streamed response has one document per
HTTP chunk, because some clients parse each chunk separately.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator
from http import HTTPStatus

import msgspec
from google.protobuf.message import Message
from starlette.types import ASGIApp, Receive, Scope, Send

from clusterconsensus.errors import DeniedError
from clusterconsensus.etcd import json_codec
from clusterconsensus.etcd.budget import PACED_BYTES
from clusterconsensus.etcd.dispatch import EtcdCall, Peer
from clusterconsensus.etcd.errors import HTTP_STATUS, Code, EtcdError, translated
from clusterconsensus.etcd.methods import Method
from clusterconsensus.etcd.responses import BUFFER_BYTES, SLICE_BYTES, Sliced, json_chunks
from clusterconsensus.transport.asgi.origin_check import demand_no_page, hosts_in, is_loopback

PREFIXES = ("/v3", "/v3beta")

_JSON = (b"content-type", b"application/json")


class Gateway:
    """The ASGI application of the port. ``scope["state"]["peer"]`` is the connection's ``Peer``.

    Arguments:
        methods: The calls to serve.
        fallback: Serves all other paths.
        hosts: The names other than loopback that a ``Host`` header may have, or None for any.
    """

    def __init__(
        self, methods: Iterable[Method], fallback: ASGIApp, hosts: Collection[str] | None
    ) -> None:
        self._methods = {
            prefix + path: method
            for method in methods
            for path in method.json
            for prefix in PREFIXES
        }
        self._fallback = fallback
        self._hosts = hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = self._methods.get(scope["path"].removesuffix("/"))
        try:
            self._refuse_web_pages(scope)
            if method is None:
                await self._fallback(scope, receive, send)
            elif scope["method"] != "POST":
                error = EtcdError(Code.UNIMPLEMENTED, "the HTTP method must be POST")
                await _respond(send, 405, _unary_error(error))
            else:
                call = _JsonCall(scope["state"]["peer"], method, receive, send)
                await call.serve(dict(scope["headers"]))
        except DeniedError as denied:
            await _respond(send, 403, _unary_error(translated(denied)))

    def _refuse_web_pages(self, scope: Scope) -> None:
        demand_no_page(scope["method"], scope["headers"])
        if self._hosts is not None:
            for host in hosts_in(scope["headers"]):
                if host.lower() not in self._hosts and not is_loopback(host):
                    raise DeniedError(
                        f"this loopback port does not serve the host {host[:100]!r}; "
                        "name a proxy's URL with --etcd-advertise (EtcdFront: advertise=)"
                    )


class _JsonCall(EtcdCall):
    """A call in one HTTP request."""

    def __init__(self, peer: Peer, method: Method, receive: Receive, send: Send) -> None:
        super().__init__(peer, method)
        self._receive_event = receive
        self._send_event = send
        self._body = bytearray()
        self._decoded: Iterator[Message] | None = None
        self._ended = asyncio.Event()
        self._error: EtcdError | None = None
        self._is_started = self._is_complete = False

    async def serve(self, headers: dict[bytes, bytes]) -> None:
        """Read the body, run the handler until it ends or the client leaves, and respond."""
        try:
            if not await self._read_body():
                return
            requires_leader = headers.get(b"grpc-metadata-hasleader") == b"true"
            self.start(headers.get(b"grpc-timeout"), requires_leader)
            disconnect = asyncio.create_task(self._cancel_on_disconnect())
            try:
                await self._ended.wait()
            finally:
                disconnect.cancel()
        except EtcdError as error:
            self.fail(error)
        finally:
            self.cancelled()
        await self._finish()

    async def _read_body(self) -> bool:
        """Read the request body. Return False if the client disconnects first."""
        while (event := await self._receive_event())["type"] == "http.request":
            self._peer.backlog.take(len(event["body"]))
            self._body += event["body"]
            if not event["more_body"]:
                return True
        return False

    async def _cancel_on_disconnect(self) -> None:
        while (await self._receive_event())["type"] != "http.disconnect":
            pass
        self.cancelled()

    def _drop_body(self) -> None:
        self._peer.backlog.release(len(self._body))
        self._body.clear()

    def _release(self) -> None:
        super()._release()
        self._drop_body()
        self._ended.set()

    async def _receive(self) -> Message | None:
        if self._decoded is None:
            if len(self._body) > PACED_BYTES:
                await self._backend.slicer.pace()
            if self._has_ended:  # the body is gone, and must not be read as an empty request
                return None
            body, method = bytes(self._body), self.method
            self._drop_body()
            self._decoded = iter(
                json_codec.decode(method.request, body, is_stream=method.takes_stream)
            )
            if len(body) > PACED_BYTES:
                await self._backend.slicer.pace()
        return next(self._decoded, None)

    async def _send_message(self, message: Message) -> None:
        document = json_codec.encode(message)
        if self.method.gives_stream:
            await self._write(b'{"result":%s}\n' % document)
        else:
            self._is_complete = True
            await _respond(self._send_event, 200, document)

    async def _send_sliced(self, response: Sliced) -> None:
        is_stream = self.method.gives_stream
        buffer = bytearray(b'{"result":' if is_stream else b"")
        for chunk in json_chunks(response):
            buffer += chunk
            if len(buffer) >= (BUFFER_BYTES if is_stream else SLICE_BYTES):
                await self._write(bytes(buffer))
                buffer.clear()
            await self._backend.slicer.pace()
        await self._write(bytes(buffer + b"}\n" if is_stream else buffer))

    async def _write(self, data: bytes, *, is_last: bool = False) -> None:
        if not self._is_started:
            await self._send_event(
                {"type": "http.response.start", "status": 200, "headers": [_JSON]}
            )
            self._is_started = True
        await self._send_event(
            {"type": "http.response.body", "body": data, "more_body": not is_last}
        )

    def _send_status(self, error: EtcdError | None) -> None:
        self._error = error

    async def _finish(self) -> None:
        if self._is_complete:
            return
        error, document = self._error, b""
        if error is not None:
            document = _stream_error(error) if self.method.gives_stream else _unary_error(error)
        if error is None or self._is_started:
            await self._write(document, is_last=True)
        else:
            await _respond(self._send_event, HTTP_STATUS[error.code], document)


async def _respond(send: Send, status: int, document: bytes) -> None:
    headers = [_JSON, (b"content-length", b"%d" % len(document))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": document})


def _unary_error(error: EtcdError) -> bytes:
    return msgspec.json.encode(
        {"error": error.message, "message": error.message, "code": error.code}
    )


def _stream_error(error: EtcdError) -> bytes:
    """Encode the error of a stream. Older clients read ``grpc_code``, newer ones ``code``."""
    status = HTTPStatus(HTTP_STATUS[error.code])
    fields = {
        "grpc_code": error.code,
        "code": error.code,
        "http_code": status,
        "message": error.message,
        "http_status": status.phrase,
    }
    return msgspec.json.encode({"error": fields}) + b"\n"
