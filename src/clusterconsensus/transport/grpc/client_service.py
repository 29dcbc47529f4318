"""The gRPC service for external clients. Each request becomes one of ``calls``, and goes to the
client handler of the cluster that it names.

A request has the fields of its call, under the same names. An error is a standard gRPC status, with
a detailed ``Failure`` in the metadata.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, NoReturn

import grpc
import msgspec
from google.protobuf.message import DecodeError, Message

from clusterconsensus import calls
from clusterconsensus.errors import (
    ConsensusError,
    DeniedError,
    ElectionError,
    InvalidChangeError,
    MembershipError,
    NotAppliedError,
    Outcome,
    OverloadedError,
    QueryError,
    ReadFailedError,
    SessionExpiredError,
    SettingsError,
    SnapshotError,
    WrongClusterError,
)
from clusterconsensus.transport.base import ClientHandler
from clusterconsensus.transport.client_protocol import check_cluster_id
from clusterconsensus.transport.endpoint import logger
from clusterconsensus.transport.grpc import clients_pb2 as pb
from clusterconsensus.transport.grpc import unary
from clusterconsensus.transport.grpc.credentials import Context, caller_of, names_of, period_of
from clusterconsensus.transport.grpc.unread import UnreadResponses
from clusterconsensus.transport.paths import CLUSTER_ID_HEADER, UNLESS_HEADER
from clusterconsensus.transport.responder import (
    ALL_PERMISSIONS,
    Caller,
    note_certificate,
    responder_of,
)
from clusterconsensus.transport.tls import Tls

FAILURE = "clusterconsensus-failure-bin"
"""The key of the ``Failure`` in the trailing metadata."""
MAX_CALLS = 16_384
"""Pending calls of all clients."""
MAX_HELD_READS = MAX_CALLS * 3 // 4
"""With more pending calls, a read is not held, so that watches cannot lock other clients out."""
MAX_CHANGES = 250_000
"""Changes in one request; ``max_pending_changes`` is usually lower."""
MAX_DETAIL_CHARACTERS = 1_000
"""The length limit of error details, because gRPC limits the size of metadata."""
DEADLINE_FRACTION = 0.9
"""The fraction of a client's deadline that the participant may use, so that its error arrives
before the client times out.
"""

_STATUS: tuple[tuple[type[ConsensusError], grpc.StatusCode], ...] = (
    (OverloadedError, grpc.StatusCode.RESOURCE_EXHAUSTED),
    (NotAppliedError, grpc.StatusCode.UNAVAILABLE),
    (QueryError, grpc.StatusCode.INVALID_ARGUMENT),
    (ReadFailedError, grpc.StatusCode.UNAVAILABLE),
    (DeniedError, grpc.StatusCode.PERMISSION_DENIED),
    (SessionExpiredError, grpc.StatusCode.UNKNOWN),
    (InvalidChangeError, grpc.StatusCode.INVALID_ARGUMENT),
    (SettingsError, grpc.StatusCode.INVALID_ARGUMENT),
    (WrongClusterError, grpc.StatusCode.FAILED_PRECONDITION),
    (ElectionError, grpc.StatusCode.ABORTED),
    (SnapshotError, grpc.StatusCode.ABORTED),
)
"""The first matching error class determines the status code."""


def status_of(error: ConsensusError) -> grpc.StatusCode:
    """Return the gRPC status for an error."""
    error = calls.reason(error)
    for kind, code in _STATUS:
        if isinstance(error, kind):
            return code
    if error.outcome is Outcome.UNKNOWN and error.retryable:
        return grpc.StatusCode.DEADLINE_EXCEEDED
    if isinstance(error, MembershipError):
        return grpc.StatusCode.FAILED_PRECONDITION
    if error.outcome is Outcome.NOT_APPLIED and not isinstance(error, calls.TROUBLE):
        return grpc.StatusCode.INVALID_ARGUMENT  # such as what a state's ``query`` refuses
    return grpc.StatusCode.INTERNAL


def failure(reported: calls.Failure) -> pb.Failure:
    """Convert a failure to its protocol buffer."""
    return pb.Failure(
        code=reported.code,
        detail=reported.detail[:MAX_DETAIL_CHARACTERS],
        outcome=reported.outcome.name,
        retryable=reported.retryable,
        kind=reported.kind,
        without_effect=reported.without_effect is True,
    )


# -- requests


def _arguments(request: Message) -> dict[str, Any]:
    """Return a request's fields by name, without the optional ones that are absent."""
    return {
        field.name: getattr(request, field.name)
        for field in request.DESCRIPTOR.fields
        if field.name != "cluster" and (not field.has_presence or request.HasField(field.name))
    }


