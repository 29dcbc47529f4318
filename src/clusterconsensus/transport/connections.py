"""The base class of connection-oriented transports, which maps clusters to connections.

Such a transport has a *server* for incoming messages and a *peer* for each address it sends to.
This module handles attaching and detaching clusters, their channels, limits and shutdown.

Nothing runs before the first ``attach`` and nothing after the last ``detach``. A transport belongs
to the event loop that it is attached in and is not thread-safe.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence, Sized
from typing import Protocol

import msgspec

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import TransportError
from clusterconsensus.settings import Settings
from clusterconsensus.transport.address import check_reachable, parse_address
from clusterconsensus.transport.base import Receiver
from clusterconsensus.transport.endpoint import Attachment, Counters, Endpoint, logger
from clusterconsensus.transport.expiry import ExpiryTimer
from clusterconsensus.transport.frames import MAX_NAME_BYTES
from clusterconsensus.transport.peer import Channel, Peer
from clusterconsensus.transport.tls import Tls, check_protection

LINGER_SECONDS = 0.5
"""How long ``detach`` waits for queued messages to be sent."""
MAX_PEERS = 1024
"""The maximum number of destination addresses. At the limit, an idle peer is evicted."""


class Server(Protocol):
    """The receiving side of a transport."""

    @property
    def connections(self) -> Sized:
        """The open incoming connections."""

    async def start(self) -> str:
        """Start listening and return the address with the bound port.

        Raises:
            TransportError: listening failed.
        """

    async def stop(self) -> None:
        """Stop listening, close all connections and wait until they are closed."""

    def attached(self, attachment: Attachment) -> None:
        """Start accepting a newly attached cluster's messages, also on refused channels."""

    def detached(self, attachment: Attachment) -> None:
        """Start refusing a detached cluster's messages."""


