"""One port for gRPC and JSON, as in etcd: the first bytes of a connection select the protocol."""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from typing import Any, cast

from starlette.types import ASGIApp

from clusterconsensus.etcd import grpc
from clusterconsensus.etcd.dispatch import Peer
from clusterconsensus.etcd.http2 import PREFACE, Connection
from clusterconsensus.transport.asgi.listener import Listener, client_port_connections
from clusterconsensus.transport.certificate_files import Validity
from clusterconsensus.transport.tls import CONNECTION_SECONDS, Tls

DETECTION_SECONDS = 10.0
"""How long a client may take to send its first bytes."""


class EtcdListener(Listener):
    """An HTTP/1 listener that hands HTTP/2 connections to gRPC.

    Arguments:
        make_peer: Returns the ``Peer`` of a new connection, given the client's certificate.
        on_client: See ``Listener``.
        max_connections: The setting of that name.
    """

    protocols = ("http/1.1", "h2")  # gRPC clients offer only h2

    def __init__(
        self,
        app: ASGIApp,
        address: str,
        tls: Tls | None,
        make_peer: Callable[[Mapping[str, Any] | None], Peer],
        on_client: Callable[[str, Validity], None],
        max_connections: int,
    ) -> None:
        limit = client_port_connections(max_connections)
        super().__init__(
            app, address, tls=tls, max_connections=limit, on_client=on_client, lifespan=False
        )
        self._make_peer = make_peer
        self._detectors: set[_ProtocolDetector] = set()

    def _connection(self) -> asyncio.Protocol:  # type: ignore[override]  # may become HTTP/2
        return _ProtocolDetector(self._protocol, self._detectors, self._max_connections)

    def _protocol(self, transport: asyncio.Transport, is_grpc: bool) -> asyncio.Protocol:
        certificate = transport.get_extra_info("peercert")
        peer = self._make_peer(certificate)
        if is_grpc:
            self._note_certificate(certificate)
            return grpc.connection(peer)
        connection = super()._connection()
        connection.app_state = {"peer": peer}
        return connection

    def _handshake_advice(self, error: OSError) -> str:
        if isinstance(error, ssl.SSLError) and error.reason == "UNSUPPORTED_PROTOCOL":
            return "; to accept TLS 1.2, use --etcd-allow-tls12 (EtcdFront: allow_tls12=True)"
        return ""

    def drain(self) -> None:
        """Ask gRPC clients to send their next calls elsewhere."""
        for detector in self._detectors:
            if isinstance(detector.protocol, Connection):
                detector.protocol.drain()

    async def stop(self) -> None:
        for detector in tuple(self._detectors):
            detector.close()
        try:
            await super().stop()
        finally:
            for detector in tuple(self._detectors):
                detector.abort()
        await asyncio.sleep(0)  # a transport closes its socket in the next loop iteration


class _ProtocolDetector(asyncio.Protocol):
    """Waits for the first bytes of a connection, then delegates to the matching protocol."""

    def __init__(
        self,
        make_protocol: Callable[[asyncio.Transport, bool], asyncio.Protocol],
        connected: set[_ProtocolDetector],
        max_connections: int,
    ) -> None:
        self.protocol: asyncio.Protocol | None = None
        self._make_protocol = make_protocol
        self._connected = connected
        self._max_connections = max_connections
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(DETECTION_SECONDS, self.abort)
        self._connected.add(self)
        if len(self._connected) > self._max_connections:
            self.abort()

    def abort(self) -> None:
        """Close the connection at once."""
        self._transport.abort()

    def close(self) -> None:
        """Close the connection, unless it uses HTTP/1: the base listener closes those."""
        if isinstance(self.protocol, Connection):
            self.protocol.close()
        elif self.protocol is None:
            self.abort()

    def data_received(self, data: bytes) -> None:
        if self.protocol is None:
            data, self._received = self._received + data, b""
            if len(data) < len(PREFACE) and PREFACE.startswith(data):
                self._received = data
                return
            self._timer.cancel()
            self.protocol = self._make_protocol(self._transport, data.startswith(PREFACE))
            self.protocol.connection_made(self._transport)
            if isinstance(self.protocol, Connection) and self._transport.get_extra_info("peercert"):
                loop = asyncio.get_running_loop()
                self._timer = loop.call_later(CONNECTION_SECONDS, self._retire, self.protocol)
        self.protocol.data_received(data)

    def _retire(self, connection: Connection) -> None:
        """Make the client reconnect, so that its certificate is verified again."""
        connection.drain()
        self._timer = asyncio.get_running_loop().call_later(CONNECTION_SECONDS, self.abort)

    def eof_received(self) -> bool | None:
        return None if self.protocol is None else self.protocol.eof_received()

    def pause_writing(self) -> None:
        if self.protocol is not None:
            self.protocol.pause_writing()

    def resume_writing(self) -> None:
        if self.protocol is not None:
            self.protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._connected.discard(self)
        if self.protocol is not None:
            self.protocol.connection_lost(exc)
