"""The transport-independent sending side: the queue and connection for one remote address.

Each cluster has a ``Channel`` to each of its members, and channels to the same address share a
``Peer``. A peer has one connection, which is opened on demand and reopened after a failure::

    idle ──something to send──▶ dialing ──reached──▶ greeting ──welcomed──▶ ready
     ▲                             │                    │                     │
     └────── back-off, then idle ◀─┴─────────── failed ─┴─────────────────────┘

Messages wait in a bounded queue (``send_queue``) until the handshake completes, so a refused
connection loses none. A peer dials only when needed, so an idle peer that is down costs nothing.
Each transport supplies its wire protocol as a ``Connection``.

**Backoff.** After a failure, the next dial waits 50 ms, doubling up to 2 s, with jitter. A
connection that lasts a second resets the backoff, as does incoming contact from the peer. When a
dial fails, messages older than ``STALE_SECONDS`` are dropped.

**The wrong process.** A name can lead to another member, or to a process without the cluster, for
as long as a cache keeps an old address. Each listener therefore reports its member's id. While
messages are sent on a channel with such an ``obstacle``, the connection is replaced periodically,
which looks the name up again. Another member still gets them, because it answers discovery.

**Failure detection.** Each cluster with a channel to the peer receives ``disconnected`` on EOF or
reset, when a dial is refused (at most once per attempt), and when the peer rejects the cluster or
the connection. Timeouts, unreachable networks and unknown names prove nothing and are not reported.
Neither is a failed TLS handshake, which shows that a process is running.
"""

import asyncio
import logging
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any

from clusterconsensus.consensus.types import Member
from clusterconsensus.transport.address import reason_to_fail
from clusterconsensus.transport.endpoint import (
    NOT_ATTACHED,
    WRONG_MEMBER,
    Attachment,
    Endpoint,
    logger,
)
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.send_queue import SendQueue
from clusterconsensus.transport.tls import reason_of
from clusterconsensus.transport.tls_probe import uses_tls
from clusterconsensus.util.fallible import FallibleTask

BACKOFF_SECONDS = 0.05
MAX_BACKOFF_SECONDS = 2.0
STABLE_SECONDS = 1.0
"""How long a connection must last to reset the backoff."""
STALE_SECONDS = 5.0
"""The age at which queued messages are dropped when a dial fails."""
TLS_PROBE_DIALS = 30
"""While connections are closed during the handshake, one dial in this many probes for TLS."""
DOWN_BEHIND_PROXY = "; if a proxy has this address, its member is down or unreachable"
RENEW_SECONDS = 2.0
"""How often a connection is replaced if all of its channels have an obstacle."""
RENEW_SHARED_SECONDS = 20.0
"""The same if only some have, because a replacement can lose messages of the others."""


class Channel:
    """One cluster's message stream to one member, multiplexed over a peer's connection."""

    __slots__ = ("attachment", "failures", "member", "number", "obstacle", "peer", "refused_until")

    def __init__(self, peer: Peer, number: int, attachment: Attachment, member: Member) -> None:
        self.peer = peer
        self.number = number
        self.attachment = attachment
        self.member = member
        self.refused_until = 0.0
        """The time at which to retry a refused channel, or 0 if it is not refused."""
        self.failures = 0
        self.obstacle = ""
        """Why the connection does not lead to the channel's member, or ""."""

    def on_accepted(self, member_id: str) -> None:
        """Reset the backoff, because the peer has accepted the channel.

        Arguments:
            member_id: The cluster's member in that process.
        """
        self.refused_until = 0.0
        self.failures = 0
        self.obstacle = ""
        if member_id and self.member.id and member_id != self.member.id:
            self.obstacle = f"{WRONG_MEMBER} {member_id[:200]!r}"


