"""A class's clients on the gRPC port: large results and waiting queries."""

import asyncio
import json
from base64 import b64decode

import grpc
import pytest

from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.grpc import clients_pb2 as pb
from tests.client import line_helpers
from tests.client.line_helpers import with_shops
from tests.runtime.query_timeline import Reports, start, timeline, without_turns
from tests.support.patience import until
from tests.transport.grpc.helpers import client_stub

pytestmark = pytest.mark.slow


async def connect(shops):
    shops.monkeypatch.setattr(line_helpers, "HttpTransport", GrpcTransport)
    member = await start(shops)
    channel = grpc.aio.insecure_channel(member.member.address)
    return member, client_stub(await shops.stack.enter_async_context(channel))


def report(stub, key):
    return stub.Read(pb.ReadRequest(cluster="shop", question=json.dumps(["report", [key], {}])))


@with_shops
async def test_slow_queries_run_in_separate_iterations_of_the_loop(shops):
    _, stub = await connect(shops)
    with timeline.counting():
        await asyncio.gather(*(report(stub, key) for key in range(20)))
    assert len(set(timeline.runs)) == 20


@with_shops
async def test_cancelled_query_does_not_run(shops):
    member, stub = await connect(shops)
    with without_turns(shops.monkeypatch) as waiting:
        call = report(stub, 0)
        await until(waiting)
        call.cancel()
        await until(lambda: not waiting())
    await member.read(Reports.report, 0)
    assert len(timeline.runs) == 1


@with_shops
async def test_concurrent_calls_get_their_large_results(shops):
    _, stub = await connect(shops)
    opened = await stub.OpenSession(pb.OpenSessionRequest(cluster="shop", client="app"))
    change = json.dumps(["echo", ["eA==", 1_000_000], {}])
    requests = (
        pb.SubmitRequest(cluster="shop", changes=[change], session=opened.session, number=number)
        for number in range(1, 21)
    )
    for reply in await asyncio.gather(*map(stub.Submit, requests)):
        assert b64decode(json.loads(reply.results[0].value)) == b"x" * 1_000_000
