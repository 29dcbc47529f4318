"""``GrpcTransport``: members speak protocol buffers over gRPC, and clients in any language do."""

from __future__ import annotations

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
    """Carries messages over gRPC, and the calls of clients; implements ``ServingTransport``.

    The services are described in ``members.proto`` and ``clients.proto``, beside this module. All
    members of a cluster use this transport, or none does.

    gRPC has a thread of its own and does not survive ``os.fork``: start other processes before the
    first ``attach``, or by ``spawn``. No setting of gRPC's that the rest of the program shares is
    touched.

    Arguments:
        address: ``"host:port"`` to listen on; an IPv6 host stands in brackets. Port 0 takes a free
            one, see ``address``. Peers reach this process at the ``Member.address`` given to
            ``attach``, which may differ (``"0.0.0.0:7001"`` here).
        tls: Encrypts every connection and proves who is at its other end. All members of a cluster
            have it or none has. Clients are allowed what their certificates say.
        plain_text: Without ``tls`` only loopback addresses are taken, here and in ``attach``. True
            takes any, for a network that keeps strangers out by itself.
        settings: ``max_message_bytes``, ``peer_queue_bytes`` and ``max_connections`` are used.

    Raises:
        TransportError: the address cannot be parsed, or plain text was not asked for.
        SettingsError: settings that contradict themselves.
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
        self._desks: dict[str, ClientHandler] = {}
        self._listener: GrpcServer | None = None

    def serve(self, cluster: str, desk: ClientHandler) -> None:
        """Answer clients that name this cluster by its desk, until it is detached."""
        self._desks[cluster] = desk

    async def detach(self, cluster: str) -> None:
        """As ``ConnectionManager.detach``; clients are not answered any more."""
        self._desks.pop(cluster, None)
        await super().detach(cluster)

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        """Send the concatenation of ``parts`` as one message to a member: as the answer to a call
        that waits for it here, or on the call that is open to the member."""
        if self._listener is not None and self._listener.member_calls.takes(cluster, to.id, parts):
            return
        size = sum(map(len, parts))
        channel = self._channel(cluster, to, size)
        if channel is None:
            return
        try:
            pieces = self._packer.pack(cluster, parts)
        except EnvelopeError as error:
            self._counters.dropped_unreadable += 1
            logger.error("nothing is sent to %s: %s", to, error)
        else:
            channel.peer.send(channel, size, pieces)

    def _new_server(self, endpoint: Endpoint) -> GrpcServer:
        self._listener = GrpcServer(endpoint, self._desks)
        return self._listener

    def _key(self, to: Member) -> str:
        # gRPC checks the certificate of a connection for one name.
        return to.address if self._tls is None else f"{to.id}@{to.address}"

    async def _connect(self, peer: Peer) -> None:
        found = await probe(peer.endpoint.loop, peer.address, peer.endpoint.dialing)
        peer.reached(OutgoingCall(peer, found))
