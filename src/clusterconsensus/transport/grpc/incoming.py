"""The receiving side: the calls by which other members speak, and who speaks on which of them.

A call begins with a hello and is one of a bounded number; of one whose certificate speaks for no
member nothing is read. What is damaged or no parcel ends it, and the other side calls again. A
single letter that cannot be taken, because it is too large or of a later version, is dropped alone.
Everything is counted, and logged once in a while per host.

That a process is gone is news (E13) to every cluster that it spoke for, about the member that
spoke. It is known to be when it says so, and when another run of it calls. A call that merely ends
tells little: the process may have died, the network may have been silent for long or damaged
something, or the connection was too old. So the member is looked for (``probe``): if it refuses,
it is gone.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

import grpc

from clusterconsensus.consensus.types import Member
from clusterconsensus.transport.endpoint import Attachment, Endpoint
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.batches import Reader, Source, received, unpack
from clusterconsensus.transport.grpc.credentials import Context, Identity, demand_member, identify
from clusterconsensus.transport.grpc.probe import is_gone

HANDSHAKE_SECONDS = 3.0
"""A call without a good hello is ended after this long."""
RETURN_SECONDS = 5.0
"""For so long after a call that broke another run of the same member is known to be another."""
MAX_CALLS = 1024
"""Open calls of members."""
MAX_CLUSTERS = 1024
"""Clusters that are spoken for on one call."""
MAX_UNSAID = 2 * MAX_CLUSTERS
"""Notices that a peer does not read; beyond it its call is ended."""

NOT_HERE = "the cluster is not attached here"


class PeerChannel:
    """A member that speaks for a cluster on a call."""

    __slots__ = ("attachment", "cluster", "is_impostor", "member", "sender")

    def __init__(self, cluster: str, member: Member, identity: Identity) -> None:
        self.cluster = cluster
        self.member = member
        self.attachment: Attachment | None = None
        """None while the cluster is not attached here, and always for an impostor."""
        self.is_impostor = not identity.is_right
        """The caller's certificate does not speak for the member."""
        self.sender = identity.proven_id