def _parse_json(text: str, what: str) -> Any:
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidChangeError(f"{what} is not JSON: {error}") from None


def _json_of(request: object) -> bytes:
    """Return the JSON texts in a submit or a read, separated by commas."""
    if isinstance(request, pb.SubmitRequest):
        return ",".join(request.changes).encode()
    return request.question.encode() if isinstance(request, pb.ReadRequest) else b""


def _has_too_many(data: bytes) -> bool:
    """Detect more than ``MAX_CHANGES`` without the cost of parsing. The tag byte of a change never
    occurs in JSON, and at most three times in the change's length.
    """
    change_tag = pb.SubmitRequest.CHANGES_FIELD_NUMBER << 3 | 2
    return data.count(change_tag) > 4 * MAX_CHANGES


def _too_many_error() -> InvalidChangeError:
    return InvalidChangeError(f"a submit must have at most {MAX_CHANGES} changes")


def _submit_arguments(request: pb.SubmitRequest) -> dict[str, Any]:
    if len(request.changes) > MAX_CHANGES:
        raise _too_many_error()
    calls.demand_few("".join(request.changes).encode())
    changes = [_parse_json(text, f"change {at}") for at, text in enumerate(request.changes)]
    return _arguments(request) | {"changes": changes}


def _read_arguments(request: pb.ReadRequest) -> dict[str, Any]:
    fields = _arguments(request)
    calls.demand_few(request.question.encode())
    fields["question"] = _parse_json(request.question, "the question") if request.question else None
    if request.consistency not in pb.ReadRequest.Consistency.values():
        raise SettingsError(f"unknown consistency {request.consistency}")
    fields["consistency"] = pb.ReadRequest.Consistency.Name(request.consistency).lower()
    return fields


# -- responses


class _EncodedResult(msgspec.Struct):
    """A ``calls.Result`` whose value stays JSON."""

    value: msgspec.Raw = msgspec.Raw(b"null")
    error: calls.Failure | None = None


def _submit_reply(text: bytes) -> pb.SubmitReply:
    return pb.SubmitReply(
        results=[
            pb.Result(failure=failure(result.error))
            if result.error is not None
            else pb.Result(value=str(result.value, "utf-8"))
            for result in msgspec.json.decode(text, type=list[_EncodedResult])
        ]
    )


def _status_reply(text: bytes) -> pb.StatusReply:
    status = msgspec.json.decode(text)
    return pb.StatusReply(
        member=status["member"],
        role=status["role"],
        master=status["master"],
        members=[{"id": each["id"], "address": each["address"]} for each in status["members"]],
        commit_sequence=status["commit_sequence"],
        applied_sequence=status["applied_sequence"],
        everything=text.decode(),
    )


class Method(NamedTuple):
    """How one method of the service is served."""

    request: type[Message]
    call: type[Any]
    arguments: Callable[[Any], dict[str, Any]] = _arguments
    reply: Callable[[bytes], Message] = lambda _: pb.Done()
    """Converts the JSON of the result."""


METHODS = {
    "Submit": Method(pb.SubmitRequest, calls.Submit, _submit_arguments, _submit_reply),
    "OpenSession": Method(
        pb.OpenSessionRequest,
        calls.OpenSession,
        reply=lambda session: pb.OpenSessionReply(session=int(session)),
    ),
    "CloseSession": Method(pb.CloseSessionRequest, calls.CloseSession),
    "Read": Method(
        pb.ReadRequest, calls.Read, _read_arguments, lambda text: pb.ReadReply(answer=text.decode())
    ),
    "Status": Method(pb.StatusRequest, calls.Status, reply=_status_reply),
    "Ping": Method(
        pb.PingRequest, calls.Ping, reply=lambda seconds: pb.PingReply(seconds=float(seconds))
    ),
    "AddMember": Method(pb.AddMemberRequest, calls.Add),
    "RemoveMember": Method(pb.RemoveMemberRequest, calls.Remove),
    "ReplaceMember": Method(pb.ReplaceMemberRequest, calls.Replace),
    "MoveMember": Method(pb.MoveMemberRequest, calls.Move),
    "PromoteMember": Method(pb.PromoteMemberRequest, calls.Promote),
    "DemoteMember": Method(pb.DemoteMemberRequest, calls.Demote),
    "SetPriority": Method(pb.SetPriorityRequest, calls.Prioritize),
    "TransferMaster": Method(pb.TransferMasterRequest, calls.Transfer),
    "ResetClock": Method(pb.ResetClockRequest, calls.ResetClock),
    "StartElection": Method(pb.StartElectionRequest, calls.Elect),
    "TakeSnapshot": Method(
        pb.TakeSnapshotRequest,
        calls.Snapshot,
        reply=lambda answer: pb.TakeSnapshotReply(**msgspec.json.decode(answer)),
    ),
}


