"""The mapping of gRPC client requests to calls, and of results and errors to responses."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, get_args

import grpc
import pytest

from clusterconsensus import calls, errors
from clusterconsensus.calls import MAX_NESTED, Call, Permission
from clusterconsensus.errors import ConsensusError, Outcome
from clusterconsensus.transport.grpc import GrpcTransport, client_service
from clusterconsensus.transport.grpc import clients_pb2 as pb
from clusterconsensus.transport.grpc.client_service import FAILURE, MAX_CHANGES, METHODS, status_of
from clusterconsensus.transport.tls import CLIENT_NAME, Tls
from tests.transport.certificates import names_of, write
from tests.transport.grpc.helpers import client_stub
from tests.transport.helpers import Recorder, member, run

STATUS = {
    "member": {"id": "a", "address": "a:1"},
    "role": "follower",
    "master": None,
    "members": [{"id": "a", "address": "a:1", "standing": "voter"}],
    "commit_sequence": 7,
    "applied_sequence": 6,
}

REQUESTS: list[tuple[Any, Call, object, Any]] = [
    (
        pb.SubmitRequest(changes=["[1, 2.5]", "9007199254740993"], session=3, number=4),
        calls.Submit(changes=[[1, 2.5], 2**53 + 1], session=3, number=4),
        [
            calls.Result(value=2**53 + 1),
            calls.Result(error=calls.failure(errors.ApplyError("ValueError", "no"))),
        ],
        pb.SubmitReply(
            results=[
                pb.Result(value="9007199254740993"),
                pb.Result(
                    failure=pb.Failure(
                        code="apply", detail="no", outcome=pb.Failure.APPLIED, kind="ValueError"
                    )
                ),
            ]
        ),
    ),
    (
        pb.OpenSessionRequest(client="till"),
        calls.OpenSession(client="till"),
        5,
        pb.OpenSessionReply(session=5),
    ),
    (pb.CloseSessionRequest(session=5), calls.CloseSession(session=5), None, pb.Done()),
    (
        pb.ReadRequest(question='"x"', consistency=pb.ReadRequest.LOCAL, max_staleness_seconds=0.5),
        calls.Read(question="x", consistency="local", max_staleness_seconds=0.5),
        {"x": None},
        pb.ReadReply(answer='{"x":null}'),
    ),
    (pb.ReadRequest(), calls.Read(), None, pb.ReadReply(answer="null")),
    (
        pb.StatusRequest(),
        calls.Status(),
        STATUS,
        pb.StatusReply(
            member=pb.Member(id="a", address="a:1"),
            role="follower",
            members=[pb.Member(id="a", address="a:1")],
            commit_sequence=7,
            applied_sequence=6,
            everything='{"member":{"id":"a","address":"a:1"},"role":"follower","master":null,'
            '"members":[{"id":"a","address":"a:1","standing":"voter"}],"commit_sequence":7,'
            '"applied_sequence":6}',
        ),
    ),
    (pb.PingRequest(), calls.Ping(), 0.25, pb.PingReply(seconds=0.25)),
    (
        pb.AddMemberRequest(id="b", address="b:1"),
        calls.Add(id="b", address="b:1"),
        None,
        pb.Done(),
    ),
    (
        pb.AddMemberRequest(id="b", address="b:1", learner=True, priority=0),
        calls.Add(id="b", address="b:1", learner=True, priority=0),
        None,
        pb.Done(),
    ),
    (
        pb.RemoveMemberRequest(id="b", force=True),
        calls.Remove(id="b", force=True),
        None,
        pb.Done(),
    ),
    (
        pb.ReplaceMemberRequest(id="b", address="b:1"),
        calls.Replace(id="b", address="b:1"),
        None,
        pb.Done(),
    ),
    (
        pb.MoveMemberRequest(id="b", address="b:1"),
        calls.Move(id="b", address="b:1"),
        None,
        pb.Done(),
    ),
    (pb.PromoteMemberRequest(id="b"), calls.Promote(id="b"), None, pb.Done()),
    (pb.DemoteMemberRequest(id="b"), calls.Demote(id="b"), None, pb.Done()),
    (
        pb.SetPriorityRequest(id="b", priority=2),
        calls.Prioritize(id="b", priority=2),
        None,
        pb.Done(),
    ),
    (pb.TransferMasterRequest(), calls.Transfer(), None, pb.Done()),
    (pb.ResetClockRequest(), calls.ResetClock(), None, pb.Done()),
    (pb.StartElectionRequest(), calls.Elect(), None, pb.Done()),
    (
        pb.TakeSnapshotRequest(),
        calls.Snapshot(),
        {"sequence": 4, "size_bytes": 5, "path": "x"},
        pb.TakeSnapshotReply(sequence=4, size_bytes=5, path="x"),
    ),
]


class Clerk:
    """A client handler that records calls and returns scripted responses."""

    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.answer_next: object = None

    async def answer(self, call: Call, caller: str = "") -> object:
        self.asked.append(call)
        if isinstance(self.answer_next, Exception):
            raise self.answer_next
        return self.answer_next


@asynccontextmanager
async def served(tls: Tls | None = None) -> AsyncIterator[tuple[str, Clerk]]:
    """A clerk's address."""
    own, clerk = member("a"), Clerk()
    transport = GrpcTransport(own.address, tls=tls)
    await transport.attach("shop", own, Recorder())
    transport.serve("shop", clerk)
    try:
        yield own.address, clerk
    finally:
        await transport.detach("shop")


