"""Unary gRPC methods that take one protocol message and return the reply to it.

Protocol messages are one-way: a participant replies by sending a new message. A call therefore
delivers its message and waits until the participant sends a reply to the calling member. That reply
becomes the call's response instead of being sent normally. Replies are matched by fields such as
the ballot or nonce.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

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

REPLY_SECONDS = 10.0
"""The maximum time that a call waits for its reply."""
MAX_CALLS = 1_024
"""The maximum number of calls waiting for a reply."""

type ReplyMatcher = Callable[[Any, Any], bool]


class Kind(NamedTuple):
    """The request type and the reply types of one unary method."""

    request: type[Any]
    replies: tuple[type[Any], ...]
    matches: ReplyMatcher
    """Returns whether a reply belongs to a request."""
    is_allowed: Callable[[Any], bool] = lambda _: True


def _match_by(name: str) -> ReplyMatcher:
    return lambda request, reply: getattr(request, name) == getattr(reply, name)


def _is_final_reply(accept: messages.Accept, reply: messages.Accepted | messages.Reject) -> bool:
    """Return whether ``reply`` is the final reply to ``accept``.

    A follower replies twice: on receipt, and again once it has stored the entries.
    """
    if reply.ballot != accept.ballot or reply.round < accept.round:
        return False
    last_seq = accept.previous.seq + len(accept.entries)
    return isinstance(reply, messages.Reject) or reply.match >= last_seq


KINDS = {
    "Prepare": Kind(messages.Prepare, (messages.Promise,), _match_by("ballot")),
    "Accept": Kind(messages.Accept, (messages.Accepted, messages.Reject), _is_final_reply),
    "AddMember": Kind(messages.AddMember, (messages.MembershipReply,), _match_by("nonce")),
    "RemoveMember": Kind(
        messages.ChangeMember,
        (messages.MembershipReply,),
        _match_by("nonce"),
        lambda request: request.action is Action.REMOVE,
    ),
    "StartParticipation": Kind(
        messages.StartParticipation, (messages.SnapshotAck,), _match_by("snapshot")
    ),
    "Submit": Kind(messages.Submit, (messages.SubmitReply,), _match_by("attempt")),
}


class PendingCall(NamedTuple):
    """A unary call that is waiting for its reply."""

    kind: Kind
    message: Message
    reply: asyncio.Future[bytes]

    def is_answered_by(self, message: Message) -> bool:
        """Return whether ``message`` is the reply to this call."""
        if self.reply.done() or not isinstance(message, self.kind.replies):
            return False
        return self.kind.matches(self.message, message)


class MemberCalls:
    """The handlers and pending calls of a transport's unary member methods."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._waiting: dict[tuple[str, str], list[PendingCall]] = {}
        """The pending calls, by cluster and calling member id."""
        self._count = 0

    def handlers(self) -> dict[str, grpc.RpcMethodHandler]:  # type: ignore[type-arg]
        """Return the gRPC handlers by method name."""
        return {name: unary.handler(self._handler_for(kind)) for name, kind in KINDS.items()}

    def _handler_for(self, kind: Kind) -> Callable[[Context], Any]:
        async def serve(context: Context) -> bytes:
            await demand_member(self._endpoint.tls, context)
            data = await unary.request_of(context)
            try:
                letter = pb.Letter.FromString(data)
                reader = Reader(self._endpoint.settings.max_message_bytes)
                source = reader.source(letter)
                content = reader.message(source, letter)
            except (DecodeError, FrameError) as error:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"invalid Letter: {error}")
            message = envelope.opened(content)[1]
            if not isinstance(message, kind.request) or not kind.is_allowed(message):
                reason = f"this {type(message).__name__} message is not valid for the called method"
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, reason)
            attachment = self._endpoint.attachments.get(letter.cluster)
            if attachment is None:
                reason = f"the cluster {letter.cluster!r} is not here"
                await context.abort(grpc.StatusCode.NOT_FOUND, reason)
            identity = identify(self._endpoint.tls, context, source.member.id)
            if not identity.is_accepted:
                reason = f"the certificate was not issued to member {source.member.id!r}"
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)
            if self._count >= MAX_CALLS:
                reason = f"{MAX_CALLS} calls of this kind are waiting already"
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, reason)
            reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            request = PendingCall(kind, message, reply)
            try:
                async with asyncio.timeout(REPLY_SECONDS):
                    with self._register(letter.cluster, source.member.id, request):
                        attachment.receive([content], identity.proven_id)
                        return _encode_reply(letter.cluster, await reply)
            except TimeoutError:
                reason = f"timed out: no reply within {REPLY_SECONDS} s"
                await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, reason)

        return serve

    @contextmanager
    def _register(self, cluster: str, member_id: str, request: PendingCall) -> Iterator[None]:
        waiting = self._waiting.setdefault((cluster, member_id), [])
        waiting.append(request)
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1
            waiting.remove(request)
            if not waiting:
                self._waiting.pop((cluster, member_id), None)

    def try_reply(self, cluster: str, to: str, parts: Sequence[bytes]) -> bool:
        """If an outgoing message is the reply to a pending call, complete it and return True."""
        waiting = self._waiting.get((cluster, to))
        if not waiting:
            return False
        content = b"".join(parts)
        try:
            message = envelope.opened(content)[1]
        except EnvelopeError:
            return False  # the normal send path logs the error
        for request in waiting:
            if request.is_answered_by(message):
                request.reply.set_result(content)
                return True
        return False


def _encode_reply(cluster: str, content: bytes) -> bytes:
    header, message = envelope.opened(content)
    return pb.Letter(
        cluster=cluster, header=header_to_proto(header), message=message_to_proto(message)
    ).SerializeToString()