class Connection(ABC):
    """The transport-specific part of an outgoing connection.

    It must call ``Peer.register`` once connected, ``activate`` after the handshake, and ``closed``
    or ``lost`` once fully closed.
    """

    names: frozenset[str] = frozenset()
    """The DNS names in the peer's certificate."""
    is_direct = False
    """Whether a message may be written immediately, because none is queued."""
    paused_at: float | None = None
    """The time at which flow control paused writing, or None."""

    def write(self, data: bytes) -> None:
        """Write a message at once; called only while ``is_direct``."""
        raise NotImplementedError

    @abstractmethod
    def wake(self) -> None:
        """Schedule sending of the messages in the peer's queue."""

    @abstractmethod
    def open(self, channel: Channel) -> None:
        """Announce a new channel to the peer, or retry a refused one."""

    @abstractmethod
    def close(self, channel: Channel) -> None:
        """Notify the peer, after the channel's queued messages, that its cluster was detached.

        If the handshake is incomplete, those messages are dropped instead.
        """

    @abstractmethod
    def finish(self) -> None:
        """Send the queued messages, then close."""

    @abstractmethod
    def abort(self) -> None:
        """Close immediately."""

    def retire(self) -> None:
        """Close, because another connection takes over. Messages in flight may be lost."""
        self.abort()


