"""The receiving side of the gRPC transport: the streaming calls opened by other members.

A call starts with a hello, and the number of calls is limited. Nothing is read from a caller
without a member certificate. A corrupt or malformed batch ends the call, and the peer reconnects. A
message that is too large or from a newer version is dropped individually. All errors are counted,
and logged with a rate limit per host.

When a peer's process exits, every cluster it sent to is notified. The exit is certain if the peer
announces it or calls with a new run number. The end of a call alone is ambiguous: it may be a
crash, a network timeout, corruption or the connection age limit. The member is therefore probed
(``probe``), and reported as down if it refuses the connection.
"""

import asyncio
from collections import deque
from contextlib import suppress

import grpc

from clusterconsensus.consensus.types import Member
from clusterconsensus.transport.endpoint import Attachment, Endpoint
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.batches import Reader, Source, read_message, unpack
from clusterconsensus.transport.grpc.credentials import Context, Identity, demand_member, identify
from clusterconsensus.transport.grpc.probe import is_gone
from clusterconsensus.util.tracebacks import WithoutTraceback

HANDSHAKE_SECONDS = 3.0
"""The time within which a call must send a valid hello."""
REMEMBER_SECONDS = 5.0
"""How long a failed call's run number is remembered, to detect that its member restarted."""
MAX_CALLS = 1024
"""The maximum number of open calls from members."""
MAX_CLUSTERS = 1024
"""The maximum number of clusters per call."""
MAX_UNSENT_NOTICES = 2 * MAX_CLUSTERS
"""The maximum number of unsent notices. If a peer lets more accumulate, its call is ended."""

NOT_HERE = "the cluster is not attached here"


class PeerChannel:
    """A remote member that sends one cluster's messages on an incoming call."""

    __slots__ = ("attachment", "cluster", "is_impostor", "member", "sender")

    def __init__(self, cluster: str, member: Member, identity: Identity) -> None:
        self.cluster = cluster
        self.member = member
        self.attachment: Attachment | None = None
        """None while the cluster is not attached here, and always for an impostor."""
        self.is_impostor = not identity.is_accepted
        """Whether the caller's certificate was not issued to this member."""
        self.sender = identity.proven_id


class IncomingCalls:
    """The set of open streaming calls from other members."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.calls: dict[IncomingCall, None] = {}
        self.current_calls: dict[tuple[str, str], IncomingCall] = {}
        """The current call of each remote member, by cluster and member id."""
        self.is_stopped = False
        self._probes: set[asyncio.Task[None]] = set()

    async def exchange(self, _: object, context: Context) -> None:
        """Serve one call: ``Members.Exchange``."""
        with WithoutTraceback(grpc.aio.AbortError):
            await self._exchange(context)

    async def _exchange(self, context: Context) -> None:
        counters = self.endpoint.counters
        counters.accepted += 1
        await demand_member(self.endpoint.tls, context)
        if len(self.calls) >= MAX_CALLS:
            counters.turned_away += 1
            reason = f"the limit of {MAX_CALLS} calls is reached"
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, reason)
        call = IncomingCall(self, context)
        self.calls[call] = None
        try:
            await call.serve()
        finally:
            del self.calls[call]
            call.end()

    def attached(self, attachment: Attachment) -> None:
        """Start accepting a newly attached cluster's messages on all calls."""
        for call in list(self.calls):
            call.attached(attachment)

    def detached(self, attachment: Attachment) -> None:
        """Start refusing a detached cluster's messages on all calls."""
        for call in list(self.calls):
            call.detached(attachment)

    async def stop(self, seconds: float) -> None:
        """End all calls gracefully, waiting at most ``seconds``. No disconnects are reported."""
        self.is_stopped = True
        for call in self.calls:
            call.drop()
        for task in self._probes:
            task.cancel()
        tasks = [*self._probes, *(call.task for call in self.calls)]
        if tasks:
            await asyncio.wait(tasks, timeout=seconds)

    def probe_members(self, call: IncomingCall, channels: list[PeerChannel]) -> None:
        """Probe the members of a failed call in the background, and report those that are down.

        The others are remembered for ``REMEMBER_SECONDS``, to detect a restart when they reconnect.
        """
        task = self.endpoint.loop.create_task(self._probe_members(call, channels))
        self._probes.add(task)
        task.add_done_callback(self._probes.discard)

    async def _probe_members(self, call: IncomingCall, channels: list[PeerChannel]) -> None:
        loop = self.endpoint.loop
        gone = {
            address
            for address in {channel.member.address for channel in channels}
            if await is_gone(loop, address)
        }
        for channel in channels:
            if channel.member.address in gone:
                self.left(call, channel, is_down=True)
        await asyncio.sleep(REMEMBER_SECONDS)
        for channel in channels:
            self.left(call, channel, is_down=False)

    def left(self, call: IncomingCall, channel: PeerChannel, *, is_down: bool) -> None:
        """Unregister a member if this is its current call, and report it if ``is_down`` is set."""
        key = (channel.cluster, channel.member.id)
        if self.current_calls.get(key) is call:
            del self.current_calls[key]
            if is_down and channel.attachment is not None:
                channel.attachment.disconnected(channel.member)


