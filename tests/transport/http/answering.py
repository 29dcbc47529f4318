"""An HTTP transport with preset answers, and requests to it."""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from clusterconsensus import Member, Transport
from clusterconsensus.consensus.messages import Message
from clusterconsensus.transport import envelope
from clusterconsensus.transport.http.transport import HttpTransport
from tests.transport.helpers import Recorder, member

A = Member("a", "127.0.0.1:1")


def sealed(message: Message, source: Member, to: Member) -> bytes:
    header = envelope.Header(envelope.VERSION, "c1", source.id, "d", source.address, to.id, "")
    return envelope.sealed(header, message)


class Answering(Recorder):
    """A receiver that replies to each message with a preset response."""

    def __init__(self, transport: Transport, own: Member, *answers: Message) -> None:
        super().__init__()
        self.transport, self.own, self.answers = transport, own, answers

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        super().receive(messages, sender)
        asyncio.get_running_loop().call_soon(self.answer)

    def has(self, count: int) -> bool:
        """Return whether the given number of messages has arrived."""
        return len(self.messages) == count

    def answer(self) -> None:
        for answer in self.answers:
            self.transport.send("shop", A, [sealed(answer, self.own, A)])


@asynccontextmanager
async def answering(*answers: Message, **options: Any) -> AsyncIterator[Answering]:
    """A transport with the cluster ``shop``, whose member ``b`` answers ``a``."""
    own = member("b")
    transport = HttpTransport(own.address, **options)
    receiver = Answering(transport, own, *answers)
    await transport.attach("shop", own, receiver)
    try:
        yield receiver
    finally:
        await transport.detach("shop")


def body_of(message: dict[str, Any], source: Member = A) -> bytes:
    return json.dumps(
        {
            "cluster_id": "c1",
            "source_id": source.id,
            "source_address": source.address,
            "to_id": "b",
            "message": message,
        }
    ).encode()


ACCEPT_BY_HAND = msgspec.json.decode(
    b'{"ballot": {"instance": 7, "owner": "a@d1"}, "entries": [], "commit": 41, "round": 5,'
    b'"previous": {"ballot": {"instance": 7, "owner": "a@d1"}, "seq": 41}}'
)