def method_of(request: Any) -> str:
    return str(type(request).__name__).removesuffix("Request")


async def error_of(call: Any) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value


def test_every_grpc_method_converts_its_request_and_response() -> None:
    assert {method_of(request) for request, *_ in REQUESTS} == set(METHODS)
    assert {type(call) for _, call, *_ in REQUESTS} == set(get_args(Call))

    async def main() -> None:
        async with served() as (address, clerk), grpc.aio.insecure_channel(address) as channel:
            stub = client_stub(channel)
            for request, call, answer, reply in REQUESTS:
                request.cluster = "shop"
                clerk.answer_next = answer
                assert await getattr(stub, method_of(request))(request) == reply
                assert clerk.asked.pop() == call

    run(main())


def test_grpc_deadline_becomes_call_timeout_minus_margin() -> None:
    async def main() -> None:
        async with served() as (address, clerk), grpc.aio.insecure_channel(address) as channel:
            clerk.answer_next = 1.0
            await client_stub(channel).Ping(pb.PingRequest(cluster="shop"), timeout=100)
            # gRPC rounds the remaining time up: 100 seconds may arrive as 101.
            assert 50 < clerk.asked.pop().timeout_seconds <= 91

    run(main())


def test_error_is_returned_with_status_code_and_failure_metadata() -> None:
    async def main() -> None:
        async with served() as (address, clerk), grpc.aio.insecure_channel(address) as channel:
            stub = client_stub(channel)
            clerk.answer_next = errors.OutcomeUnknownError("perhaps ünd")
            error = await error_of(stub.Ping(pb.PingRequest(cluster="shop")))
            assert (error.code(), error.details()) == (
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "perhaps ünd",
            )
            reported = dict(error.trailing_metadata() or ())[FAILURE]
            assert pb.Failure.FromString(bytes(reported)) == pb.Failure(
                code="unknown", detail="perhaps ünd", outcome=pb.Failure.UNKNOWN, retryable=True
            )
            clerk.answer_next = LookupError("a defect")
            error = await error_of(stub.Ping(pb.PingRequest(cluster="shop")))
            assert error.code() is grpc.StatusCode.INTERNAL
            assert "LookupError" in str(error.details())

    run(main())


@pytest.mark.parametrize(
    ("request_", "code", "detail"),
    [
        (pb.SubmitRequest(cluster="shop", changes=["{"]), "INVALID_ARGUMENT", "change 0 is no"),
        (pb.ReadRequest(cluster="shop", question="["), "INVALID_ARGUMENT", "the question is no"),
        (
            pb.ReadRequest(cluster="shop", consistency=9),  # type: ignore[arg-type]
            "INVALID_ARGUMENT",
            "unknown consistency 9",
        ),
        (
            pb.SubmitRequest(cluster="shop", changes=["1"] * (MAX_CHANGES + 1)),
            "INVALID_ARGUMENT",
            f"a submit must have at most {MAX_CHANGES} changes",
        ),
        (
            pb.SubmitRequest(cluster="shop", changes=["1"] * (5 * MAX_CHANGES)),
            "INVALID_ARGUMENT",
            f"a submit must have at most {MAX_CHANGES} changes",
        ),
        (
            pb.ReadRequest(cluster="shop", question="[" + "[]," * MAX_NESTED),
            "INVALID_ARGUMENT",
            f"limit of {MAX_NESTED} lists",
        ),
        (pb.ReadRequest(cluster="elsewhere"), "NOT_FOUND", "'elsewhere' is not here"),
    ],
)
def test_invalid_request_is_rejected_with_reason(request_: Any, code: str, detail: str) -> None:
    async def main() -> None:
        async with served() as (address, clerk), grpc.aio.insecure_channel(address) as channel:
            error = await error_of(getattr(client_stub(channel), method_of(request_))(request_))
            assert error.code().name == code
            assert detail in str(error.details())
            assert not clerk.asked

    run(main())