class IncomingCall:
    """An incoming streaming call, which receives message batches and sends notices back."""

    def __init__(self, calls: IncomingCalls, context: Context) -> None:
        self.host = context.peer().rpartition(":")[0]
        self.run: int | None = None
        """The peer's run number; None until a valid hello arrives."""
        self._calls = calls
        self._endpoint = calls.endpoint
        self._counters = calls.endpoint.counters
        self._context = context
        self._reader = Reader(calls.endpoint.settings.max_message_bytes)
        self._channels: dict[str, PeerChannel] = {}
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self._notices: deque[pb.Notice] = deque()
        self._writer: asyncio.Task[None] | None = None
        self._is_dropped = False

    async def serve(self) -> None:
        """Receive batches until the call ends."""
        code, reason = grpc.StatusCode.OK, ""
        try:
            await self._receive_batches()
        except asyncio.CancelledError:
            if not self._is_dropped:
                raise
            self.task.uncancel()  # so that the call ends with status OK
        except TimeoutError:
            code = grpc.StatusCode.DEADLINE_EXCEEDED
            reason = f"handshake timed out: no hello within {HANDSHAKE_SECONDS} s"
            self._counters.handshake_timeouts += 1
            self._endpoint.log.warn(self.host, "handshake", reason)
        except FrameError as error:
            code, reason = grpc.StatusCode.INVALID_ARGUMENT, error.detail
            self._on_fault(error, "call aborted")
        if self._writer is not None:  # gRPC cannot send a status while a write is in flight
            await asyncio.wait([self._writer], timeout=HANDSHAKE_SECONDS)
        if reason:
            await self._context.abort(code, reason)

    async def _receive_batches(self) -> None:
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            data = await read_message(self._context)
        if data is None:
            return
        self._on_hello(unpack(data))
        while (data := await read_message(self._context)) is not None:
            content = unpack(data)
            if content.HasField("hello"):
                raise FrameError(Fault.MALFORMED, "received a second hello")
            self._on_batch(content)

    def _on_fault(self, error: FrameError, consequence: str) -> None:
        self._counters.fault(error.fault)
        self._endpoint.log.warn(self.host, error.fault.value, f"{consequence}: {error.detail}")

    def _on_hello(self, content: pb.Content) -> None:
        if not content.HasField("hello"):
            raise FrameError(Fault.MALFORMED, "the first batch has no hello")
        self.run = content.hello.run
        self._counters.greeted += 1
        endpoint = self._endpoint
        welcome = pb.Welcome(address=endpoint.address, run=endpoint.run)
        self._notify(pb.Notice(welcome=welcome))
        self._on_batch(content)

    # Receiving

    def _on_batch(self, content: pb.Content) -> None:
        """Deliver a batch's messages, grouped by cluster, and handle its control fields."""
        batches: dict[str, list[bytes]] = {}
        for letter in content.letters:
            try:
                source = self._reader.source(letter)
                channel = self._channels.get(letter.cluster)
                if channel is None or channel.member != source.member:
                    channel = self._open_channel(letter.cluster, source)
                if channel.attachment is None:
                    self._counters.dropped_not_attached += 1
                    continue
                message = self._reader.message(source, letter)
            except FrameError as error:
                self._on_fault(error, "message dropped")
                continue
            batches.setdefault(letter.cluster, []).append(message)
        for cluster, messages in batches.items():
            attachment = self._channels[cluster].attachment
            if attachment is not None:
                attachment.receive(messages, self._channels[cluster].sender)
        if content.ask:
            self._notify(pb.Notice(heard=pb.Heard()))
        for cluster in content.left:
            if (gone := self._channels.pop(cluster, None)) is not None:
                self._calls.left(self, gone, is_down=True)

    def _open_channel(self, cluster: str, source: Source) -> PeerChannel:
        """Authenticate and register a member that sends its first message on this call."""
        earlier = self._channels.pop(cluster, None)
        if earlier is not None:
            self._calls.left(self, earlier, is_down=True)
        if len(self._channels) >= MAX_CLUSTERS:
            raise FrameError(Fault.MALFORMED, f"more than {MAX_CLUSTERS} clusters on one call")
        identity = identify(self._endpoint.tls, self._context, source.member.id)
        channel = self._channels[cluster] = PeerChannel(cluster, source.member, identity)
        if channel.is_impostor:
            self._counters.wrong_certificates += 1
            reason = f"the certificate was not issued to member {source.member.id!r}"
            self._endpoint.log.warn(self.host, "impostor", f"refused: {reason}")
            self._refuse(channel, reason)
            return channel
        channel.attachment = self._endpoint.attachments.get(cluster)
        if channel.attachment is None:
            self._endpoint.log.note(
                self.host,
                "cluster",  # not the name: a peer could invent names to evade the rate limit
                f"refused messages for cluster {cluster!r}, which is not attached here",
            )
            self._refuse(channel, NOT_HERE)
        else:
            self._accept(channel, channel.attachment)
        return channel

    def _accept(self, channel: PeerChannel, attachment: Attachment) -> None:
        """Make this the member's current call, and report a restart if its run number changed.

        If the call of another run is still open, that call stays current: this caller was started
        with the id of a member that is still running.
        """
        channel.attachment = attachment
        accepting = pb.Accepting(cluster=channel.cluster, member=attachment.member.id)
        self._notify(pb.Notice(accepting=accepting))
        key = (channel.cluster, channel.member.id)
        earlier = self._calls.current_calls.get(key)
        if earlier is None or earlier.run == self.run:
            self._calls.current_calls[key] = self
        elif earlier not in self._calls.calls:  # the member was restarted
            self._calls.current_calls[key] = self
            attachment.disconnected(channel.member)
        self._endpoint.on_contact(channel.member.address)

    # Attaching and detaching clusters

    def attached(self, attachment: Attachment) -> None:
        channel = self._channels.get(attachment.cluster)
        if channel is not None and channel.attachment is None and not channel.is_impostor:
            self._accept(channel, attachment)

    def detached(self, attachment: Attachment) -> None:
        channel = self._channels.get(attachment.cluster)
        if channel is not None and channel.attachment is attachment:
            channel.attachment = None
            self._calls.current_calls.pop((channel.cluster, channel.member.id), None)
            self._refuse(channel, NOT_HERE)

    # Sending notices and closing

    def _refuse(self, channel: PeerChannel, reason: str) -> None:
        self._counters.refusals_sent += 1
        self._notify(pb.Notice(refusing=pb.Refusing(cluster=channel.cluster, reason=reason)))

    def _notify(self, notice: pb.Notice) -> None:
        """Queue a notice to the caller. Notices are sent in order."""
        self._notices.append(notice)
        if len(self._notices) > MAX_UNSENT_NOTICES:
            self.drop()
        elif self._writer is None or self._writer.done():
            self._writer = self._endpoint.loop.create_task(self._write_notices())

    async def _write_notices(self) -> None:
        with suppress(Exception):  # gRPC has no specific exception for a finished call
            while self._notices:
                await self._context.write(self._notices.popleft().SerializeToString())

    def drop(self) -> None:
        """End the call from this side."""
        self._is_dropped = True
        self.task.cancel()

    def end(self) -> None:
        """Clean up after the call, and probe its members unless this side ended it."""
        if self._writer is not None:
            self._writer.cancel()
            self._writer = None  # the traceback of its cancellation refers to this call
        channels = [each for each in self._channels.values() if each.attachment is not None]
        self._channels.clear()
        if self._calls.is_stopped or self._is_dropped or not channels:
            return
        self._calls.probe_members(self, channels)
