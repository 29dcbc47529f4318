"""Calls of members that carry one message of the protocol and return the answer to it.

Messages are one-way: a participant answers by sending a message of its own. So a call gives its
message to the participant and waits until that sends an answer to the member that asked; this one
message then does not take its usual way. Which answer belongs to which question is told by the
numbers in both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

import grpc
from google.protobuf.message import DecodeError

from clusterconsensus.consensus import messages
from clusterconsensus.consensus.messages import Action, Message
from clusterconsensus.transport import envelope
from clusterconsensus.transport.endpoint import Endpoint
from clusterconsensus.transport.envelope import EnvelopeError
from clusterconsensus.transport.frames import FrameError
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc import unary
from clusterconsensus.transport.grpc.batches import Reader
from clusterconsensus.transport.grpc.conversion import header_to_proto, message_to_proto
from clusterconsensus.transport.grpc.credentials import Context, demand_member, identify

ANSWER_SECONDS = 10.0
"""How long a call without a deadline of its own waits."""
MAX_CALLS = 1_024
"""Calls that wait for an answer."""

Fits: TypeAlias = Callable[[Any, Any], bool]


class Kind(NamedTuple):
    """What one method takes, and what answers it."""

    question: type[Any]
    answers: tuple[type[Any], ...]
    fits: Fits
    """Whether an answer is to this question."""
    is_allowed: Callable[[Any], bool] = lambda _: True


def _same(name: str) -> Fits:
    return lambda question, answer: getattr(question, name) == getattr(answer, name)


def _covers(accept: messages.Accept, answer: messages.Accepted | messages.Reject) -> bool:
    """A follower answers twice: that it follows, and once more when it holds the entries."""
    if answer.ballot != accept.ballot or answer.round < accept.round:
        return False
    last_seq = accept.previous.seq + len(accept.entries)
    return isinstance(answer, messages.Reject) or answer.match >= last_seq


KINDS = {
    "Prepare": Kind(messages.Prepare, (messages.Promise,), _same("ballot")),
    "Accept": Kind(
        messages.Accept,
        (messages.Accepted, messages.Reject),
        _covers,
    ),
    "AddMember": Kind(messages.AddMember, (messages.MembershipReply,), _same("nonce")),
    "RemoveMember": Kind(
        messages.ChangeMember,
        (messages.MembershipReply,),
        _same("nonce"),
        lambda question: question.action is Action.REMOVE,
    ),
    "StartParticipation": Kind(
        messages.StartParticipation, (messages.SnapshotAck,), _same("snapshot")
    ),
    "Submit": Kind(messages.Submit, (messages.SubmitReply,), _same("attempt")),
}


class PendingCall(NamedTuple):
    """A call that waits."""

    kind: Kind
    message: Message
    answer: asyncio.Future[bytes]

    def is_answered_by(self, message: Message) -> bool:
        """Whether this is what the call waits for."""
        if self.answer.done() or not isinstance(message, self.kind.answers):
            return False
        return self.kind.fits(self.message, message)


class MemberCalls:
    """All such calls of one transport."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._waiting: dict[tuple[str, str], list[PendingCall]] = {}
        """By cluster, and by the id of the member that asked."""
        self._count = 0

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """What a gRPC server needs to know, by method."""
        return {name: unary.handler(self._serving(kind)) for name, kind in KINDS.items()}

    def _serving(self, kind: Kind) -> Callable[[Context], Any]:
        async def serve(context: Context) -> bytes:
            await demand_member(self._endpoint.tls, context)
            data = await unary.request_of(context)
            try:
                asked = pb.Letter.FromString(data)
                reader = Reader(self._endpoint.settings.max_message_bytes)
                source = reader.source(asked)
                content = reader.message(source, asked)
            except (DecodeError, FrameError) as error:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"no letter: {error}")
            message = envelope.opened(content)[1]
            if not isinstance(message, kind.question) or not kind.is_allowed(message):
                reason = f"this call does not carry a {type(message).__name__} like this"
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, reason)
            attachment = self._endpoint.attachments.get(asked.cluster)
            if attachment is None:
                reason = f"the cluster {asked.cluster!r} is not here"
                await context.abort(grpc.StatusCode.NOT_FOUND, reason)
            identity = identify(self._endpoint.tls, context, source.member.id)
            if not identity.is_right:
                reason = f"the certificate does not speak for {source.member.id!r}"
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)
            if self._count >= MAX_CALLS:
                reason = f"{MAX_CALLS} calls of this kind are waiting already"
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, reason)
            answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            question = PendingCall(kind, message, answer)
            try:
                async with asyncio.timeout(ANSWER_SECONDS):
                    with self._waits(asked.cluster, source.member.id, question):
                        attachment.receive([content], identity.proven_id)
                        return _repacked(asked.cluster, await answer)
            except TimeoutError:
                reason = f"no answer within {ANSWER_SECONDS} s"
                await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, reason)

        return serve

    @contextmanager
    def _waits(self, cluster: str, member_id: str, question: PendingCall) -> Iterator[None]:
        waiting = self._waiting.setdefault((cluster, member_id), [])
        waiting.append(question)
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1
            waiting.remove(question)
            if not waiting:
                self._waiting.pop((cluster, member_id), None)

    def takes(self, cluster: str, to: str, parts: Sequence[bytes]) -> bool:
        """Whether a message that is about to be sent is the answer that a call waits for."""
        waiting = self._waiting.get((cluster, to))
        if not waiting:
            return False
        content = b"".join(parts)
        try:
            message = envelope.opened(content)[1]
        except EnvelopeError:
            return False  # the peer logs it
        for question in waiting:
            if question.is_answered_by(message):
                question.answer.set_result(content)
                return True
        return False


def _repacked(cluster: str, content: bytes) -> bytes:
    header, message = envelope.opened(content)
    return pb.Letter(
        cluster=cluster, header=header_to_proto(header), message=message_to_proto(message)
    ).SerializeToString()