def test_undecodable_request_returns_invalid_argument() -> None:
    async def main() -> None:
        async with served() as (address, _), grpc.aio.insecure_channel(address) as channel:
            read: Any = channel.unary_unary("/clusterconsensus.clients.v1.Clients/Read")
            error = await error_of(read(b"\xff\xff"))
            assert error.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert error.details() == "2 bytes are not a valid ReadRequest"

    run(main())


def test_status_code_of_each_error_matches_its_outcome() -> None:
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type)]
    for kind in kinds:
        if not issubclass(kind, ConsensusError) or kind is errors.ApplyError:
            continue
        error = kind("x")
        code = status_of(error).name
        if error.outcome is Outcome.UNKNOWN:
            assert code in {"DEADLINE_EXCEEDED", "UNKNOWN", "INTERNAL"}, kind
        if code == "UNAVAILABLE":
            assert error.outcome is Outcome.NOT_APPLIED, kind


@pytest.mark.parametrize("held", list(Permission))
def test_client_certificate_determines_permitted_methods(held: Permission, tmp_path: Path) -> None:
    server = write(tmp_path / "a", names_of("a"))
    client = write(tmp_path / "client", [CLIENT_NAME.format(permission=held)]).pem()

    async def main() -> None:
        credentials = grpc.ssl_channel_credentials(client.authority, client.key, client.certificate)
        name = ("grpc.ssl_target_name_override", server.name_of("a"))
        async with (
            served(server) as (address, clerk),
            grpc.aio.secure_channel(address, credentials, (name,)) as channel,
        ):
            stub = client_stub(channel)
            clerk.answer_next = 1
            for needed, call in {
                Permission.SUBMIT: stub.OpenSession(pb.OpenSessionRequest(cluster="shop")),
                Permission.READ: stub.Ping(pb.PingRequest(cluster="shop")),
                Permission.ADMIN: stub.StartElection(pb.StartElectionRequest(cluster="shop")),
            }.items():
                if needed is held:
                    await call
                else:
                    assert (await error_of(call)).code() is grpc.StatusCode.PERMISSION_DENIED
            assert len(clerk.asked) == 1

    run(main())


@pytest.mark.slow
def test_response_over_client_size_limit_has_no_failure_metadata() -> None:
    async def main() -> None:
        large = "x" * 5_000_000
        async with served() as (address, clerk):
            clerk.answer_next = [calls.Result(value=large)]
            request = pb.SubmitRequest(cluster="shop", changes=["1"])
            async with grpc.aio.insecure_channel(address) as channel:
                error = await error_of(client_stub(channel).Submit(request))
                assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                assert FAILURE not in dict(error.trailing_metadata() or ())
                assert len(clerk.asked) == 1, "it was done"
            option = ("grpc.max_receive_message_length", -1)
            async with grpc.aio.insecure_channel(address, [option]) as channel:
                reply = await client_stub(channel).Submit(request)
                assert len(reply.results[0].value) == len(large) + 2

    run(main())


def test_overload_is_reported_with_failure_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_service, "MAX_CALLS", 0)

    async def main() -> None:
        async with served() as (address, _), grpc.aio.insecure_channel(address) as channel:
            error = await error_of(client_stub(channel).Ping(pb.PingRequest(cluster="shop")))
            assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            reported = dict(error.trailing_metadata() or ())[FAILURE]
            assert pb.Failure.FromString(bytes(reported)).code == "overloaded"

    run(main())


def test_change_count_check_does_not_mistake_length_bytes_for_tags(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(client_service, "MAX_CHANGES", 100)
    for length in (0x12, 0x12 << 7 | 0x12):
        change = '"' + "x" * (length - 2) + '"'
        request = pb.SubmitRequest(cluster="shop", changes=[change] * 100)
        assert not client_service._has_too_many(request.SerializeToString())
