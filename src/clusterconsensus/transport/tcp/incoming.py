"""The receiving side of the TCP transport: the listener and its connections.

Until it sends a valid hello, a connection gets a small buffer, a short timeout and one of a few
slots. A new connection evicts the oldest such connection, so silent clients cannot lock out a real
peer. All connections are limited in total and per host. The same timeout and slots cover the TLS
handshake, which requires a certificate from the cluster's CA.

Invalid data closes the connection. The error is counted and logged with a rate limit per host, and
the valid messages before it are still delivered.

A cluster's messages from one read are delivered as one batch. When a connection ends, the member of
each channel is reported as disconnected, unless it has another connection. That may be a newer one
from the same process, or two processes may have been started with the same id by mistake, which
must not depose a running master.
"""

import asyncio
import socket
import ssl
from contextlib import suppress
from typing import cast

from clusterconsensus.consensus.types import Member
from clusterconsensus.transport.address import (
    format_address,
    listen,
    parse_address,
    within_file_limit,
)
from clusterconsensus.transport.endpoint import Attachment, Endpoint, logger
from clusterconsensus.transport.frames import (
    MAX_CONTROL_BYTES,
    MAX_NAME_BYTES,
    READ_BYTES,
    Accepted,
    Close,
    Control,
    Fault,
    Frame,
    FrameError,
    FrameParser,
    Hello,
    Open,
    Refused,
    TlsProbeError,
    Welcome,
    decode_control,
    encode_control,
    preamble,
)
from clusterconsensus.transport.sockets import Acceptor, disown, open_transport
from clusterconsensus.transport.tls import LONGEST_CONNECTION_SECONDS, names_in, reason_of

MAX_UNIDENTIFIED = 64
"""The maximum number of connections without a valid hello. At the limit, the oldest is closed."""
MAX_CONNECTIONS = 1024
"""The maximum number of incoming connections, far above any cluster's size."""
MAX_CONNECTIONS_PER_HOST = 256
"""The connection limit per IP address, so that one host cannot use every slot."""
BACKLOG = 128
"""The length of the kernel's accept queue."""
ACCEPT_BATCH = MAX_UNIDENTIFIED // 4
"""Connections accepted per loop iteration. With TLS they stay unidentified for longer, so
handshakes in progress count toward the batch, which would otherwise evict them."""
HANDSHAKE_SECONDS = 3.0
"""The time allowed for a valid hello, and for a refused peer to close its connection."""
LINGER_SECONDS = 3.0
"""How long a connection may still deliver messages after its dialer has opened a replacement."""
MAX_CHANNELS = 1024
"""The maximum number of channels per connection, and thus of clusters shared by two processes."""
MAX_REPLY_BYTES = 64 * 1024
"""The maximum size of buffered replies. A peer that leaves more unread is disconnected."""
SLICE_BYTES = 1024 * 1024
"""After reading this much, a connection lets the event loop run. uvloop would otherwise read the
whole window of a follower that catches up, in one iteration."""


