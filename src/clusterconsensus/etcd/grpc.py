"""The calls over gRPC: messages in the bodies of HTTP/2, and how each call ends."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from typing import Any
from urllib.parse import quote

from google.protobuf.message import DecodeError

from clusterconsensus.errors import DeniedError
from clusterconsensus.etcd.errors import NO_LEADER, SERVER_STOPPED, Code, EtcdError
from clusterconsensus.etcd.http2 import Connection, Stream, block
from clusterconsensus.etcd.methods import Method

Demand = Callable[[Method, Any], None]
"""Raises ``DeniedError`` unless whoever speaks on a connection may make a call."""

MAX_MESSAGE_BYTES = 16 * 1024 * 1024

MAX_REASON = 1000
"""Characters of an error's text; clients take few headers."""

LEADER_SECONDS = 1.0
"""How often a call that needs a leader looks for one."""

_BEGIN = block((":status", "200"), ("content-type", "application/grpc"))
_END = block(("grpc-status", "0"))
_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_PRINTABLE = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")

_log = logging.getLogger("clusterconsensus.etcd")


class GrpcDispatcher:
    """Answers the calls of all connections.

    Arguments:
        methods: Those that can be called.
        demand: Who may make a call, by the transport that it comes from.
        leads: Whether somebody leads.
    """

    def __init__(self, methods: list[Method], demand: Demand, leads: Callable[[], bool]) -> None:
        self.methods = {method.grpc.encode(): method for method in methods}
        self.demand = demand
        self.leads = leads
        self.running: dict[asyncio.Task[None], _Call] = {}

    def connection(self) -> Connection:
        """The protocol of a new connection."""
        return Connection(self._accept)

    def _accept(self, connection: Connection, stream: Stream) -> _Call:
        return _Call(self, connection, stream)

    def unknown(self, path: bytes) -> str:
        """What etcd says where there is no such call."""
        service, _, name = path.decode(errors="replace").lstrip("/").rpartition("/")
        if any(known.startswith(f"/{service}/".encode()) for known in self.methods):
            return f"unknown method {name} for service {service}"
        return f"unknown service {service}"

    def stop(self) -> None:
        """Tell everybody who waits that the member stops."""
        for call in tuple(self.running.values()):
            call.abandon(Code.UNAVAILABLE, SERVER_STOPPED)

    async def wait(self) -> None:
        """Wait until calls that were ended are over."""
        await asyncio.gather(*self.running, return_exceptions=True)


