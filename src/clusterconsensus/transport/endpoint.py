"""State shared by a transport's connections: counters, logging, TLS and attached clusters.

There is one ``Endpoint`` for each transport and running loop. Transports share only name lookups,
so any number of them live in one process.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Sequence

import msgspec

from clusterconsensus.consensus.types import Member
from clusterconsensus.settings import Settings
from clusterconsensus.transport.address import connect, parse_address
from clusterconsensus.transport.base import Receiver
from clusterconsensus.transport.frames import Fault
from clusterconsensus.transport.sockets import open_transport
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util.printable import printable

logger = logging.getLogger("clusterconsensus.transport")

LOOKUP_WAIT_SECONDS = 2.0
"""How long one dial waits for a name's first lookup. A later dial uses a later result."""
HANDSHAKE_SECONDS = 2.0
"""The timeout for a TLS handshake."""
REPEAT_SECONDS = 60.0
"""The minimum interval between identical warnings about one peer."""
NOT_ATTACHED = "not attached here"
"""The phrase by which peers recognize the refusal of an unattached cluster. It must not change."""
WRONG_MEMBER = "its address leads to member"
"""How the obstacle begins if another member listens at an address."""
MAX_REMEMBERED_LINES = 256
"""The number of distinct warnings tracked for rate limiting. The oldest is evicted first."""


class Counters(msgspec.Struct):
    """A transport's cumulative event counters."""

    messages_sent: int = 0
    """Messages written to a socket. They may not have arrived."""
    writes: int = 0
    """Socket writes, each with any number of messages."""
    bytes_sent: int = 0
    messages_received: int = 0
    bytes_received: int = 0
    dropped_queue_full: int = 0
    """Messages evicted from a full send queue (``peer_queue_bytes``)."""
    dropped_stale: int = 0
    """Messages that waited too long for a peer that cannot be dialed."""
    dropped_too_large: int = 0
    """Messages above ``max_message_bytes``."""
    dropped_unreadable: int = 0
    """Messages that the transport could not convert to its wire format."""
    dropped_refused: int = 0
    """Messages for a cluster that the peer refuses for now."""
    dropped_not_attached: int = 0
    """Messages to or from a cluster that is not attached here, or closing."""
    dropped_bad_address: int = 0
    dropped_too_many_peers: int = 0
    dials: int = 0
    dials_failed: int = 0
    connected: int = 0
    """Outgoing connections that completed the handshake."""
    connections_lost: int = 0
    """Established outgoing connections that failed or were closed by the peer."""
    accepted: int = 0
    greeted: int = 0
    """Incoming connections that sent a valid hello."""
    handshake_timeouts: int = 0
    tls_failures: int = 0
    """Failed TLS handshakes in either direction, usually due to an untrusted certificate."""
    wrong_certificates: int = 0
    """Channels refused because the peer's certificate was not issued to the member."""
    turned_away: int = 0
    """Incoming connections closed because of a connection limit."""
    refusals_sent: int = 0
    refusals_received: int = 0
    fault_foreign: int = 0
    fault_version: int = 0
    fault_oversized: int = 0
    fault_checksum: int = 0
    fault_malformed: int = 0
    fault_truncated: int = 0
    receiver_errors: int = 0
    """Exceptions raised by a ``Receiver``."""
    disconnects: int = 0
    """Calls of ``Receiver.disconnected``."""

    def fault(self, fault: Fault) -> None:
        """Count a protocol error in data received from a peer."""
        name = f"fault_{fault.value}"
        setattr(self, name, getattr(self, name) + 1)