class TcpServer:
    """The TCP listener, which enforces the connection limits."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.connections: dict[IncomingConnection, None] = {}
        self.unidentified: dict[IncomingConnection, None] = {}
        """The connections that have not sent a valid hello, oldest first."""
        self.holders: dict[tuple[str, str], dict[IncomingConnection, None]] = {}
        """The connections of each remote member, by cluster and member id."""
        self._hosts: dict[str, int] = {}
        self._max_connections = within_file_limit(MAX_CONNECTIONS)
        self.stopped = False
        self._acceptors: list[Acceptor] = []
        self._opening: set[asyncio.Task[None]] = set()
        self._emptied: asyncio.Future[None] | None = None

    async def start(self) -> str:
        """Start listening and return the address with the bound port.

        Raises:
            TransportError: listening failed.
        """
        address = self.endpoint.address
        loop = self.endpoint.loop
        sockets = await listen(loop, address, BACKLOG)
        self._acceptors = [
            Acceptor(sock, self._on_accepted, self._on_error, self._batch_size) for sock in sockets
        ]
        return format_address(parse_address(address)[0], sockets[0].getsockname()[1])

    def _batch_size(self) -> int:
        handshake_count = 0 if self.endpoint.accepting is None else len(self.unidentified)
        return max(1, ACCEPT_BATCH - handshake_count)

    def _on_accepted(self, sock: socket.socket) -> None:
        task = self.endpoint.loop.create_task(IncomingConnection(self).accept(sock))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    def _on_error(self, error: OSError) -> None:
        self.endpoint.log.warn(self.endpoint.address, "accept", f"cannot accept: {error}")

    async def stop(self) -> None:
        """Stop listening, close all connections and wait until they are closed."""
        self.stopped = True
        while self._acceptors:
            self._acceptors.pop().close()
        for connection in list(self.connections):
            connection.drop()
        if self._opening:
            await asyncio.wait(self._opening)  # these connections close themselves
        if self.connections:
            self._emptied = self.endpoint.loop.create_future()
            await self._emptied

    def attached(self, attachment: Attachment) -> None:
        """Accept the previously refused channels of a newly attached cluster."""
        for connection in list(self.connections):
            connection.attached(attachment)

    def detached(self, attachment: Attachment) -> None:
        """Refuse the channels of a cluster from now on."""
        for connection in list(self.connections):
            connection.detached(attachment)

    def admit(self, connection: IncomingConnection) -> str | None:
        """Register a new connection. Return the reason if it exceeds a limit, otherwise None."""
        self.endpoint.counters.accepted += 1
        from_host = self._hosts.get(connection.host, 0)
        self._hosts[connection.host] = from_host + 1
        total = len(self.connections)
        self.connections[connection] = None
        if total >= self._max_connections:
            return f"the limit of {self._max_connections} connections is reached"
        if from_host >= MAX_CONNECTIONS_PER_HOST:
            return f"the limit of {MAX_CONNECTIONS_PER_HOST} connections from this host is reached"
        if len(self.unidentified) >= MAX_UNIDENTIFIED:
            oldest = next(iter(self.unidentified))
            del self.unidentified[oldest]
            self.endpoint.counters.turned_away += 1
            oldest.drop()
        self.unidentified[connection] = None
        return None

    def unregister(self, connection: IncomingConnection) -> None:
        """Unregister a closed connection."""
        self.connections.pop(connection, None)
        self.unidentified.pop(connection, None)
        from_host = self._hosts[connection.host] - 1
        if from_host:
            self._hosts[connection.host] = from_host
        else:
            del self._hosts[connection.host]
        if not self.connections and self._emptied is not None and not self._emptied.done():
            self._emptied.set_result(None)


class IncomingChannel:
    """A channel of an incoming connection, with its sender and destination cluster."""

    __slots__ = ("attachment", "cluster", "is_impostor", "member", "number", "sender")

    def __init__(
        self,
        number: int,
        cluster: str,
        member: Member,
        attachment: Attachment | None,
        *,
        sender: str | None,
        is_impostor: bool,
    ) -> None:
        self.number = number
        self.cluster = cluster
        self.member = member
        self.attachment = attachment
        """None while the cluster is not attached here, and always for an impostor."""
        self.sender = sender
        """The member id that was checked against the certificate, or None without TLS."""
        self.is_impostor = is_impostor
        """Whether the dialer's certificate was not issued to this member."""