class IncomingCalls:
    """All calls by which other members speak."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.calls: dict[IncomingCall, None] = {}
        self.holders: dict[tuple[str, str], IncomingCall] = {}
        """By cluster and member id: the call on which that member spoke last."""
        self.is_stopped = False
        self._looking: set[asyncio.Task[None]] = set()

    async def exchange(self, _: object, context: Context) -> None:
        """Serve one call: ``Members.Exchange``."""
        counters = self.endpoint.counters
        counters.accepted += 1
        await demand_member(self.endpoint.tls, context)
        if len(self.calls) >= MAX_CALLS:
            counters.turned_away += 1
            reason = f"there are {MAX_CALLS} calls already"
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, reason)
        call = IncomingCall(self, context)
        self.calls[call] = None
        try:
            await call.serve()
        finally:
            del self.calls[call]
            call.end()

    def attached(self, attachment: Attachment) -> None:
        """Take what was refused because this cluster was not here."""
        for call in list(self.calls):
            call.attached(attachment)

    def detached(self, attachment: Attachment) -> None:
        """Refuse what is for this cluster from now on."""
        for call in list(self.calls):
            call.detached(attachment)

    async def stop(self, seconds: float) -> None:
        """End all calls in good order, as far as that can be done in so many seconds. Nothing is
        reported any more."""
        self.is_stopped = True
        for call in self.calls:
            call.drop()
        for task in self._looking:
            task.cancel()
        tasks = [*self._looking, *(call.task for call in self.calls)]
        if tasks:
            await asyncio.wait(tasks, timeout=seconds)

    def look_for(self, call: IncomingCall, speakers: list[PeerChannel]) -> None:
        """A call broke. Report those of its speakers that are gone, and for a while know the others
        again when they call."""
        task = self.endpoint.loop.create_task(self._look_for(call, speakers))
        self._looking.add(task)
        task.add_done_callback(self._looking.discard)

    async def _look_for(self, call: IncomingCall, speakers: list[PeerChannel]) -> None:
        loop = self.endpoint.loop
        gone = {
            address
            for address in {speaker.member.address for speaker in speakers}
            if await is_gone(loop, address)
        }
        for speaker in speakers:
            if speaker.member.address in gone:
                self.left(call, speaker, is_news=True)
        await asyncio.sleep(RETURN_SECONDS)
        for speaker in speakers:
            self.left(call, speaker, is_news=False)

    def left(self, call: IncomingCall, speaker: PeerChannel, *, is_news: bool) -> None:
        """A member does not speak on this call any more; unless it does on another, that may be
        news."""
        key = (speaker.cluster, speaker.member.id)
        if self.holders.get(key) is call:
            del self.holders[key]
            if is_news and speaker.attachment is not None:
                speaker.attachment.disconnected(speaker.member)


class IncomingCall:
    """One call: parcels come in, notices go back."""

    def __init__(self, calls: IncomingCalls, context: Context) -> None:
        self.host = context.peer().rpartition(":")[0]
        self.run: int | None = None
        """The peer's run number; None until its hello was good."""
        self._calls = calls
        self._endpoint = calls.endpoint
        self._counters = calls.endpoint.counters
        self._context = context
        self._reader = Reader(calls.endpoint.settings.max_message_bytes)
        self._speakers: dict[str, PeerChannel] = {}
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self._unsaid: deque[pb.Notice] = deque()
        self._telling: asyncio.Task[None] | None = None
        self._is_dropped = False

    async def serve(self) -> None:
        """Take parcels until the call ends."""
        code, reason = grpc.StatusCode.OK, ""
        try:
            await self._take_all()
        except asyncio.CancelledError:
            if not self._is_dropped:
                raise
            self.task.uncancel()  # and so the call ends in good order
        except TimeoutError:
            code = grpc.StatusCode.DEADLINE_EXCEEDED
            reason = f"has not said hello within {HANDSHAKE_SECONDS} s"
            self._counters.handshake_timeouts += 1
            self._endpoint.log.warn(self.host, "handshake", reason)
        except FrameError as error:
            code, reason = grpc.StatusCode.INVALID_ARGUMENT, error.detail
            self._on_fault(error, "the call is ended")
        if self._telling is not None:  # gRPC bears no status beside a notice
            await asyncio.wait([self._telling], timeout=HANDSHAKE_SECONDS)
        if reason:
            await self._context.abort(code, reason)

    async def _take_all(self) -> None:
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            data = await received(self._context)
        if data is None:
            return
        self._greeted(unpack(data))
        while (data := await received(self._context)) is not None:
            content = unpack(data)
            if content.HasField("hello"):
                raise FrameError(Fault.MALFORMED, "a second hello")
            self._take(content)

    def _on_fault(self, error: FrameError, consequence: str) -> None:
        self._counters.fault(error.fault)
        self._endpoint.log.warn(self.host, error.fault.value, f"{consequence}: {error.detail}")

    def _greeted(self, content: pb.Content) -> None:
        if not content.HasField("hello"):
            raise FrameError(Fault.MALFORMED, "the first parcel has no hello")
        self.run = content.hello.run
        self._counters.greeted += 1
        endpoint = self._endpoint
        welcome = pb.Welcome(address=endpoint.address, run=endpoint.run)
        self._tell(pb.Notice(welcome=welcome))
        self._take(content)

    # Receiving

    def _take(self, content: pb.Content) -> None:
        """Deliver letters, those of one cluster together."""
        batches: dict[str, list[bytes]] = {}
        for found in content.letters:
            try:
                source = self._reader.source(found)
                speaker = self._speakers.get(found.cluster)
                if speaker is None or speaker.member != source.member:
                    speaker = self._speaks(found.cluster, source)
                if speaker.attachment is None:
                    self._counters.dropped_not_attached += 1
                    continue
                message = self._reader.message(source, found)
            except FrameError as error:
                self._on_fault(error, "a message is dropped")
                continue
            batches.setdefault(found.cluster, []).append(message)
        for cluster, messages in batches.items():
            attachment = self._speakers[cluster].attachment
            if attachment is not None:
                attachment.receive(messages, self._speakers[cluster].sender)
        if content.ask:
            self._tell(pb.Notice(heard=pb.Heard()))
        for cluster in content.left:
            if (gone := self._speakers.pop(cluster, None)) is not None:
                self._calls.left(self, gone, is_news=True)

    def _speaks(self, cluster: str, source: Source) -> PeerChannel:
        """A member speaks for the first time on this call."""
        earlier = self._speakers.pop(cluster, None)
        if earlier is not None:
            self._calls.left(self, earlier, is_news=True)
        if len(self._speakers) >= MAX_CLUSTERS:
            raise FrameError(Fault.MALFORMED, f"more than {MAX_CLUSTERS} clusters on one call")
        identity = identify(self._endpoint.tls, self._context, source.member.id)
        speaker = self._speakers[cluster] = PeerChannel(cluster, source.member, identity)
        if speaker.is_impostor:
            self._counters.wrong_certificates += 1
            reason = f"the certificate does not speak for {source.member.id!r}"
            self._endpoint.log.warn(self.host, "impostor", f"is refused: {reason}")
            self._refuse(speaker, reason)
            return speaker
        speaker.attachment = self._endpoint.attachments.get(cluster)
        if speaker.attachment is None:
            self._endpoint.log.note(
                self.host,
                "cluster",  # not its name: a stranger may invent any number of them
                f"sends for cluster {cluster!r}, which is not attached here: refused",
            )
            self._refuse(speaker, NOT_HERE)
        else:
            self._hold(speaker)
        return speaker

    def _hold(self, speaker: PeerChannel) -> None:
        """From now on the member speaks on this call."""
        key = (speaker.cluster, speaker.member.id)
        earlier = self._calls.holders.get(key)
        is_another = earlier is not None and earlier.run != self.run
        if not is_another or earlier not in self._calls.calls:
            self._calls.holders[key] = self
            if is_another and speaker.attachment is not None:
                speaker.attachment.disconnected(speaker.member)  # it was restarted
        # Otherwise this process was started with the name of a member that runs.
        self._endpoint.heard_from(speaker.member.address)

    # Clusters that come and go

    def attached(self, attachment: Attachment) -> None:
        speaker = self._speakers.get(attachment.cluster)
        if speaker is not None and speaker.attachment is None and not speaker.is_impostor:
            speaker.attachment = attachment
            self._tell(pb.Notice(accepting=pb.Accepting(cluster=speaker.cluster)))
            self._hold(speaker)

    def detached(self, attachment: Attachment) -> None:
        speaker = self._speakers.get(attachment.cluster)
        if speaker is not None and speaker.attachment is attachment:
            speaker.attachment = None
            self._calls.holders.pop((speaker.cluster, speaker.member.id), None)
            self._refuse(speaker, NOT_HERE)

    # Answering and ending

    def _refuse(self, speaker: PeerChannel, reason: str) -> None:
        self._counters.refusals_sent += 1
        self._tell(pb.Notice(refusing=pb.Refusing(cluster=speaker.cluster, reason=reason)))

    def _tell(self, notice: pb.Notice) -> None:
        """Send a notice, after those before it."""
        self._unsaid.append(notice)
        if len(self._unsaid) > MAX_UNSAID:
            self.drop()
        elif self._telling is None or self._telling.done():
            self._telling = self._endpoint.loop.create_task(self._tell_all())

    async def _tell_all(self) -> None:
        with suppress(Exception):  # gRPC has no type for a call that has ended meanwhile
            while self._unsaid:
                await self._context.write(self._unsaid.popleft().SerializeToString())

    def drop(self) -> None:
        """End the call from this side."""
        self._is_dropped = True
        self.task.cancel()

    def end(self) -> None:
        """The call has ended."""
        if self._telling is not None:
            self._telling.cancel()
        speakers = [each for each in self._speakers.values() if each.attachment is not None]
        self._speakers.clear()
        if self._calls.is_stopped or self._is_dropped or not speakers:
            return
        self._calls.look_for(self, speakers)