class _Call:
    """One call. Its task begins with the first message, or at once if there may be many."""

    def __init__(self, calls: GrpcDispatcher, connection: Connection, stream: Stream) -> None:
        self._calls = calls
        self._connection = connection
        self._stream = stream
        self._buffer = bytearray()
        self._messages: asyncio.Queue[bytes | None] | None = None
        self._untaken = 0
        self._task: asyncio.Task[None] | None = None
        self._limit: asyncio.TimerHandle | None = None
        self._looking: asyncio.TimerHandle | None = None
        self._has_begun = self._has_ended = False
        path = stream.headers.get(b":path", b"")
        method = calls.methods.get(path)
        if not stream.headers.get(b"content-type", b"").startswith(b"application/grpc"):
            self._has_ended = True
            stream.end(block((":status", "415")))
        elif method is None:
            self._end(Code.UNIMPLEMENTED, calls.unknown(path))
        else:
            self._method = method
            if timeout := stream.headers.get(b"grpc-timeout"):
                self._limit_to(timeout.decode(errors="replace"))
            if method.takes_stream and not self._has_ended:
                self._messages = asyncio.Queue()
                self._start(self._requests(self._messages))

    def _limit_to(self, timeout: str) -> None:
        told = re.fullmatch(r"([0-9]{1,8})([HMSmun])", timeout)
        if told is None:
            self._end(Code.INTERNAL, f"malformed grpc-timeout: {timeout}")
        else:
            seconds = int(told[1]) * _UNITS[told[2]]
            self._limit = asyncio.get_running_loop().call_later(seconds, self._expire)

    def _expire(self) -> None:
        self.abandon(Code.DEADLINE_EXCEEDED, "context deadline exceeded")

    # -- what the client sends

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        buffer += data
        self._untaken += len(data)
        while len(buffer) >= 5 and not self._has_ended:
            size = int.from_bytes(buffer[1:5], "big")
            if buffer[0]:
                form = self._stream.headers.get(b"grpc-encoding", b"").decode(errors="replace")
                told = f'grpc: Decompressor is not installed for grpc-encoding "{form}"'
                self.abandon(Code.UNIMPLEMENTED, told)
            elif size > MAX_MESSAGE_BYTES:
                told = f"grpc: received message larger than max ({size} vs. {MAX_MESSAGE_BYTES})"
                self.abandon(Code.RESOURCE_EXHAUSTED, told)
            elif len(buffer) < 5 + size:
                break
            else:
                message = bytes(buffer[5 : 5 + size])
                del buffer[: 5 + size]
                if self._messages is not None:
                    self._messages.put_nowait(message)
                elif self._task is None:
                    self._start(message)
        self._take()

    def _take(self) -> None:
        """Let the client send more, unless messages wait to be read."""
        if self._messages is None or self._messages.empty():
            self._stream.taken(self._untaken)
            self._untaken = 0

    def eof_received(self) -> None:
        if self._messages is not None:
            self._messages.put_nowait(None)
        elif self._task is None:
            self._end(Code.INTERNAL, "grpc: the request has no message")

    def cancelled(self) -> None:
        self._rest()
        if self._task is not None:
            self._task.cancel()

    def _rest(self) -> None:
        self._has_ended = True
        for timer in (self._limit, self._looking):
            if timer is not None:
                timer.cancel()

    async def _requests(self, messages: asyncio.Queue[bytes | None]) -> AsyncIterator[Any]:
        while (message := await messages.get()) is not None:
            self._take()
            yield self._method.request.FromString(message)

    # -- the answer

    def _start(self, given: Any) -> None:
        self._task = asyncio.get_running_loop().create_task(self._answer(given))
        self._calls.running[self._task] = self
        self._task.add_done_callback(self._calls.running.pop)

    async def _answer(self, given: Any) -> None:
        method = self._method
        try:
            self._calls.demand(method, self._connection.transport)
            if not method.takes_stream:
                given = method.request.FromString(given)
            if method.gives_stream:
                await self._send_all(method.answer(given))
            else:
                await self._send(await method.answer(given))
            self._end(Code.OK)
        except EtcdError as error:
            self._end(error.code, error.message)
        except DeniedError as error:
            self._end(Code.PERMISSION_DENIED, str(error))
        except DecodeError as error:
            self._end(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
        except Exception:
            _log.exception("%s failed", method.grpc)
            self._end(Code.UNKNOWN, "the member failed; its log says more")

    async def _send(self, message: Any) -> None:
        if not self._has_begun:
            self._has_begun = True
            self._stream.begin(_BEGIN)
        data = message.SerializeToString()
        await self._stream.send(b"\0" + len(data).to_bytes(4, "big") + data)

    async def _send_all(self, messages: AsyncGenerator[Any, None]) -> None:
        # Clients that ask for it would rather look elsewhere than wait for a leader.
        if self._stream.headers.get(b"hasleader") == b"true":
            self._look()
        async with aclosing(messages):
            async for message in messages:
                await self._send(message)

    def _look(self) -> None:
        if self._calls.leads():
            self._looking = asyncio.get_running_loop().call_later(LEADER_SECONDS, self._look)
        else:
            self.abandon(Code.UNAVAILABLE, NO_LEADER)

    def abandon(self, code: Code, message: str) -> None:
        """End it whatever its task does."""
        self._end(code, message)
        if self._task is not None:
            self._task.cancel()

    def _end(self, code: Code, message: str = "") -> None:
        if self._has_ended:
            return
        self._rest()
        if code is Code.OK and self._has_begun:
            self._stream.end(_END)
            return
        reason = quote(message[:MAX_REASON], _PRINTABLE)
        told = block(("grpc-status", str(int(code))), ("grpc-message", reason))
        self._stream.end(told if self._has_begun else _BEGIN + told)
