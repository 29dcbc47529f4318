"""The sending side of the TCP transport: writes frames and reads control responses.

With TLS, a channel is announced only if the peer's certificate was issued to the channel's member.
Otherwise its messages are dropped until a later connection presents the right certificate. TLS
connections are replaced periodically. The old one stays in use until the new one is ready, so that
its closing is not mistaken for a process exit.
"""

import asyncio
import math
from typing import cast

from clusterconsensus.transport.frames import (
    MAX_CONTROL_BYTES,
    Accepted,
    Close,
    Control,
    Fault,
    FrameError,
    FrameParser,
    Hello,
    Open,
    Refused,
    Welcome,
    decode_control,
    encode_control,
    preamble,
)
from clusterconsensus.transport.peer import Channel, Peer, SocketConnection
from clusterconsensus.transport.sockets import disown
from clusterconsensus.transport.tls import (
    CONNECTION_SECONDS,
    LONGEST_CONNECTION_SECONDS,
    names_in,
)

GREETING_SECONDS = 2.0
"""The time within which a peer must respond to the hello."""
HIGH_WATER_BYTES = 1024 * 1024
"""The write buffer size at which writing pauses. It resumes below ``LOW_WATER_BYTES``."""
LOW_WATER_BYTES = 256 * 1024


class OutgoingConnection(SocketConnection, asyncio.BufferedProtocol):
    """A connection that this process has dialed."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._endpoint = peer.endpoint
        self._loop = peer.endpoint.loop
        self._parser = FrameParser(MAX_CONTROL_BYTES)
        self.get_buffer = self._parser.buffer  # type: ignore[method-assign]  # saves a call

    @property
    def _is_ready(self) -> bool:
        return self._peer.connection is self

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.write = self.transport.write  # type: ignore[method-assign]  # saves a call
        self.names = names_in(transport.get_extra_info("peercert"))
        self.transport.set_write_buffer_limits(high=HIGH_WATER_BYTES, low=LOW_WATER_BYTES)
        if self._peer.register(self):
            self._send_hello()

    def _send_hello(self) -> None:
        """Send the hello and announce the channels.

        Messages wait for the welcome, so that a refusal loses none. This costs one round trip per
        connection.
        """
        peer = self._peer
        self.timer = self._loop.call_later(GREETING_SECONDS, self._greeting_timeout)
        hello = encode_control(Hello(self._endpoint.address, self._endpoint.run))
        opens = [self._announcement(channel) for channel in peer.channels.values()]
        self.write(b"".join((preamble(), hello, *opens)))
        if not all(opens) and peer.connection is None:
            kept = [item.number for item in peer.channels.values() if peer.is_trusted(self, item)]
            self._endpoint.counters.dropped_refused += peer.queue.keep(kept)

    def _greeting_timeout(self) -> None:
        self._endpoint.counters.handshake_timeouts += 1
        detail = f"handshake timed out: no response to the hello within {GREETING_SECONDS} s"
        self._peer.abandon(self, detail, is_down=False)

    # Sending

    def open(self, channel: Channel) -> None:
        self.write(self._announcement(channel))

    def _announcement(self, channel: Channel) -> bytes:
        """Return the frame that opens a channel.

        If the peer's certificate does not match the member, block the channel and return ``b""``.
        """
        if not self._peer.is_trusted(self, channel):
            self._endpoint.counters.wrong_certificates += 1
            self._endpoint.log.warn(
                self._peer.address,
                f"is not {channel.member.id}",
                f"presented a certificate that was not issued to {channel.member.id!r}: nothing "
                "is sent to it",
            )
            channel.obstacle = f"its certificate was not issued to {channel.member.id!r}"
            channel.refused_until = math.inf  # the certificate cannot change on this connection
            return b""
        own = channel.attachment.member
        return encode_control(Open(channel.number, channel.attachment.cluster, own.id, own.address))

    def close(self, channel: Channel) -> None:
        frame = encode_control(Close(channel.number))
        if self._is_ready:
            self._peer.queue.add_control(channel.number, frame)
            self.flush()
        else:
            self.write(frame)

    def wake(self) -> None:
        if self.is_direct:
            self.is_direct = False
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write queued messages until the queue is empty or the write buffer is full."""
        queue = self._peer.queue
        is_closing = self.transport.is_closing
        while queue and self._is_ready and self.paused_at is None and not is_closing():
            self.write(queue.take())
            self._endpoint.counters.writes += 1
        self.is_direct = self._is_ready and self.paused_at is None and not is_closing()

    def pause_writing(self) -> None:
        self.paused_at = self._loop.time()
        self.is_direct = False

    def resume_writing(self) -> None:
        self.paused_at = None
        self.flush()

    # Receiving control messages

    def buffer_updated(self, nbytes: int) -> None:
        try:
            for channel, content in self._parser.advance(nbytes):
                if self.transport.is_closing():
                    return
                if channel:
                    raise FrameError(
                        Fault.MALFORMED, "received a data frame on an outgoing connection"
                    )
                self._on_control(decode_control(content))
        except FrameError as error:
            self._peer.on_fault(self, error)
            return
        if self._is_ready:  # flush only after handling all control messages of this read
            if self._peer.is_finishing:
                self.finish()
            else:
                self.flush()

    def _on_control(self, message: Control) -> None:
        peer = self._peer
        match message:
            case Welcome() if not self._is_ready:
                self.stop_timer()
                peer.activate(self)
                if self._endpoint.tls is not None:
                    lifetime = CONNECTION_SECONDS * self._endpoint.random.uniform(0.8, 0.9)
                    self.timer = self._loop.call_later(lifetime, self._on_renewal_due)
            case Refused(channel=0, reason=reason):
                self._endpoint.counters.refusals_received += 1
                peer.abandon(self, f"refused the connection: {reason[:200]!r}", is_down=True)
            case Refused(channel=number, reason=reason):
                if (channel := peer.channels.get(number)) is not None:
                    peer.refused(channel, reason)
            case Accepted(channel=number, id=member_id):
                channel = peer.channels.get(number)
                if channel is not None and peer.is_trusted(self, channel):
                    channel.on_accepted(member_id)
            case _:
                raise FrameError(
                    Fault.MALFORMED, f"received an unexpected {type(message).__name__}"
                )

    # Closing

    def _on_renewal_due(self) -> None:
        if self._peer.ready_seconds > LONGEST_CONNECTION_SECONDS:
            detail = "the connection reached its maximum age, and renewing it failed"
            self._peer.abandon(self, detail, is_down=False)
            return
        self.timer = self._loop.call_later(CONNECTION_SECONDS / 10, self._on_renewal_due)
        self._peer.renew()

    def retire(self) -> None:
        self.finish()  # earlier messages are still sent

    def finish(self) -> None:
        queue = self._peer.queue
        if self._is_ready:
            self.stop_timer()
            while queue and not self.transport.is_closing():
                self.write(queue.take())
                self._endpoint.counters.writes += 1
            self.is_direct = False
            self.transport.close()
        elif not queue:
            self.abort()  # if messages are queued, wait for the welcome instead

    def connection_lost(self, exc: Exception | None) -> None:
        self.stop_timer()
        disown(self.transport)
        self._peer.lost(self, exc)