class IncomingConnection(asyncio.BufferedProtocol):
    """An incoming TCP connection, which receives messages and sends control responses.

    With TLS, ``transport`` exists only after the handshake has succeeded.
    """

    transport: asyncio.Transport

    def __init__(self, server: TcpServer) -> None:
        self.host = "?"
        self.run: int | None = None
        """The peer's run number; None until a valid hello arrives."""
        self._server = server
        self._endpoint = server.endpoint
        self._counters = server.endpoint.counters
        self._parser = FrameParser(MAX_CONTROL_BYTES)
        self.get_buffer = self._parser.buffer  # type: ignore[method-assign]  # saves a call
        self._channels: dict[int, IncomingChannel] = {}
        self._names: frozenset[str] = frozenset()
        """The DNS names in the dialer's certificate."""
        self._handshaking: socket.socket | None = None
        """The socket, until its TLS handshake has succeeded."""
        self._timer: asyncio.TimerHandle | None = None
        self._dropped = False
        self._slice_bytes = 0

    async def accept(self, sock: socket.socket) -> None:
        """Take over an accepted socket. With TLS, the limits apply before the handshake.

        ``start_tls`` is not an option: uvloop may read the start of the handshake before it runs.
        """
        opener = self._endpoint.loop.connect_accepted_socket
        context = self._endpoint.accepting
        with suppress(OSError):  # the first read reports that the client has disconnected
            self.host = str(sock.getpeername()[0])
        try:
            if context is None:
                await open_transport(opener, self, sock)
                return
            self._handshaking = sock
            if self._admit() is None and not self._server.stopped:
                await open_transport(
                    opener,
                    self,
                    sock,
                    ssl=context,
                    ssl_handshake_timeout=2 * HANDSHAKE_SECONDS,  # the hello timer fires first
                    ssl_shutdown_timeout=HANDSHAKE_SECONDS,
                )
        except ssl.SSLError as error:
            self._counters.tls_failures += 1
            self._endpoint.log.warn(
                self.host, "tls", f"the TLS handshake failed: {reason_of(error)}"
            )
        except OSError:
            sock.close()  # the client disconnected, as port checks do
        finally:
            if self._handshaking is not None:
                sock.close()
                self.connection_lost(None)  # the loop does not report a failed handshake

    def _admit(self) -> str | None:
        """Register the connection and start the hello timer. Return why it is rejected, or None."""
        self._timer = self._endpoint.loop.call_later(HANDSHAKE_SECONDS, self._on_hello_timeout)
        reason = self._server.admit(self)
        if reason is not None:
            self._counters.turned_away += 1
            self._endpoint.log.warn(self.host, "crowd", f"connection rejected: {reason}")
        return reason

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.write(preamble())
        if self._handshaking is not None:
            self._handshaking = None
            self._names = names_in(transport.get_extra_info("peercert"))
            if self._dropped:
                self.drop()
        elif (reason := self._admit()) is not None:
            self._refuse(reason)
        if self._server.stopped:
            self.drop()

    # Reading

    def buffer_updated(self, nbytes: int) -> None:
        if self._dropped:
            return
        self._slice_bytes += nbytes
        if self._slice_bytes >= SLICE_BYTES:
            self._slice_bytes = 0
            self.transport.pause_reading()
            self._endpoint.loop.call_soon(self._resume_reading)
        try:
            self._on_frames(self._parser.advance(nbytes), None)
        except TlsProbeError:
            self.drop()
        except FrameError as error:
            self._on_frames(error.frames, error)

    def _resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def _on_frames(self, frames: list[Frame], fault: FrameError | None) -> None:
        """Process frames in order: deliver messages in batches, and handle control messages."""
        batches: dict[int, list[bytes]] = {}
        try:
            for number, content in frames:
                if number:
                    batch = batches.get(number)
                    if batch is None:
                        batches[number] = [content]
                    else:
                        batch.append(content)
                    continue
                if batches:
                    self._deliver(batches)
                    batches = {}
                if self._dropped:
                    return
                self._on_control(decode_control(content))
            if batches:
                self._deliver(batches)
        except FrameError as error:
            fault = error
        if fault is not None:
            self._fault(fault)

    def _deliver(self, batches: dict[int, list[bytes]]) -> None:
        for number, messages in batches.items():
            if self._dropped:
                return
            channel = self._channels.get(number)
            if channel is None:
                raise FrameError(
                    Fault.MALFORMED,
                    f"received a message on channel {number}, which was never opened",
                )
            if channel.attachment is None:
                self._counters.dropped_not_attached += len(messages)
            else:
                channel.attachment.receive(messages, channel.sender)

    def _on_control(self, message: Control) -> None:
        if isinstance(message, Hello):
            if self.run is not None:
                raise FrameError(Fault.MALFORMED, "received a second hello")
            self._on_hello(message)
        elif self.run is None:
            raise FrameError(Fault.MALFORMED, "the first message is not a hello")
        elif isinstance(message, Open):
            self._open(message)
        elif isinstance(message, Close):
            channel = self._channels.pop(message.channel, None)
            if channel is not None:
                self._on_channel_closed(channel)
        else:
            raise FrameError(Fault.MALFORMED, f"received an unexpected {type(message).__name__}")

    def _on_hello(self, hello: Hello) -> None:
        self.run = hello.run
        tls = self._endpoint.tls
        if tls is not None and tls.name_shown(self._names, "") is None:
            # Reject now, so that non-members never get the larger frame limit.
            self._counters.wrong_certificates += 1
            reason = "the certificate is not a member certificate"
            self._endpoint.log.warn(self.host, "impostor", f"{reason}: refused")
            self._refuse(reason)
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if tls is not None:
            self._timer = self._endpoint.loop.call_later(LONGEST_CONNECTION_SECONDS, self._expire)
        self._server.unidentified.pop(self, None)
        self._counters.greeted += 1
        self._parser.limit = self._endpoint.settings.max_message_bytes
        self._parser.read_bytes = READ_BYTES
        self._reply(Welcome(self._endpoint.address))

    def _open(self, message: Open) -> None:
        names = (message.cluster, message.id, message.address)
        if any(len(name.encode()) > MAX_NAME_BYTES for name in names):
            raise FrameError(Fault.MALFORMED, f"a name is longer than {MAX_NAME_BYTES} bytes")
        if len(self._channels) >= MAX_CHANNELS and message.channel not in self._channels:
            raise FrameError(Fault.MALFORMED, f"more than {MAX_CHANNELS} channels are open")
        member = Member(message.id, message.address)
        earlier = self._channels.get(message.channel)
        if earlier is not None and (earlier.cluster, earlier.member) != (message.cluster, member):
            raise FrameError(
                Fault.MALFORMED,
                f"channel {message.channel} is already open for another cluster or member",
            )
        tls = self._endpoint.tls
        is_impostor = tls is not None and not tls.speaks_for(self._names, member.id)
        attachment = None if is_impostor else self._endpoint.attachments.get(message.cluster)
        channel = IncomingChannel(
            message.channel,
            message.cluster,
            member,
            attachment,
            sender=None if tls is None else member.id,
            is_impostor=is_impostor,
        )
        self._channels[message.channel] = channel
        # The warning kinds omit names, which a peer could invent to evade the rate limit.
        if is_impostor:
            self._counters.wrong_certificates += 1
            reason = f"the certificate was not issued to member {member.id!r}"
            self._endpoint.log.warn(self.host, "impostor", f"{reason}: refused")
            self._refuse_channel(channel, reason)
        elif attachment is None:
            reason = f"cluster {message.cluster!r} is not attached here"
            self._endpoint.log.note(self.host, "cluster", f"{reason}: refused")
            self._refuse_channel(channel, reason)
        else:
            self._accept_channel(channel, attachment)

    def _accept_channel(self, channel: IncomingChannel, attachment: Attachment) -> None:
        """Confirm a channel, and register this connection for its member."""
        channel.attachment = attachment
        self._reply(Accepted(channel.number, attachment.member.id))
        holders = self._server.holders.setdefault((channel.cluster, channel.member.id), {})
        for earlier in holders:
            if earlier is not self and earlier.run == self.run:
                earlier.end_after(LINGER_SECONDS)  # the process has replaced that connection
        holders[self] = None
        self._endpoint.on_contact(channel.member.address)

    def _on_channel_closed(self, channel: IncomingChannel) -> None:
        """Unregister a channel, and report a disconnect if its member has no other connection."""
        if self._unregister(channel) and channel.attachment is not None:
            channel.attachment.disconnected(channel.member)

    def _unregister(self, channel: IncomingChannel) -> bool:
        """Unregister this connection for the channel's member. Return whether it was the last."""
        key = (channel.cluster, channel.member.id)
        holders = self._server.holders.get(key, {})
        if self not in holders:
            return False
        del holders[self]
        if not holders:
            del self._server.holders[key]
        return not holders

    # Attaching and detaching clusters

    def attached(self, attachment: Attachment) -> None:
        if self._dropped:
            return
        for channel in self._channels.values():
            is_decided = channel.attachment is not None or channel.is_impostor
            if channel.cluster == attachment.cluster and not is_decided:
                self._accept_channel(channel, attachment)

    def detached(self, attachment: Attachment) -> None:
        for channel in self._channels.values():
            if channel.attachment is attachment:
                channel.attachment = None
                self._unregister(channel)
                self._refuse_channel(channel, f"cluster {channel.cluster!r} is not attached here")

    # Replying and closing

    def _reply(self, message: Control) -> None:
        if self._dropped or self.transport.is_closing():
            return
        self.transport.write(encode_control(message))
        if self.transport.get_write_buffer_size() > MAX_REPLY_BYTES:
            self._fault(FrameError(Fault.MALFORMED, "the peer does not read its replies"))

    def _refuse_channel(self, channel: IncomingChannel, reason: str) -> None:
        self._counters.refusals_sent += 1
        self._reply(Refused(channel.number, reason[:MAX_NAME_BYTES]))

    def _refuse(self, reason: str) -> None:
        """Send a refusal with its reason, and close the connection.

        Input is discarded until the peer closes or a timeout expires, because closing with unread
        data would reset the connection and lose the reason.
        """
        self._dropped = True
        self._counters.refusals_sent += 1
        if not self.transport.is_closing():
            self.transport.write(encode_control(Refused(0, reason[:MAX_NAME_BYTES])))
            if self.transport.can_write_eof():  # TLS cannot; the peer closes on reading the refusal
                self.transport.write_eof()
        self.end_after(HANDSHAKE_SECONDS)

    def _fault(self, error: FrameError) -> None:
        """Count and log a protocol error, and close the connection."""
        if self._dropped:
            return
        self._counters.fault(error.fault)
        self._endpoint.log.warn(self.host, error.fault.value, f"connection closed: {error.detail}")
        self._refuse(error.detail)

    def _on_hello_timeout(self) -> None:
        self._timer = None
        if not self._dropped:
            self._counters.handshake_timeouts += 1
            self._endpoint.log.warn(
                self.host,
                "handshake",
                f"handshake timed out: no hello within {HANDSHAKE_SECONDS} s",
            )
        self.drop()

    def _expire(self) -> None:
        self._timer = None
        self._endpoint.log.warn(
            self.host, "old", "connection closed: the peer did not renew it before its maximum age"
        )
        self.drop()

    def end_after(self, seconds: float) -> None:
        """Close the connection after ``seconds``."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._endpoint.loop.call_later(seconds, self.drop)

    def drop(self) -> None:
        """Close the connection immediately."""
        self._dropped = True
        if self._handshaking is None:
            self.transport.abort()
        else:
            with suppress(OSError):
                self._handshaking.shutdown(socket.SHUT_RDWR)  # makes the handshake fail

    def eof_received(self) -> bool:
        partial = self._parser.partial
        if partial and not self._dropped:
            self._counters.fault(Fault.TRUNCATED)
            logger.debug("%s: the stream ended inside a frame, after %d bytes", self.host, partial)
        return False  # the transport closes itself

    def connection_lost(self, exc: Exception | None) -> None:
        self._dropped = True
        if self not in self._server.connections:
            return  # the loss has already been reported
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._server.unregister(self)
        if self._handshaking is None:
            disown(self.transport)
        silent = exc is not None and not isinstance(exc, ConnectionError)
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            if silent:
                # A keepalive timeout or network error does not prove that the process is down.
                self._unregister(channel)
            else:
                self._on_channel_closed(channel)
