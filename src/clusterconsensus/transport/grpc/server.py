"""The gRPC server, which hosts the member and client services on one port."""

from collections.abc import Mapping

import grpc

from clusterconsensus.errors import TransportError
from clusterconsensus.transport.address import (
    format_address,
    free_hosts,
    is_wildcard,
    parse_address,
    within_file_limit,
)
from clusterconsensus.transport.base import ClientHandler
from clusterconsensus.transport.endpoint import Attachment, Endpoint
from clusterconsensus.transport.grpc.batches import GROWTH
from clusterconsensus.transport.grpc.client_service import ClientService
from clusterconsensus.transport.grpc.credentials import server_credentials
from clusterconsensus.transport.grpc.incoming import IncomingCall, IncomingCalls
from clusterconsensus.transport.grpc.member_calls import MemberCalls
from clusterconsensus.transport.send_queue import WRITE_BYTES
from clusterconsensus.transport.sockets import KEEPALIVE_SECONDS
from clusterconsensus.transport.tls import CONNECTION_SECONDS

HANDSHAKE_SECONDS = 5
"""The time within which a new connection must complete the HTTP/2 handshake."""
IDLE_SECONDS = 300
"""A connection without a call is closed after this long; those of members always have one."""
GRACE_SECONDS = 30.0
"""How long calls may continue on a connection that has reached its maximum age."""
PING_TIMEOUT_SECONDS = 60
"""The time for the response to a ping. It is long, because a frozen process cannot respond."""
END_SECONDS = 0.5
"""How long shutdown waits for calls to end gracefully."""


class GrpcServer:
    """The gRPC listener for members and clients.

    Arguments:
        client_handlers: The client handlers by cluster. The mapping is consulted for each call.
    """

    def __init__(self, endpoint: Endpoint, client_handlers: Mapping[str, ClientHandler]) -> None:
        self._endpoint = endpoint
        self._members = IncomingCalls(endpoint)
        self.member_calls = MemberCalls(endpoint)
        self._clients = ClientService(client_handlers, endpoint.tls)
        self._server: grpc.aio.Server | None = None

    @property
    def connections(self) -> Mapping[IncomingCall, None]:
        """The open streaming calls from members."""
        return self._members.calls

    async def start(self) -> str:
        """Start listening and return the address with the bound port.

        Raises:
            TransportError: listening failed.
        """
        address = self._endpoint.address
        host, port = parse_address(address)
        if is_wildcard(host):
            # gRPC serves both families on one socket, so it cannot do without the IPv4 port.
            await free_hosts(self._endpoint.loop, f"0.0.0.0:{port}")
            hosts = (await free_hosts(self._endpoint.loop, address))[:1]
        else:
            hosts = await free_hosts(self._endpoint.loop, address)
        tls = self._endpoint.tls
        server = grpc.aio.server(options=self._options())
        members = {
            "Exchange": grpc.stream_stream_rpc_method_handler(self._members.exchange),
            **self.member_calls.handlers(),
        }
        name = "clusterconsensus.members.v1.Members"
        service = grpc.method_handlers_generic_handler(name, members)
        server.add_generic_rpc_handlers((service, self._clients.handler()))
        try:
            for numeric in hosts:
                target = format_address(numeric, port)
                if tls is None:
                    port = server.add_insecure_port(target)
                else:
                    port = server.add_secure_port(target, server_credentials(tls))
        except RuntimeError as error:
            raise TransportError(f"cannot listen on {address}: {error}") from None
        await server.start()
        self._server = server
        return format_address(host, port)

    def _options(self) -> list[tuple[str, int]]:
        settings = self._endpoint.settings
        options = [
            ("grpc.so_reuseport", 0),
            ("grpc.max_receive_message_length", GROWTH * settings.max_message_bytes + WRITE_BYTES),
            ("grpc.max_send_message_length", -1),
            ("grpc.max_allowed_incoming_connections", within_file_limit(settings.max_connections)),
            ("grpc.server_handshake_timeout_ms", HANDSHAKE_SECONDS * 1000),
            ("grpc.max_connection_idle_ms", IDLE_SECONDS * 1000),
            # The server sends the pings, because clients of any language and version accept them.
            ("grpc.keepalive_time_ms", KEEPALIVE_SECONDS * 1000),
            ("grpc.keepalive_timeout_ms", PING_TIMEOUT_SECONDS * 1000),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_SECONDS * 1000),
        ]
        if self._endpoint.tls is not None:
            # Limit the connection age, so that peers reconnect and are authenticated again.
            options += [
                ("grpc.max_connection_age_ms", int(CONNECTION_SECONDS * 1000)),
                ("grpc.max_connection_age_grace_ms", int(GRACE_SECONDS * 1000)),
            ]
        return options

    async def stop(self) -> None:
        """End all calls and wait until the server has stopped."""
        await self._members.stop(END_SECONDS)
        if self._server is not None:
            await self._server.stop(END_SECONDS)

    def attached(self, attachment: Attachment) -> None:
        """Start accepting a newly attached cluster's messages."""
        self._members.attached(attachment)

    def detached(self, attachment: Attachment) -> None:
        """Start refusing a detached cluster's messages."""
        self._members.detached(attachment)
