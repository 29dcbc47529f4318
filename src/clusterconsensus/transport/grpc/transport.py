"""``GrpcTransport``, which serves members and clients over gRPC."""

from collections.abc import Sequence

from clusterconsensus.consensus.types import Member
from clusterconsensus.settings import Settings
from clusterconsensus.transport.base import ClientHandler
from clusterconsensus.transport.connections import ConnectionManager
from clusterconsensus.transport.endpoint import Endpoint, logger
from clusterconsensus.transport.envelope import EnvelopeError
from clusterconsensus.transport.grpc.batches import Packer
from clusterconsensus.transport.grpc.outgoing import OutgoingCall
from clusterconsensus.transport.grpc.probe import probe
from clusterconsensus.transport.grpc.server import GrpcServer
from clusterconsensus.transport.peer import Peer
from clusterconsensus.transport.tls import Tls


class GrpcTransport(ConnectionManager):
    """A transport for member messages and client calls over gRPC (a ``ServingTransport``).

    The services are defined in ``members.proto`` and ``clients.proto`` in this package. All members
    of a cluster must use the same transport.

    gRPC runs its own thread and does not survive ``os.fork``: start child processes before the
    first ``attach``, or with ``spawn``. No process-wide gRPC setting is changed.

    Arguments:
        address: The ``"host:port"`` to listen on, with an IPv6 host in brackets. Port 0 picks a
            free port; see ``address``. Peers connect to the ``Member.address`` passed to
            ``attach``, so this may be a wildcard such as ``"0.0.0.0:7001"``.
        tls: Encrypts and authenticates all connections. Either all members of a cluster use it, or
            none. A client's certificate determines its permissions.
        plain_text: Allow non-loopback addresses without ``tls``, here and in ``attach``. Use this
            only on a trusted network.
        settings: ``max_message_bytes``, ``peer_queue_bytes`` and ``max_connections`` are used.

    Raises:
        TransportError: the address is invalid, or needs ``tls`` or ``plain_text``.
        SettingsError: the settings are inconsistent.
    """

    def __init__(
        self,
        address: str,
        *,
        tls: Tls | None = None,
        plain_text: bool = False,
        settings: Settings | None = None,
    ) -> None:
        super().__init__(address, tls=tls, plain_text=plain_text, settings=settings)
        self._packer = Packer()
        self._client_handlers: dict[str, ClientHandler] = {}
        self._listener: GrpcServer | None = None

    def serve(self, cluster: str, desk: ClientHandler) -> None:
        """Route a cluster's client calls to the handler ``desk`` until the cluster is detached."""
        self._client_handlers[cluster] = desk

    async def detach(self, cluster: str) -> None:
        """Stop serving a cluster's clients, then detach it as ``ConnectionManager.detach`` does."""
        self._client_handlers.pop(cluster, None)
        await super().detach(cluster)

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        """Send the concatenation of ``parts`` as one message to a member.

        A reply to a pending unary call becomes its response; other messages use the stream.
        """
        listener = self._listener
        if listener is not None and listener.member_calls.try_reply(cluster, to.id, parts):
            return
        size = sum(map(len, parts))
        channel = self._channel(cluster, to, size)
        if channel is None:
            return
        try:
            chunks = self._packer.pack(cluster, parts)
        except EnvelopeError as error:
            self._counters.dropped_unreadable += 1
            logger.error("dropped a message to %s: %s", to, error)
        else:
            channel.peer.send(channel, size, chunks)

    def _new_server(self, endpoint: Endpoint) -> GrpcServer:
        self._listener = GrpcServer(endpoint, self._client_handlers)
        return self._listener

    def _key(self, to: Member) -> str:
        # gRPC verifies one name per connection, so with TLS each member needs its own.
        return to.address if self._tls is None else f"{to.id}@{to.address}"

    async def _connect(self, peer: Peer) -> None:
        probed = await probe(peer.endpoint.loop, peer.address, peer.endpoint.dialing)
        peer.register(OutgoingCall(peer, probed))