class RateLimitedLog:
    """A logger that suppresses repeated warnings about a peer. Used in the event loop."""

    def __init__(self) -> None:
        self._last: dict[tuple[str, str], float] = {}

    def note(self, peer: str, kind: str, detail: str) -> None:
        """Like ``warn``, but at debug level, for events that are normal when members restart.

        The participant reports unreachable members itself.
        """
        self.warn(peer, kind, detail, level=logging.DEBUG)

    def warn(self, peer: str, kind: str, detail: str, *, level: int = logging.WARNING) -> None:
        """Log ``detail``, unless a warning of this ``kind`` about the peer was logged recently.

        ``detail`` is escaped, so it may contain untrusted text.
        """
        key = (peer, kind)
        now = asyncio.get_running_loop().time()
        last = self._last.pop(key, None)
        if last is None or now - last >= REPEAT_SECONDS:
            last = now
            logger.log(level, "%s: %s", printable(peer), printable(detail), extra={"peer": peer})
        while len(self._last) >= MAX_REMEMBERED_LINES:
            del self._last[next(iter(self._last))]
        self._last[key] = last

    def forget(self, peer: str) -> None:
        """Reset the rate limit for a peer that has recovered, so that its next warning is
        logged.
        """
        for key in [key for key in self._last if key[0] == peer]:
            del self._last[key]


class Attachment:
    """A cluster attached to a transport: its name, local member and receiver."""

    __slots__ = ("_endpoint", "_extra", "cluster", "is_live", "member", "receiver")

    def __init__(
        self, endpoint: Endpoint, cluster: str, member: Member, receiver: Receiver
    ) -> None:
        self._endpoint = endpoint
        self.cluster = cluster
        self.member = member
        self.receiver = receiver
        self._extra = {"cluster": cluster, "member": member.id}
        self.is_live = True
        """False after detachment, when the receiver must no longer be called."""

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        """Count incoming messages and pass them to the receiver. Log any exception it raises."""
        counters = self._endpoint.counters
        if not self.is_live:
            counters.dropped_not_attached += len(messages)
            return
        counters.messages_received += len(messages)
        counters.bytes_received += sum(map(len, messages))
        try:
            self.receiver.receive(messages, sender)
        except Exception:
            counters.receiver_errors += 1
            logger.exception(
                "the receiver of cluster %r failed on a message", self.cluster, extra=self._extra
            )

    def disconnected(self, member: Member) -> None:
        """Notify the receiver that a member's process is down."""
        if not self.is_live:
            return
        self._endpoint.counters.disconnects += 1
        try:
            self.receiver.disconnected(member)
        except Exception:
            self._endpoint.counters.receiver_errors += 1
            logger.exception(
                "the receiver of cluster %r failed to handle the disconnect of %s",
                self.cluster,
                member,
                extra=self._extra,
            )


class Endpoint:
    """The state shared by all connections of a transport in one event loop.

    Raises:
        TransportError: the files for TLS cannot be used.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        address: str,
        settings: Settings,
        counters: Counters,
        tls: Tls | None = None,
    ) -> None:
        self.loop = loop
        self.tls = tls
        self.accepting = None if tls is None else tls.server_context()
        self.dialing = None if tls is None else tls.client_context()
        if self.dialing is not None:
            self.dialing.check_hostname = False  # ``speaks_for`` checks each channel instead
        self.address = address
        self.settings = settings
        self.counters = counters
        self.random = random.Random()
        self.run = self.random.getrandbits(63)
        self.log = RateLimitedLog()
        self.attachments: dict[str, Attachment] = {}
        """The attached clusters, by name."""
        self.on_contact: Callable[[str], None] = lambda address: None
        """Called with the address of each member that connects."""

    def why_refused(self, member_id: str) -> str:
        """Return why peers would reject the local certificate for a member, or ""."""
        if self.tls is None or self.accepting is None or self.dialing is None:
            return ""
        return self.tls.why_refused(member_id, self.accepting, self.dialing)

    async def dial(self, address: str, connection: Callable[[], asyncio.BaseProtocol]) -> None:
        """Connect to an address, using TLS if configured.

        Raises:
            ConnectionAbortedError: the TLS handshake timed out.
            ConnectionError: the connection was refused or reset.
            OSError: anything else, such as an unknown name or a host that cannot be reached.
        """
        sock = await connect(self.loop, *parse_address(address), LOOKUP_WAIT_SECONDS)
        if self.dialing is None:
            await open_transport(self.loop.create_connection, connection(), sock)
        else:
            await open_transport(
                self.loop.create_connection,
                connection(),
                sock,
                ssl=self.dialing,
                server_hostname="",  # a name would be sent in plain text
                ssl_handshake_timeout=HANDSHAKE_SECONDS,
                ssl_shutdown_timeout=HANDSHAKE_SECONDS,
            )