class ConnectionManager(ABC):
    """A base for ``Transport`` implementations. See ``TcpTransport`` for the arguments.

    Subclasses provide ``send``, the server, and a way to connect to a peer.
    """

    def __init__(
        self,
        address: str,
        *,
        tls: Tls | None = None,
        plain_text: bool = False,
        settings: Settings | None = None,
    ) -> None:
        parse_address(address)
        check_protection(address, tls, plain_text=plain_text)
        self._address = address
        self._attachments: dict[str, Attachment] = {}
        self._tls = None if tls is None else tls.for_members(self._member_ids)
        self._expiry = ExpiryTimer(self._tls)
        self._checked: set[str] = set()
        """The ids of the members for which the local certificate was already checked."""
        self._plain_text = plain_text
        self._settings = (settings or Settings()).validate()
        self._counters = Counters()
        self._endpoint: Endpoint | None = None
        self._server: Server | None = None
        self._peers: dict[str, Peer] = {}
        self._channels: dict[str, dict[Member, Channel]] = {}
        """The outgoing channels of each attached cluster."""
        self._retiring: set[Peer] = set()
        """Peers that are shutting down. Their addresses may already have new peers."""
        self._listening: str | None = None
        self._lock: tuple[asyncio.AbstractEventLoop, asyncio.Lock] | None = None

    @abstractmethod
    def _new_server(self, endpoint: Endpoint) -> Server:
        """Create the server, without starting it.

        The server must call ``Endpoint.on_contact`` with the address of each member that connects.
        """

    @abstractmethod
    async def _connect(self, peer: Peer) -> None:
        """Make a connection to a peer; see ``Peer``."""

    def _key(self, to: Member) -> str:
        """Return the key by which members share a peer; by default their address."""
        return to.address

    @property
    def address(self) -> str:
        """The listen address. While listening, it has the port that was actually bound."""
        return self._listening or self._address

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        """Start delivering a cluster's messages. The first attachment starts listening.

        Arguments:
            cluster: The cluster's name, at most 255 bytes in UTF-8.
            member: The local member, with the address that its peers use.
            receiver: Receives the messages and disconnect reports, in the event loop.

        Raises:
            TransportError: the address cannot be listened on, the files for TLS cannot be used, the
                member's address needs ``tls`` or ``plain_text``, the cluster is attached already,
                a name is too long, or the transport is in use in another event loop.

        **Cancellation**: the cluster stays unattached.
        """
        for name in (cluster, member.id, member.address):
            if not name or len(name.encode()) > MAX_NAME_BYTES:
                raise TransportError(f"the name {name!r} must have 1 to {MAX_NAME_BYTES} bytes")
        check_protection(member.address, self._tls, plain_text=self._plain_text)
        async with self._exclusive():
            if cluster in self._attachments:
                raise TransportError(f"the cluster {cluster!r} is attached already")
            if self._endpoint is None or self._server is None:
                endpoint, server = await self._start()
            else:
                endpoint, server = self._endpoint, self._server
            self._check_certificate(endpoint, member.id)
            attachment = Attachment(endpoint, cluster, member, receiver)
            self._attachments[cluster] = attachment
            self._channels[cluster] = {}
            server.attached(attachment)

    def _member_ids(self) -> list[str]:
        return [attachment.member.id for attachment in tuple(self._attachments.values())]

    def _check_certificate(self, endpoint: Endpoint, member_id: str) -> None:
        """Log an error if peers will reject the local certificate for this member."""
        if self._tls is None or member_id in self._checked:
            return
        self._checked.add(member_id)
        if why := endpoint.why_refused(member_id):
            logger.error(
                "%s: other members will refuse the certificate %s: %s",
                member_id,
                self._tls.certificate,
                why,
            )

    async def _start(self) -> tuple[Endpoint, Server]:
        loop = asyncio.get_running_loop()
        endpoint = Endpoint(loop, self._address, self._settings, self._counters, self._tls)
        endpoint.attachments = self._attachments
        endpoint.on_contact = self._on_contact
        server = self._new_server(endpoint)
        try:
            self._listening = await server.start()
        except BaseException:
            await server.stop()
            raise
        endpoint.address = self._listening
        self._endpoint = endpoint
        self._server = server
        self._expiry.start()
        return endpoint, server

    async def detach(self, cluster: str) -> None:
        """Stop delivering a cluster's messages. Idempotent.

        Queued messages get ``LINGER_SECONDS`` to be sent. The last detachment stops the transport.

        **Cancellation**: queued messages may be lost. The detachment still completes, unless the
        call was waiting for another ``attach`` or ``detach``.
        """
        async with self._exclusive():
            attachment = self._attachments.pop(cluster, None)
            if attachment is None:
                return
            attachment.is_live = False
            for channel in self._channels.pop(cluster).values():
                channel.peer.close_channel(channel)
                if channel.peer.is_finishing:
                    self._retire(channel.peer)
            if self._server is not None:
                self._server.detached(attachment)
            leaving = list(self._retiring)
            try:
                if leaving:
                    await asyncio.wait([peer.done for peer in leaving], timeout=LINGER_SECONDS)
            finally:
                for peer in leaving:
                    peer.abort()
                if not self._attachments:
                    await self._stop()

    async def _stop(self) -> None:
        """Abort all peers and stop the server, waiting only for the loop to close the sockets."""
        peers = [*self._peers.values(), *self._retiring]
        server, self._server = self._server, None
        self._endpoint = None
        self._listening = None
        self._expiry.stop()
        self._peers.clear()
        for peer in peers:
            peer.abort()
        if server is not None:
            await server.stop()
        if peers:
            await asyncio.wait([peer.done for peer in peers])

    @abstractmethod
    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        """Send the concatenation of ``parts`` as one message to a member.

        This never blocks or raises. Messages to one member arrive in order within a connection. A
        message that cannot be sent is dropped entirely and counted in ``statistics``.
        """

    def check_address(self, address: str, *, own: bool = False) -> None:
        """Check that an address is valid for a member, without using the network.

        Arguments:
            own: Whether this is a local member's address, which may have port 0.

        Raises:
            TransportError: the address is invalid.
        """
        check_reachable(address, any_port=own)

    def obstacle(self, cluster: str, to: Member) -> str:
        """Return why messages to a member are not arriving, or "" if no problem is known."""
        channel = self._channels.get(cluster, {}).get(to)
        return "" if channel is None else channel.obstacle or channel.peer.obstacle

    def backlog_seconds(self, cluster: str, to: Member) -> float:
        """Return the age of a cluster's oldest queued message to a member, or 0 if none is
        queued.
        """
        channel = self._channels.get(cluster, {}).get(to)
        return 0.0 if channel is None else channel.peer.backlog_seconds(channel)

    @property
    def max_message_bytes(self) -> int:
        """The largest message, in bytes, from the settings of this transport."""
        return self._settings.max_message_bytes

    def statistics(self) -> dict[str, int]:
        """Return the cumulative counters (``endpoint.Counters``) and the current gauges.

        The gauges are ``now_listening``, ``now_connected``, ``now_accepted`` and
        ``now_queued_bytes``. With TLS, ``now_certificate_seconds`` is the certificate's remaining
        lifetime and ``now_certificate_whole_seconds`` its total lifetime.
        """
        numbers: dict[str, int] = msgspec.structs.asdict(self._counters)
        peers = self._peers.values()
        numbers["now_listening"] = int(self._listening is not None)
        numbers["now_connected"] = sum(peer.connection is not None for peer in peers)
        numbers["now_accepted"] = len(self._server.connections) if self._server else 0
        numbers["now_queued_bytes"] = sum(peer.queue.size for peer in peers)
        if self._tls is not None and (period := self._tls.period()) is not None:
            numbers["now_certificate_seconds"] = int(period.ends - time.time())
            numbers["now_certificate_whole_seconds"] = int(period.ends - period.begins)
        return numbers

    # Internals

    def _exclusive(self) -> asyncio.Lock:
        """Return the lock that serializes ``attach`` and ``detach``.

        A transport may be reused in another event loop, but not used in two at once.
        """
        loop = asyncio.get_running_loop()
        if self._lock is None or self._lock[0] is not loop:
            if self._endpoint is not None:
                raise TransportError(f"{self._address} is in use in another event loop")
            self._lock = (loop, asyncio.Lock())
        return self._lock[1]

    def _channel(self, cluster: str, to: Member, size: int) -> Channel | None:
        """Return the channel for a message of ``size`` bytes, or count a drop and return None."""
        attachment = self._attachments.get(cluster)
        if attachment is None:
            self._counters.dropped_not_attached += 1
            return None
        if size > self._settings.max_message_bytes:
            self._counters.dropped_too_large += 1
            logger.error(
                "a message of %d bytes for %s of cluster %r is above max_message_bytes (%d)",
                size,
                to,
                cluster,
                self._settings.max_message_bytes,
            )
            return None
        return self._channels[cluster].get(to) or self._open_channel(attachment, to)

    def _open_channel(self, attachment: Attachment, to: Member) -> Channel | None:
        """Open a channel for the first message to a member, creating its peer if needed."""
        endpoint = self._endpoint
        if endpoint is None:
            self._counters.dropped_not_attached += 1
            return None
        key = self._key(to)
        peer = self._peers.get(key)
        if peer is None:
            try:
                check_reachable(to.address)
            except TransportError as error:
                self._counters.dropped_bad_address += 1
                endpoint.log.warn(to.id, "address", str(error))
                return None
            if len(self._peers) >= MAX_PEERS and not self._evict_idle_peer():
                self._counters.dropped_too_many_peers += 1
                endpoint.log.warn(to.address, "peers", f"the limit of {MAX_PEERS} peers is reached")
                return None
            peer = self._peers[key] = Peer(endpoint, to.address, self._connect)
        channel = self._channels[attachment.cluster][to] = peer.open_channel(attachment, to)
        return channel

    def _on_contact(self, address: str) -> None:
        """Reset the reconnect backoff for an address whose member has just contacted this one."""
        for peer in self._peers.values():
            if peer.address == address:
                peer.reset_backoff()

    def _evict_idle_peer(self) -> bool:
        """Evict an idle peer. Return False if there is none."""
        for peer in self._peers.values():
            if peer.is_idle and not peer.queue:
                for channel in peer.channels.values():
                    self._channels[channel.attachment.cluster].pop(channel.member, None)
                self._retire(peer)
                peer.abort()
                return True
        return False

    def _retire(self, peer: Peer) -> None:
        """Let a peer shut down in the background, and free its address for a new peer."""
        for key in [key for key, other in self._peers.items() if other is peer]:
            del self._peers[key]
        if not peer.done.done():
            self._retiring.add(peer)
            peer.done.add_done_callback(lambda _: self._retiring.discard(peer))


def has_tls(transport: object) -> bool:
    """Return whether a transport is one of this library's, and requires certificates."""
    return isinstance(transport, ConnectionManager) and transport._tls is not None
