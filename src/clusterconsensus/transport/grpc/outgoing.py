"""The sending side of the gRPC transport: one long-lived streaming call per peer.

**Batching.** Messages queued while a batch is being written form the next batch. Under load there
are few large batches; when idle, a message is sent immediately.

**Keepalive.** gRPC offers no TCP keepalive, and its servers close a connection that sends
frequent HTTP/2 pings. An empty batch keeps the connection known to firewalls instead. Only the
peer's kernel must acknowledge it, so a frozen peer keeps its idle calls.

**Failure detection.** Each cluster with a channel to the peer receives ``disconnected`` when the
peer ends or refuses the call, when nothing listens at its address (``probe``), or when its run
number changes. After a failed call, the peer is redialed immediately to find out which applies.
Timeouts are not reported.
"""

import asyncio
from contextlib import suppress

import grpc
from google.protobuf.message import DecodeError

from clusterconsensus.transport.address import UNACKED_SECONDS
from clusterconsensus.transport.endpoint import logger
from clusterconsensus.transport.frames import Fault
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.batches import read_message, wrap_batch
from clusterconsensus.transport.grpc.credentials import channel_credentials
from clusterconsensus.transport.grpc.probe import ProbeResult
from clusterconsensus.transport.peer import Channel, Connection, Peer
from clusterconsensus.transport.sockets import KEEPALIVE_SECONDS
from clusterconsensus.util.fallible import FallibleTask

GREETING_SECONDS = 2.0
"""The time within which a peer must respond to the hello."""
PING_SECONDS = 1.0
"""The interval between pings to a peer while messages are being sent."""
PONG_SECONDS = 5.0
"""The time within which a peer must respond to a ping; otherwise the call is reopened."""
SLOWEST_BYTES_PER_SECOND = 256 * 1024
"""The assumed minimum bandwidth, used to extend that time if the ping ends a large batch."""

EXCHANGE = "/clusterconsensus.members.v1.Members/Exchange"
OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),  # a private connection, closed with the channel
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.max_send_message_length", -1),  # the send queue enforces the limit
    # gRPC sets TCP_USER_TIMEOUT only together with pings. Every server accepts one a day.
    ("grpc.keepalive_time_ms", 24 * 3600 * 1000),
    ("grpc.keepalive_timeout_ms", int(UNACKED_SECONDS * 1000)),
)
EMPTY_BATCH = wrap_batch(b"")
PING = pb.Content(ask=True).SerializeToString()
ENDED = (grpc.RpcError, asyncio.InvalidStateError)
"""The errors that reads and writes raise after a call has ended. Its status has the reason."""
LOST = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED, grpc.StatusCode.INTERNAL)
"""The status codes with which gRPC reports a broken connection."""
type StreamStreamCall = "grpc.aio.StreamStreamCall[bytes, bytes]"


class CallEndedError(Exception):
    """A call has ended; the arguments are those of ``Peer.failed``."""

    def __init__(
        self, detail: str, *, is_down: bool, is_routine: bool = False, must_redial: bool = False
    ) -> None:
        super().__init__(detail)
        self.is_down = is_down
        self.is_routine = is_routine
        self.must_redial = must_redial