class SocketConnection(Connection):
    """A connection that is an asyncio protocol, and has at most one timer."""

    transport: asyncio.Transport
    timer: asyncio.TimerHandle | None = None

    def stop_timer(self) -> None:
        """Cancel the timer, if there is one."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def abort(self) -> None:
        """Close immediately."""
        self.stop_timer()
        self.transport.abort()

    def eof_received(self) -> bool:
        """Abort: the peer has exited or is closing, so it would never read buffered data."""
        self.transport.abort()
        return False


class Peer:
    """The channels, send queue and outgoing connection for one remote address.

    Arguments:
        address: The remote address, as in ``Member.address``.
        connect: Opens a connection for the given peer, and ensures that ``register`` is called.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        address: str,
        connect: Callable[[Peer], Coroutine[Any, Any, None]],
    ) -> None:
        self.endpoint = endpoint
        self.address = address
        self.channels: dict[int, Channel] = {}
        self.queue = SendQueue(endpoint.settings.peer_queue_bytes, endpoint.counters)
        self.connection: Connection | None = None
        """The active connection, which has completed its handshake."""
        self.obstacle = ""
        """Why the last connection or attempt failed; empty while connected."""
        self.run: int | None = None
        """The remote run number from the last handshake; None if unknown or the process is down."""
        self.is_finishing = False
        """Whether the peer is shutting down, and only sends what is already queued."""
        self.done: asyncio.Future[None] = endpoint.loop.create_future()
        """Resolves when shutdown is complete."""
        self._connect = connect
        self._loop = endpoint.loop
        self._counters = endpoint.counters
        self._dial: asyncio.Future[None] | None = None
        self._handshaking: Connection | None = None
        """The connection whose handshake is in progress."""
        self._connections: set[Connection] = set()
        """All connections that are not fully closed yet."""
        self._next_dial: asyncio.TimerHandle | None = None
        self._next_dial_at = 0.0
        self._last_dial_at = 0.0
        self._failures = 0
        self._closed_handshakes = 0
        """The number of consecutive connections that were closed during the handshake."""
        self._may_require_tls = True
        """False if the latest probe during those connections has found no TLS."""
        self._ready_since = 0.0
        self._last_number = 0
        self._last_sender: Channel | None = None
        """The channel of the last message."""

    @property
    def is_idle(self) -> bool:
        """Whether the peer is neither connected nor connecting."""
        return self.connection is None and self._handshaking is None and self._dial is None

    @property
    def ready_seconds(self) -> float:
        """The time since the active connection completed its handshake."""
        return self._loop.time() - self._ready_since

    def backlog_seconds(self, channel: Channel) -> float:
        """Return the age of a channel's oldest unsent message, or 0 if there is none."""
        paused_at = None if self.connection is None else self.connection.paused_at
        since = [when for when in (self.queue.since(channel.number), paused_at) if when is not None]
        return self._loop.time() - min(since) if since else 0.0

    # Channels

    def open_channel(self, attachment: Attachment, member: Member) -> Channel:
        """Create a cluster's channel to a member, and announce it if connected."""
        self._last_number += 1
        channel = Channel(self, self._last_number, attachment, member)
        self.channels[channel.number] = channel
        for connection in (self.connection, self._handshaking):
            if connection is not None:
                connection.open(channel)
        return channel

    def close_channel(self, channel: Channel) -> None:
        """Close a detached cluster's channel. Its queued messages are still sent if connected."""
        if len(self.channels) == 1:
            self.finish()  # closing the connection also closes its last channel
            return
        del self.channels[channel.number]
        for connection in (self.connection, self._handshaking):
            if connection is not None:
                connection.close(channel)
        if self.connection is None:
            self._counters.dropped_not_attached += self.queue.keep(self.channels)

    def is_trusted(self, connection: Connection, channel: Channel) -> bool:
        """Return whether the connection authenticates the channel's member; True without TLS."""
        tls = self.endpoint.tls
        return tls is None or tls.name_shown(connection.names, channel.member.id) is not None

    # Sending

    def send(self, channel: Channel, size: int, parts: tuple[bytes, ...]) -> None:
        """Send or queue one message. Never raises.

        If the queue is empty, the message is written immediately, without waiting for a loop
        iteration. If the previous message used another channel, however, several clusters share the
        connection and more messages are likely. They are then combined into one write at the end of
        the iteration.

        Arguments:
            size: The message size in bytes, for the queue limit and statistics.
            parts: The message in the transport's wire format.
        """
        if channel.obstacle:
            self._renew_if_due()
        if channel.refused_until and not self._retry_refused(channel):
            self._counters.dropped_refused += 1
            return
        connection = self.connection
        if connection is not None and connection.is_direct and channel is self._last_sender:
            connection.write(b"".join(parts))
            self._counters.writes += 1
            self._counters.messages_sent += 1
            self._counters.bytes_sent += size
            return
        self._last_sender = channel
        if self.queue.add(channel.number, size, parts, self._loop.time()):
            self.endpoint.log.warn(
                self.address,
                "queue full",
                "the send queue exceeds peer_queue_bytes "
                f"({self.endpoint.settings.peer_queue_bytes}); the oldest messages are dropped",
            )
        if connection is not None:
            connection.wake()
        elif self.is_idle:
            self._dial_when_due()

    def _retry_refused(self, channel: Channel) -> bool:
        """Announce a refused channel again if its backoff has expired. Return whether it is
        usable.
        """
        if self._loop.time() < channel.refused_until:
            return False
        channel.refused_until = 0.0
        if self.connection is not None:
            self.connection.open(channel)
        return not channel.refused_until

    # Dialing

    def keep_connected(self) -> None:
        """Connect even if nothing is queued, in order to detect when the remote process exits."""
        if self.is_idle and self._next_dial is None:
            self._dial_when_due()

    def renew(self) -> None:
        """Open a new connection, which replaces the active one after its handshake."""
        if self._dial is None and self._handshaking is None:
            self._begin_dial()

    def _renew_if_due(self) -> None:
        age = self._loop.time() - self._last_dial_at
        if self.connection is None or age < RENEW_SECONDS:
            return
        if age >= RENEW_SHARED_SECONDS or all(each.obstacle for each in self.channels.values()):
            self.renew()

    def reset_backoff(self) -> None:
        """Reset the dial and channel backoffs, because the peer has just made contact.

        The contact may be spoofed, so dials stay at least ``BACKOFF_SECONDS`` apart.
        """
        self._failures = 0
        soonest = max(self._loop.time(), self._last_dial_at + BACKOFF_SECONDS)
        self._next_dial_at = min(self._next_dial_at, soonest)
        for channel in self.channels.values():
            channel.refused_until = min(channel.refused_until, soonest)
        if self._next_dial is not None:
            self._dial_when_due()

    def _dial_when_due(self, delay: float = 0.0) -> None:
        self._cancel_next_dial()
        when = max(self._next_dial_at, self._loop.time() + delay)
        if self._loop.time() >= when:
            self._begin_dial()
        else:
            self._next_dial = self._loop.call_at(when, self._begin_dial)

    def _cancel_next_dial(self) -> None:
        if self._next_dial is not None:
            self._next_dial.cancel()
            self._next_dial = None

    def _begin_dial(self) -> None:
        self._cancel_next_dial()
        self._last_dial_at = self._loop.time()
        self._counters.dials += 1
        self._dial = FallibleTask(
            self._connect(self), (OSError, UnicodeError), name=f"dial {self.address}"
        )
        self._dial.add_done_callback(self._dial_ended)

    async def dial(self, connection: Callable[[], asyncio.BaseProtocol]) -> None:
        """Connect as ``Endpoint.dial``, after checking why earlier connections were closed."""
        if self._closed_handshakes % TLS_PROBE_DIALS == 1 and self.endpoint.tls is None:
            self._may_require_tls = await uses_tls(self._loop, self.address)
        await self.endpoint.dial(self.address, connection)

    def _dial_ended(self, dial: asyncio.Future[None]) -> None:
        if self._dial is dial:
            self._dial = None
        error = None if dial.cancelled() else dial.exception()
        if error is None:
            self._end_if_finished()
            return
        # Treat any exception, such as a UnicodeError for the host name, as a failed dial, so that
        # the peer never gets stuck dialing.
        reason = reason_to_fail(error)
        self._closed_handshakes = 0
        if isinstance(error, ssl.SSLError):
            self._counters.tls_failures += 1
            reason = f"the TLS handshake failed: {reason_of(error)}"
        # asyncio reports a TLS handshake timeout as ConnectionAbortedError.
        is_timeout = isinstance(error, ConnectionAbortedError)
        self._counters.handshake_timeouts += is_timeout
        is_refused = isinstance(error, ConnectionError) and not is_timeout
        self.failed(None, f"failed to connect: {reason}", is_down=is_refused, is_routine=is_refused)

    # Callbacks from connections

    def register(self, connection: Connection) -> bool:
        """Register a new connection. If its certificate matches no channel, abort and return
        False.
        """
        self._dial = None
        self._handshaking = connection
        self._connections.add(connection)
        if any(self.is_trusted(connection, channel) for channel in self.channels.values()):
            return True
        self._counters.wrong_certificates += 1
        expected = sorted({channel.member.id or "any member" for channel in self.channels.values()})
        detail = f"presented a certificate that was not issued to {', '.join(expected)}"
        self.abandon(connection, detail, is_down=False)
        return False

    def activate(self, connection: Connection) -> None:
        """Make a connection the active one after its handshake."""
        if self.connection is not None:
            self.connection.retire()
        for channel in self.channels.values():
            if self.is_trusted(connection, channel):  # an earlier refusal was another connection's
                channel.refused_until = 0.0
                channel.obstacle = ""
        self.connection = connection
        self._handshaking = None
        self._ready_since = self._loop.time()
        self._closed_handshakes = 0
        self.obstacle = ""
        self._counters.connected += 1

    def refused(self, channel: Channel, reason: str) -> None:
        """Handle the peer's refusal of a channel: back off, log, and report a disconnect."""
        self._counters.refusals_received += 1
        channel.refused_until = self._loop.time() + self._backoff(channel.failures)
        channel.failures += 1
        cluster = channel.attachment.cluster
        is_absent = NOT_ATTACHED in reason
        channel.obstacle = (
            f"a process is listening there, but none of its clusters is called {cluster!r}"
            if is_absent
            else f"it refuses this cluster: {reason[:200]}"
        )
        log = self.endpoint.log
        (log.note if is_absent else log.warn)(
            self.address,
            f"refuses {cluster}",
            f"refuses messages for cluster {cluster!r}: {reason[:200]!r}",
        )
        channel.attachment.disconnected(channel.member)

    def abandon(self, connection: Connection, detail: str, *, is_down: bool) -> None:
        """Abort a connection and record the failure."""
        connection.abort()
        if connection in (self.connection, self._handshaking):
            self.failed(connection, detail, is_down=is_down)

    def on_fault(self, connection: Connection, error: FrameError) -> None:
        """Count a protocol error in the peer's response and abort the connection."""
        self._counters.fault(error.fault)
        # If another program has the address, the member's process is not running there.
        is_down = error.fault in (Fault.FOREIGN, Fault.VERSION)
        self.abandon(connection, f"sent an invalid response: {error.detail}", is_down=is_down)

    def lost(self, connection: Connection, error: Exception | None) -> None:
        """Handle a closed socket, as a failure unless this side was closing the connection."""
        is_ready = connection is self.connection
        if (is_ready or connection is self._handshaking) and not self.is_finishing:
            self._counters.connections_lost += is_ready
            # ETIMEDOUT or an unreachable host does not prove that the process is down.
            is_down = error is None or isinstance(error, ConnectionError)
            reason = str(error or "closed by the peer")
            may_be_tls = False
            if not is_ready:
                self._closed_handshakes += 1
                reason += " during the handshake"
                # A single occurrence may just be a process that is exiting.
                if self._closed_handshakes > 1 and self.endpoint.tls is None:
                    may_be_tls = self._may_require_tls
                    reason += "; does the peer require TLS?" if may_be_tls else DOWN_BEHIND_PROXY
            detail = f"the connection was lost: {reason}"
            self.failed(connection, detail, is_down=is_down, is_routine=is_down and not may_be_tls)
        self.closed(connection)

    def closed(self, connection: Connection) -> None:
        """Unregister a connection that is fully closed."""
        self._connections.discard(connection)
        self._forget(connection)
        self._end_if_finished()

    def on_graceful_close(self, connection: Connection, pause: float) -> None:
        """Handle a graceful close by the server.

        Redial immediately if messages are queued; otherwise after ``pause``, as a liveness check.
        """
        self._forget(connection)
        self._next_dial_at = self._loop.time()
        if self.is_idle and not self.is_finishing:
            self._dial_when_due(0.0 if self.queue else pause)

    def failed(
        self,
        connection: Connection | None,
        detail: str,
        *,
        is_down: bool,
        is_routine: bool = False,
        must_redial: bool = False,
    ) -> None:
        """Log a failed connection or dial, and schedule the next attempt.

        Arguments:
            news: Whether the failure shows that the remote process is down.
            is_routine: Whether the failure is normal when a member stops; it is then logged at
                debug level.
            must_redial: Redial even if nothing is queued, to check whether the process is running.
        """
        was_ready = connection is not None and connection is self.connection
        self._forget(connection)
        now = self._loop.time()
        log = self.endpoint.log
        if was_ready and now - self._ready_since >= STABLE_SECONDS:
            self._failures = 0
            self._next_dial_at = now
            for channel in self.channels.values():
                channel.failures = 0
            log.forget(self.address)
            level = logging.DEBUG if is_routine else logging.INFO
            logger.log(level, "%s: %s", self.address, detail, extra={"peer": self.address})
        else:
            self._counters.dials_failed += 1
            self._next_dial_at = now + self._backoff(self._failures)
            self._failures += 1
            if is_routine:
                log.note(self.address, "gone", detail)
            else:
                log.warn(self.address, "dial", detail)
        if self.connection is not None:
            return  # only the replacement failed; the active connection continues
        for channel in self.channels.values():
            channel.refused_until = 0.0  # the next connection announces all channels again
            channel.obstacle = ""
        self.obstacle = detail
        if self.is_finishing:
            self._end_if_finished()
            return
        self._counters.dropped_not_attached += self.queue.keep(self.channels)
        self.queue.drop_before(now - STALE_SECONDS)
        if (self.queue or must_redial) and self.is_idle:
            self._dial_when_due()
        if is_down:
            self.run = None
            self.report_down()

    def report_down(self) -> None:
        """Notify every cluster that the process at this address is down."""
        for channel in list(self.channels.values()):
            channel.attachment.disconnected(channel.member)

    def _forget(self, connection: Connection | None) -> None:
        if connection is self.connection:
            self.connection = None
        if connection is self._handshaking:
            self._handshaking = None

    def _backoff(self, failures: int) -> float:
        longest = min(MAX_BACKOFF_SECONDS, BACKOFF_SECONDS * 2.0 ** min(failures, 16))
        return longest * self.endpoint.random.uniform(0.5, 1.0)

    # Shutdown

    def finish(self) -> None:
        """Send queued messages if connected or connecting, then shut down and resolve ``done``."""
        self.is_finishing = True
        connection = self.connection or self._handshaking
        if connection is not None:
            connection.finish()
        elif self._dial is None or not self.queue:
            self.abort()

    def abort(self) -> None:
        """Shut down immediately. ``done`` resolves when all connections are closed."""
        self.is_finishing = True
        self._cancel_next_dial()
        if self._dial is not None:
            self._dial.cancel()
        for connection in list(self._connections):
            connection.abort()
        self._end_if_finished()

    def _end_if_finished(self) -> None:
        if self.is_finishing and self._dial is None and not self._connections:
            self._cancel_next_dial()
            self.queue.clear()
            self.channels.clear()
            if not self.done.done():
                self.done.set_result(None)
