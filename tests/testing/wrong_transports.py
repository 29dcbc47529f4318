"""Transports with one deliberate fault each. The suite must find every one."""

import asyncio
import threading
from collections.abc import Sequence
from typing import Any, ClassVar

from clusterconsensus import Member, Receiver, TcpTransport, TransportError
from clusterconsensus.transport.envelope import opened


class Between:
    """A delegating receiver; faulty subclasses override parts of it."""

    def __init__(self, to: Receiver, transport: Wrapped) -> None:
        self.to = to
        self.transport = transport

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        self.to.receive(messages, sender)

    def disconnected(self, member: Member) -> None:
        self.to.disconnected(member)


class Wrapped(TcpTransport):
    """A correct transport that wraps each receiver in a ``Between``."""

    between: ClassVar[type[Between]] = Between

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        await super().attach(cluster, member, self.between(receiver, self))


class Cutting(Wrapped):
    """Treats each socket read as a complete message."""

    class between(Between):  # noqa: N801  # an attribute of Wrapped
        def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
            self.to.receive([message[:65536] for message in messages], sender)


class Lending(Wrapped):
    """Hands over its own buffer, which it will use again."""

    class between(Between):  # noqa: N801
        def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
            self.to.receive([bytearray(message) for message in messages], sender)  # type: ignore[misc]  # the fault


class Choking(TcpTransport):
    """Stops working after an oversized message."""

    is_choked = False

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        self.is_choked |= sum(map(len, parts)) > self.max_message_bytes
        if not self.is_choked:
            super().send(cluster, to, parts)


class Gossiping(Wrapped):
    """Delivers every message to every cluster."""

    class between(Between):  # noqa: N801
        def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
            for attachment in self.transport._attachments.values():
                attachment.receiver.to.receive(messages)  # type: ignore[attr-defined]  # a Between


class Raising(TcpTransport):
    """Raises from ``send`` for an invalid address."""

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        if ":" not in to.address:
            raise TransportError(f"no address: {to.address}")
        super().send(cluster, to, parts)


class Blocking(TcpTransport):
    """Waits until a message has left, for as long as that takes."""

    may_go_on: ClassVar[threading.Event] = threading.Event()

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        if to.id == "c":
            self.may_go_on.wait(50)
        super().send(cluster, to, parts)


class Hoarding(TcpTransport):
    """Retains all messages sent to a connected peer."""

    def __init__(self, address: str, **options: Any) -> None:
        super().__init__(address, **options)
        self.kept: list[bytes] = []

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        if to.id == "c":
            self.kept.append(b"".join(parts))
        super().send(cluster, to, parts)


class Immediate(TcpTransport):
    """Calls back from within ``send``."""

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        if ":" not in to.address and cluster in self._attachments:
            self._attachments[cluster].receiver.disconnected(to)
        super().send(cluster, to, parts)


class Mute(Wrapped):
    """Never reports a disconnect."""

    class between(Between):  # noqa: N801
        def disconnected(self, member: Member) -> None:
            pass


class Exaggerating(Wrapped):
    """When one peer is gone it reports another one, too."""

    class between(Between):  # noqa: N801
        def disconnected(self, member: Member) -> None:
            self.to.disconnected(member)
            for other in self.transport._peers:
                self.to.disconnected(Member("c", other))


class Impatient(Wrapped):
    """Takes silence for an end."""

    class between(Between):  # noqa: N801
        heard = 0

        def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
            self.heard += 1
            super().receive(messages, sender)

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        super().send(cluster, to, parts)
        if cluster in self._attachments:
            receiver = self._attachments[cluster].receiver
            assert isinstance(receiver, self.between)
            asyncio.get_running_loop().call_later(0.3, self._doubt, receiver, receiver.heard, to)

    def _doubt(self, receiver: Impatient.between, heard: int, member: Member) -> None:
        if receiver.heard == heard and self._attachments:
            receiver.disconnected(member)


class Littering(TcpTransport):
    """Leaves a task behind."""

    tasks: ClassVar[list[asyncio.Task[None]]] = []

    async def detach(self, cluster: str) -> None:
        await super().detach(cluster)
        self.tasks.append(asyncio.create_task(asyncio.sleep(60)))


class Leaking(TcpTransport):
    """Leaves a descriptor open, each time."""

    open: ClassVar[list[object]] = []

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        await super().attach(cluster, member, receiver)
        self.open.append(open("/dev/null", "rb"))  # noqa: ASYNC230, SIM115  # the fault


class Lingering(TcpTransport):
    """Calls the receiver after it was detached."""

    async def detach(self, cluster: str) -> None:
        attachment = self._attachments.get(cluster)
        await super().detach(cluster)
        if attachment is not None:
            reported = attachment.receiver.disconnected
            asyncio.get_running_loop().call_later(0.001, reported, attachment.member)


class Indifferent(TcpTransport):
    """Attaches a cluster as often as it is asked to."""

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        self._attachments.pop(cluster, None)
        await super().attach(cluster, member, receiver)


class Narrow(TcpTransport):
    """Has a message size limit too small for any cluster."""

    max_message_bytes = 60_000


class Credulous(Wrapped):
    """Reports a message's claimed sender as authenticated."""

    class between(Between):  # noqa: N801
        def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
            for message in messages:
                self.to.receive([message], opened(message)[0].source_id)


class Signing(TcpTransport):
    """Appends its own id to each message, which stands in for authentication."""

    def __init__(self, address: str, member_id: str) -> None:
        super().__init__(address)
        self._signature = member_id.encode()

    @property
    def max_message_bytes(self) -> int:
        return super().max_message_bytes - 1

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        super().send(cluster, to, (*parts, self._signature))

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        await super().attach(cluster, member, Proving(receiver))


class Proving:
    """The other end of ``Signing``."""

    def __init__(self, to: Receiver) -> None:
        self.to = to
        self.disconnected = to.disconnected

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        for message in messages:
            self.to.receive([message[:-1]], message[-1:].decode())