class OutgoingCall(Connection):
    """An outgoing streaming call, which sends message batches and receives notices.

    Arguments:
        probed: The result of probing the peer's address.
    """

    def __init__(self, peer: Peer, probed: ProbeResult) -> None:
        self.names = probed.names
        self._peer = peer
        self._endpoint = peer.endpoint
        self._loop = peer.endpoint.loop
        self._counters = peer.endpoint.counters
        self._wakeup = asyncio.Event()
        """Wakes the sending task."""
        self._next_ping = 0.0
        self._is_keepalive_due = False
        self._keepalive = self._loop.call_later(KEEPALIVE_SECONDS, self._on_keepalive)
        self._members: dict[str, str] = {}
        """The id of the member that has accepted each cluster's messages on this call."""
        self._deadline = asyncio.timeout(None)
        """The deadline for the outstanding hello or ping."""
        self._task = self._loop.create_task(self._run(probed), name=f"send to {peer.address}")
        self._task.add_done_callback(self._on_ended)

    def _on_ended(self, _: object) -> None:
        self._keepalive.cancel()
        self._peer.closed(self)

    def _on_keepalive(self) -> None:
        self._keepalive = self._loop.call_later(KEEPALIVE_SECONDS, self._on_keepalive)
        self._is_keepalive_due = True
        self._wakeup.set()

    @property
    def _is_ready(self) -> bool:
        return self._peer.connection is self

    def open(self, channel: Channel) -> None:
        """Check the channel's member. Each message names its cluster, so nothing is announced."""
        if member_id := self._members.get(channel.attachment.cluster):
            channel.on_accepted(member_id)

    def close(self, channel: Channel) -> None:
        if self._is_ready:
            left = pb.Content(left=[channel.attachment.cluster]).SerializeToString()
            self._peer.queue.add_control(channel.number, left)
            self._wakeup.set()

    def wake(self) -> None:
        self._wakeup.set()

    def finish(self) -> None:
        self._wakeup.set()

    def abort(self) -> None:
        self._task.cancel()

    # Sending

    async def _run(self, probed: ProbeResult) -> None:
        """Run the call until it ends, and report any failure to the ``Peer``."""
        try:
            async with self._channel(probed) as channel:
                call: StreamStreamCall = channel.stream_stream(EXCHANGE)()
                listening = FallibleTask(self._listen(call), CallEndedError)
                listening.add_done_callback(lambda _: self._wakeup.set())
                try:
                    await self._send_loop(call, listening)
                finally:
                    call.cancel()
                    listening.cancel()
                    await asyncio.wait([listening])
        except CallEndedError as error:
            self._peer.failed(
                self,
                str(error),
                is_down=error.is_down,
                is_routine=error.is_routine,
                must_redial=error.must_redial,
            )
        except Exception as error:  # a bug must not prevent reconnecting
            logger.exception("the call to %s failed with an internal error", self._peer.address)
            self._peer.failed(self, f"internal error: {error!r}", is_down=False)

    def _channel(self, probed: ProbeResult) -> grpc.aio.Channel:
        """Create a gRPC channel to the probed address. It connects on first use."""
        tls = self._endpoint.tls
        if tls is None:
            return grpc.aio.insecure_channel(probed.target, OPTIONS)
        # With TLS, all channels of a peer lead to the same member. gRPC verifies this name again on
        # its own connection.
        member = next(iter(self._peer.channels.values())).member
        name = tls.name_shown(probed.names, member.id) or tls.name_of(member.id)
        options = (*OPTIONS, ("grpc.ssl_target_name_override", name))
        return grpc.aio.secure_channel(probed.target, channel_credentials(tls), options)

    async def _send_loop(self, call: StreamStreamCall, listening: asyncio.Future[None]) -> None:
        """Perform the handshake, then send queued messages until either side ends the call.

        Raises:
            CallEndedError: the peer ended the call or timed out.
        """
        peer = self._peer
        hello = pb.Hello(address=self._endpoint.address, run=self._endpoint.run)
        try:
            async with asyncio.timeout(GREETING_SECONDS) as self._deadline:
                with suppress(*ENDED):
                    await call.write(wrap_batch(pb.Content(hello=hello).SerializeToString()))
                    while not listening.done():
                        if self._is_ready and peer.queue:
                            await call.write(wrap_batch(self._next_content()))
                            self._counters.writes += 1
                        elif self._is_ready and peer.is_finishing:
                            await call.write(wrap_batch(self._detach_notice()))
                            await call.done_writing()
                            break
                        elif self._is_ready and self._is_keepalive_due:
                            self._is_keepalive_due = False
                            async with asyncio.timeout(UNACKED_SECONDS):  # the window may be full
                                await call.write(EMPTY_BATCH)
                        else:
                            self._wakeup.clear()
                            await self._wakeup.wait()
                await listening
        except TimeoutError:
            self._counters.handshake_timeouts += not self._is_ready
            raise CallEndedError("timed out waiting for a response", is_down=False) from None
        if not peer.is_finishing:
            raise await self._final_error(call)

    def _detach_notice(self) -> bytes:
        clusters = {channel.attachment.cluster for channel in self._peer.channels.values()}
        return pb.Content(left=clusters).SerializeToString()

    def _next_content(self) -> bytes:
        """Take the next batch from the queue, and add a ping if one is due."""
        content = self._peer.queue.take()
        now = self._loop.time()
        if self._deadline.when() is None and now >= self._next_ping:
            self._next_ping = now + PING_SECONDS
            self._set_deadline(now + PONG_SECONDS + len(content) / SLOWEST_BYTES_PER_SECOND)
            content += PING
        return content

    def _set_deadline(self, when: float | None) -> None:
        with suppress(RuntimeError):  # the call is ending
            self._deadline.reschedule(when)

    # Receiving notices

    async def _listen(self, call: StreamStreamCall) -> None:
        """Handle notices until the call ends.

        Raises:
            CallEndedError: a notice is malformed.
        """
        with suppress(*ENDED):
            while (data := await read_message(call)) is not None:
                try:
                    self._on_notice(pb.Notice.FromString(data))
                except DecodeError:
                    self._counters.fault(Fault.MALFORMED)
                    raise CallEndedError("sent a malformed notice", is_down=False) from None

    def _on_notice(self, notice: pb.Notice) -> None:
        match notice.WhichOneof("kind"):
            case "welcome":
                self._on_welcome(notice.welcome.run)
            case "heard":
                self._set_deadline(None)
            case "refusing":
                for channel in self._channels_of(notice.refusing.cluster):
                    self._members.pop(notice.refusing.cluster, None)
                    self._peer.refused(channel, notice.refusing.reason)
            case "accepting":
                for channel in self._channels_of(notice.accepting.cluster):
                    self._members[notice.accepting.cluster] = notice.accepting.member
                    channel.on_accepted(notice.accepting.member)

    def _on_welcome(self, run: int) -> None:
        self._set_deadline(None)
        self._peer.activate(self)
        self._wakeup.set()
        earlier, self._peer.run = self._peer.run, run
        if earlier not in (None, run):
            self._peer.report_down()

    def _channels_of(self, cluster: str) -> list[Channel]:
        channels = self._peer.channels.values()
        return [channel for channel in channels if channel.attachment.cluster == cluster]

    async def _final_error(self, call: StreamStreamCall) -> CallEndedError:
        """Return the error that describes why the peer or the network ended a call."""
        code = await call.code()
        detail = await call.details()
        self._counters.connections_lost += self._is_ready
        if code is grpc.StatusCode.OK:
            return CallEndedError("the call was closed by the peer", is_down=True, is_routine=True)
        if code not in LOST:
            return CallEndedError(f"refused the call: {code.name}, {detail[:200]!r}", is_down=True)
        # A failure before the welcome suggests that another program has the port, unless the probe
        # authenticated the peer.
        is_foreign = not self._is_ready and self._endpoint.tls is None
        return CallEndedError(
            f"the call failed: {detail[:200]!r}", is_down=is_foreign, must_redial=self._is_ready
        )
