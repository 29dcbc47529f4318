"""A connection to a peer over gRPC: a call that stays open.

**Batches.** While a parcel is on its way, what is sent meanwhile gathers in the queue and leaves as
the next one. So at load there are few parcels with many messages, and without any a message leaves
at once.

**News (E13).** Each attached cluster with a channel to the peer hears ``disconnected`` when the
peer ends the call or refuses it, when nobody is found at its address (``probe``), and when another
process welcomes than before. After a call that broke the peer is called again at once, to find out
which it is. Silence is not reported.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TypeAlias

import grpc
from google.protobuf.message import DecodeError

from clusterconsensus.transport.endpoint import logger
from clusterconsensus.transport.frames import Fault
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.batches import parcel, received
from clusterconsensus.transport.grpc.credentials import channel_credentials
from clusterconsensus.transport.grpc.probe import Found
from clusterconsensus.transport.peer import Channel, Connection, Peer

GREETING_SECONDS = 2.0
"""A peer that has not answered the hello after this long is given up."""
ASK_SECONDS = 1.0
"""A peer is asked so often whether it hears, while there is something to send."""
ANSWER_SECONDS = 5.0
"""A peer that has not answered that after this long is called again."""

EXCHANGE = "/clusterconsensus.members.v1.Members/Exchange"
OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),  # a connection of its own, that ends with the channel
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.max_send_message_length", -1),  # the queue has the limit
)
ASK = pb.Content(ask=True).SerializeToString()
ENDED = (grpc.RpcError, asyncio.InvalidStateError)
"""What reading and writing raise once a call has ended; its status tells why."""
LOST = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.INTERNAL)
"""What gRPC itself says of a call that broke."""
StreamStreamCall: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"


class FailedError(Exception):
    """A call has ended; the arguments are those of ``Peer.failed``."""

    def __init__(
        self, detail: str, *, news: bool, is_usual: bool = False, is_in_doubt: bool = False
    ) -> None:
        super().__init__(detail)
        self.news = news
        self.is_usual = is_usual
        self.is_in_doubt = is_in_doubt


class OutgoingCall(Connection):
    """A call to a peer: batches of messages go out, notices come back.

    Arguments:
        found: Who answers at the peer's address.
    """

    def __init__(self, peer: Peer, found: Found) -> None:
        self.names = found.names
        self._peer = peer
        self._endpoint = peer.endpoint
        self._loop = peer.endpoint.loop
        self._counters = peer.endpoint.counters
        self._news = asyncio.Event()
        """Something happened that the task may wait for."""
        self._next_ask = 0.0
        self._patience = asyncio.timeout(None)
        """How long the call may go on without an answer that is due."""
        self._task = self._loop.create_task(self._live(found), name=f"send to {peer.address}")
        self._task.add_done_callback(lambda _: peer.closed(self))

    @property
    def _is_ready(self) -> bool:
        return self._peer.connection is self

    def open(self, channel: Channel) -> None:
        """Each message names its cluster."""

    def close(self, channel: Channel) -> None:
        if self._is_ready:
            left = pb.Content(left=[channel.attachment.cluster]).SerializeToString()
            self._peer.queue.add_control(channel.number, left)
            self._news.set()

    def wake(self) -> None:
        self._news.set()

    def finish(self) -> None:
        self._news.set()

    def abort(self) -> None:
        self._task.cancel()

    # Calling

    async def _live(self, found: Found) -> None:
        """The whole call."""
        try:
            async with self._channel(found) as channel:
                call: StreamStreamCall = channel.stream_stream(EXCHANGE)()
                listening = self._loop.create_task(self._listen(call))
                listening.add_done_callback(lambda _: self._news.set())
                try:
                    await self._speak(call, listening)
                finally:
                    call.cancel()
                    listening.cancel()
                    await asyncio.wait([listening])
        except FailedError as error:
            self._peer.failed(
                self,
                str(error),
                news=error.news,
                is_usual=error.is_usual,
                is_in_doubt=error.is_in_doubt,
            )
        except Exception as error:  # a peer must not stay silent for ever because of a defect
            logger.exception("the call to %s fails on a defect", self._peer.address)
            self._peer.failed(self, f"fails: {error!r}", news=False)

    def _channel(self, found: Found) -> grpc.aio.Channel:
        """gRPC's own connection to the process that was found; nothing is connected yet."""
        tls = self._endpoint.tls
        if tls is None:
            return grpc.aio.insecure_channel(found.target, OPTIONS)
        # Every channel of the peer is to this member. gRPC checks the certificate of its own
        # connection for the name, too.
        member = next(iter(self._peer.channels.values())).member
        name = tls.name_shown(found.names, member.id) or tls.name_of(member.id)
        options = (*OPTIONS, ("grpc.ssl_target_name_override", name))
        return grpc.aio.secure_channel(found.target, channel_credentials(tls), options)

    async def _speak(self, call: StreamStreamCall, listening: asyncio.Task[None]) -> None:
        """Say hello, and once that is answered all that waits, until either side ends the call.

        Raises:
            FailedError: the other side did.
        """
        peer = self._peer
        hello = pb.Hello(address=self._endpoint.address, run=self._endpoint.run)
        try:
            async with asyncio.timeout(GREETING_SECONDS) as self._patience:
                with suppress(*ENDED):
                    await call.write(parcel(pb.Content(hello=hello).SerializeToString()))
                    while not listening.done():
                        if self._is_ready and peer.queue:
                            await call.write(parcel(self._next_content()))
                            self._counters.writes += 1
                        elif self._is_ready and peer.is_finishing:
                            await call.write(parcel(self._farewell()))
                            await call.done_writing()
                            break
                        else:
                            self._news.clear()
                            await self._news.wait()
                await listening
        except TimeoutError:
            self._counters.handshake_timeouts += not self._is_ready
            raise FailedError("has not answered in time", news=False) from None
        if not peer.is_finishing:
            raise await self._end_of(call)

    def _farewell(self) -> bytes:
        clusters = {channel.attachment.cluster for channel in self._peer.channels.values()}
        return pb.Content(left=clusters).SerializeToString()

    def _next_content(self) -> bytes:
        """What waits; now and then with the question whether it is heard."""
        content = self._peer.queue.take()
        now = self._loop.time()
        if self._patience.when() is None and now >= self._next_ask:
            self._next_ask = now + ASK_SECONDS
            self._wait_until(now + ANSWER_SECONDS)
            content += ASK
        return content

    def _wait_until(self, when: float | None) -> None:
        with suppress(RuntimeError):  # the call is ending
            self._patience.reschedule(when)

    # Being answered

    async def _listen(self, call: StreamStreamCall) -> None:
        """Take notices until the call ends.

        Raises:
            FailedError: what comes is none.
        """
        with suppress(*ENDED):
            while (data := await received(call)) is not None:
                try:
                    self._on_notice(pb.Notice.FromString(data))
                except DecodeError:
                    self._counters.fault(Fault.MALFORMED)
                    raise FailedError("answers what is no notice", news=False) from None

    def _on_notice(self, notice: pb.Notice) -> None:
        match notice.WhichOneof("kind"):
            case "welcome":
                self._welcomed(notice.welcome.run)
            case "heard":
                self._wait_until(None)
            case "refusing":
                for channel in self._channels_of(notice.refusing.cluster):
                    self._peer.refused(channel, notice.refusing.reason)
            case "accepting":
                for channel in self._channels_of(notice.accepting.cluster):
                    channel.is_taken()

    def _welcomed(self, run: int) -> None:
        self._wait_until(None)
        self._peer.welcomed(self)
        self._news.set()
        earlier, self._peer.run = self._peer.run, run
        if earlier not in (None, run):
            self._peer.report_gone()

    def _channels_of(self, cluster: str) -> list[Channel]:
        channels = self._peer.channels.values()
        return [channel for channel in channels if channel.attachment.cluster == cluster]

    async def _end_of(self, call: StreamStreamCall) -> FailedError:
        """Why a call ended that this side did not end."""
        code, detail = await call.code(), await call.details()
        self._counters.connections_lost += self._is_ready
        if code is grpc.StatusCode.OK:
            return FailedError("the call is closed by the peer", news=True, is_usual=True)
        if code not in LOST:
            return FailedError(f"refuses the call: {code.name}, {detail[:200]!r}", news=True)
        # Before the welcome: another program is there, unless a certificate has proven who it is.
        is_another = not self._is_ready and self._endpoint.tls is None
        return FailedError(
            f"the call is lost: {detail[:200]!r}", news=is_another, is_in_doubt=self._is_ready
        )