class ClientService:
    """Serves ``Clients`` for all clusters of one transport.

    Arguments:
        client_handlers: The client handlers by cluster, looked up at each call.
        tls: Maps certificates to permissions. Without it every client has all of them.
    """

    def __init__(self, client_handlers: Mapping[str, ClientHandler], tls: Tls | None) -> None:
        self._handlers = client_handlers
        self._tls = tls
        self._open_calls = 0
        self.unread = UnreadResponses()

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the handler to register with a gRPC server."""
        handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            name: unary.handler(self._handler_for(method)) for name, method in METHODS.items()
        }
        return grpc.method_handlers_generic_handler("clusterconsensus.clients.v1.Clients", handlers)

    def _handler_for(self, method: Method) -> Callable[[Context], Any]:
        async def serve(context: Context) -> bytes:
            if self._open_calls >= MAX_CALLS:
                await _fail(
                    context,
                    OverloadedError(f"the limit of {MAX_CALLS} open client calls is reached"),
                )
            self._open_calls += 1
            try:
                return await self._serve(method, context)
            finally:
                self._open_calls -= 1

        return serve

    async def _serve(self, method: Method, context: Context) -> bytes:
        tls = self._tls
        needed = calls.permission(method.call)
        caller = Caller(caller_of(context), ALL_PERMISSIONS)
        if tls is not None:
            names = names_of(context)
            caller = Caller(caller.name, tls.permissions(names))
            if tls.name_shown(names, "") is None and (period := period_of(context)):
                note_certificate(self._handlers, caller.name, period)
        # The cluster is named in the request, which is read only if some cluster might accept it.
        if needed not in caller.permissions and not any(
            responder_of(handler).admits(method.call, caller) for handler in self._handlers.values()
        ):
            await _fail(context, DeniedError(f"the certificate lacks the permission '{needed}'"))
        data = await unary.request_of(context)
        if _has_too_many(data):
            await _fail(context, _too_many_error())
        try:
            request: Any = method.request.FromString(data)
        except DecodeError:
            reason = f"{len(data)} bytes are not a valid {method.request.__name__}"
            await _fail(context, InvalidChangeError(reason))
        handler = self._handlers.get(request.cluster)
        if handler is None:
            missing = NotAppliedError(f"the cluster {request.cluster!r} is not here")
            await _fail(context, missing, grpc.StatusCode.NOT_FOUND)
        try:
            responder = responder_of(handler)
            responder.admit(method.call, caller)
            metadata = {name: value for name, value in context.invocation_metadata() or ()}  # noqa: C416
            check_cluster_id(responder, str(metadata.get(CLUSTER_ID_HEADER.lower(), "")))
            if method.call is calls.Submit:
                self.unread.admit_submit(context.peer(), bool(request.session))
            call = method.call(timeout_seconds=_time_budget(context), **method.arguments(request))
            digest = metadata.get(UNLESS_HEADER.lower())
            if digest and self._open_calls <= MAX_HELD_READS:
                caller = Caller(caller.name, caller.permissions, known_digest=str(digest))
            caller = msgspec.structs.replace(caller, json=_json_of(request))
            body = await responder.respond(call, caller)
            is_read = method.call is calls.Read or body.is_read_only
            text = await self.unread.gather(body.content, context.peer(), is_read)
            return method.reply(text).SerializeToString()
        except ConsensusError as error:
            await _fail(context, error)
        except Exception as error:
            logger.exception("internal error in a client's %s", method.call.__name__)
            detail = f"internal error: {type(error).__name__}; see the member's log"
            await context.abort(grpc.StatusCode.INTERNAL, detail)


async def _fail(
    context: Context, error: ConsensusError, code: grpc.StatusCode | None = None
) -> NoReturn:
    """End a call with an error."""
    detail = str(error)[:MAX_DETAIL_CHARACTERS]
    reported = failure(calls.failure(error)).SerializeToString()
    await context.abort(code or status_of(error), detail, ((FAILURE, reported),))


def _time_budget(context: Context) -> float | None:
    """Return the time that the member may use, or None if the client set no deadline."""
    left: float | None = context.time_remaining()
    return None if left is None else max(left * DEADLINE_FRACTION, 0.001)
