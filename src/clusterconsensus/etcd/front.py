"""``EtcdFront``: one address of a member that speaks etcd's v3 interface.

gRPC and JSON come to the same port, as with etcd: the first bytes of a connection tell which it is.
"""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self, cast

from starlette.requests import Request

from clusterconsensus import calls
from clusterconsensus.etcd import gateway, grpc
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.http2 import PREFACE, Connection
from clusterconsensus.etcd.methods import Method, methods
from clusterconsensus.store.embedded import StoreOnParticipant
from clusterconsensus.transport.asgi.connection import names_of
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.tls import CONNECTION_SECONDS, Tls, check_protection, names_in

GREETING_SECONDS = 10.0
"""How long a client may take until it says what it speaks."""


class EtcdFront:
    """Answers clients of etcd, for as long as its ``async with`` lasts.

    ::

        async with Store(...) as store, EtcdFront(store, "10.0.0.1:2379"):
            ...

    Arguments:
        store: The member's store.
        address: Where to listen, ``"host:port"``.
        tls: Certificates. A client's tell what it may do; without TLS everybody may do everything.
        plain_text: Without ``tls`` only a loopback address is taken; True takes any.

    Raises:
        TransportError: the address cannot be used, or plain text was not asked for.
    """

    def __init__(
        self,
        store: StoreOnParticipant,
        address: str,
        *,
        tls: Tls | None = None,
        plain_text: bool = False,
    ) -> None:
        check_protection(address, tls, plain_text=plain_text)
        if tls is not None:
            tls = tls.for_members(lambda: [store.participant.member.id])
        node = Backend(store)
        answered = methods(node)
        self._tls = tls
        self._listener = _Listener(
            gateway.application(node, answered, self._demand_of_request), address, tls=tls
        )
        self._calls = grpc.GrpcDispatcher(
            answered, self._demand_of_peer, lambda: store.participant.has_master
        )

    @property
    def address(self) -> str:
        """Where it listens, with the port that is really used."""
        return self._listener.address

    async def __aenter__(self) -> Self:
        self._listener.make_grpc = self._calls.connection
        await self._listener.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._calls.stop()
        await self._listener.stop()
        await self._calls.wait()

    # -- who may do what

    def _demand(self, method: Method, names: frozenset[str]) -> None:
        if self._tls is not None and method.permission not in self._tls.permissions(names):
            calls.demand(_LIKE[method.permission], self._tls.permissions(names))

    def _demand_of_request(self, method: Method, request: Request) -> None:
        self._demand(method, names_of(request.scope))

    def _demand_of_peer(self, method: Method, transport: asyncio.Transport) -> None:
        if self._tls is not None:
            self._demand(method, names_in(transport.get_extra_info("peercert")))


_LIKE = {
    calls.Permission.READ: calls.Read,
    calls.Permission.SUBMIT: calls.Submit,
    calls.Permission.ADMIN: calls.Add,
}
"""A call that needs the same permission."""


class _Listener(Listener):
    """Hands connections that speak HTTP/2 to gRPC."""

    make_grpc: Callable[[], Connection]
    protocols = ("http/1.1", "h2")  # clients of gRPC offer the second alone

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._greeted: set[_ProtocolDetector] = set()

    def _connection(self) -> asyncio.Protocol:  # type: ignore[override]
        return _ProtocolDetector(
            super()._connection,
            self.make_grpc,
            self._greeted,
            self._max_connections,
            math.inf if self._tls is None else CONNECTION_SECONDS,
        )

    async def stop(self) -> None:
        for greeting in tuple(self._greeted):
            greeting.close()
        await super().stop()
        for greeting in tuple(self._greeted):
            greeting.abort()
        await asyncio.sleep(0)  # a connection closes its socket in the turn after its end


class _ProtocolDetector(asyncio.Protocol):
    """Waits for the first bytes of a connection, and then gives it to whom they mean."""

    def __init__(
        self,
        make_http: Callable[[], asyncio.Protocol],
        make_grpc: Callable[[], Connection],
        standing: set[_ProtocolDetector],
        most: int,
        seconds: float,
    ) -> None:
        self._make_http = make_http
        self._make_grpc = make_grpc
        self._standing = standing
        self._most = most
        self._seconds = seconds
        """After how long a client has to connect anew."""
        self._heard = b""
        self._chosen: asyncio.Protocol | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # A client that waits for events sends nothing, so only the system can notice it is gone.
        sock = self._transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._standing.add(self)
        if len(self._standing) > self._most:
            self.abort()
        self._late = asyncio.get_running_loop().call_later(GREETING_SECONDS, self.abort)

    def abort(self) -> None:
        """End the connection at once."""
        self._transport.abort()

    def close(self) -> None:
        """End the connection, unless it speaks HTTP/1, of which the listener takes care."""
        if isinstance(self._chosen, Connection):
            self._chosen.close()
        elif self._chosen is None:
            self.abort()

    def data_received(self, data: bytes) -> None:
        if self._chosen is None:
            self._heard += data
            if len(self._heard) < len(PREFACE) and PREFACE.startswith(self._heard):
                return
            self._late.cancel()
            if self._heard.startswith(PREFACE):
                self._chosen = connection = self._make_grpc()
                self._age(connection)
            else:
                self._chosen = self._make_http()
            self._chosen.connection_made(self._transport)
            data, self._heard = self._heard, b""
        self._chosen.data_received(data)

    def _age(self, connection: Connection) -> None:
        if math.isfinite(self._seconds):
            loop = asyncio.get_running_loop()

            def leave() -> None:
                connection.leave()
                self._late = loop.call_later(self._seconds, self.abort)

            self._late = loop.call_later(self._seconds, leave)

    def eof_received(self) -> bool | None:
        return None if self._chosen is None else self._chosen.eof_received()

    def pause_writing(self) -> None:
        if self._chosen is not None:
            self._chosen.pause_writing()

    def resume_writing(self) -> None:
        if self._chosen is not None:
            self._chosen.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._late.cancel()
        self._standing.discard(self)
        if self._chosen is not None:
            self._chosen.connection_lost(exc)
