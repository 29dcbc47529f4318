"""``Client.call`` and ``Client.read`` with the methods of a ``Machine``."""

import asyncio
import math
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import BaseModel

from clusterconsensus import (
    ApplyError,
    DeniedError,
    InvalidChangeError,
    Machine,
    OutcomeUnknownError,
    QueryError,
    calls,
    query,
    sync,
)
from clusterconsensus.client.failover import Failover
from clusterconsensus.codec.models import encode
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.transport.responder import Caller
from tests.client.typed_helpers import serving
from tests.participant.helpers import STEADY, run
from tests.support.patience import PATIENCE
from tests.transport.http.helpers import Stock


class Note(BaseModel):
    text: str
    path: PurePosixPath = PurePosixPath("/")


class Point(msgspec.Struct, array_like=True, rename="upper"):
    x: int


@dataclass
class Order:
    item: str
    id: UUID = field(default_factory=uuid4)


Everything = tuple[
    bytes, dict[int, float], set[int], datetime, Decimal, Note, Point, Any, deque[int], OrderedDict
]
EVERYTHING = (
    b"\0\xff",
    {1: math.inf},
    {1, 2},
    datetime(2030, 1, 1, tzinfo=UTC),
    Decimal("0.10"),
    Note(text="a", path="/a"),
    Point(1),
    {2: b"x"},
    deque([1]),
    OrderedDict(a=1, b=2),
)
EVERYTHING[-1].move_to_end("a")


class Till(Machine):
    sold: int = 0
    orders: list[Order] = []  # noqa: RUF012

    def sell(self, count: int = 1, timeout: int = 0, method: int = 0) -> int:
        if count < 1:
            raise ValueError("count must be positive")
        self.sold += count + timeout + method
        return self.sold

    def order(self, order: Order) -> Order:
        self.orders.append(order)
        return order

    @query
    def total(self, factor: int = 1) -> float:
        return self.sold // factor

    @query
    def listed(self, is_careless: bool = False) -> list[Order]:
        if is_careless:
            self.orders[0].item = "changed"
        return self.orders

    @query
    def echo(self, value: Everything) -> Everything:
        return value

    @query
    def mistyped(self) -> int:
        return "text"


def scenario(test):
    """Run an async test with a member of a ``Till`` and a client."""

    def wrapper(tmp_path):
        async def main():
            async with serving(tmp_path, Till()) as (member, client):
                await test(member, client)

        run(main())

    return wrapper


@scenario
async def test_arguments_and_results_keep_their_types(member, client):
    assert await client.call(Till.sell, 2) == 2
    assert await client.call(Till.sell, count=1, timeout=10, method=100) == 113
    assert repr(await client.read(Till.total)) == "113.0"
    assert await client.read(Till.total, factor=10, consistency="local", timeout=PATIENCE) == 11
    for send in (member.call, client.call, client.read):
        assert repr(await send(Till.echo, EVERYTHING)) == repr(EVERYTHING)
    order = await client.call(Till.order, {"item": "apple"})
    assert await client.read(Till.listed) == [order] == member.state.orders


@scenario
async def test_blocking_client_calls_and_reads(member, client):
    def work():
        with sync.Client(member.member.address, "shop", timeout=PATIENCE) as blocking:
            return blocking.call(Till.sell, count=4), blocking.read(Till.total, 2)

    assert await asyncio.to_thread(work) == (4, 2.0)


@pytest.mark.slow
@scenario
async def test_many_concurrent_calls_are_each_applied_once(member, client):
    numbers = await asyncio.gather(*(client.call(Till.sell) for _ in range(200)))
    assert sorted(numbers) == [*range(1, 201)]


@scenario
async def test_untyped_calls_and_reads_still_work(member, client):
    assert await client.submit(["sell", [6], {}]) == 6
    assert await client.read(["total", [2], {}]) == await client.read(question=["total", [2], {}])
    assert (await client.call(call=calls.Status(), timeout=PATIENCE))["role"] == "master"
    assert await client.call(calls.Read(question=["total", [], {"factor": 3}])) == 2


@pytest.mark.slow
@scenario
async def test_errors_are_those_of_a_participant(member, client):
    class Newer(Till):
        def refund(self) -> None: ...

    async def later(self): ...

    for caller in (member, client):
        with pytest.raises(ApplyError, match="ValueError: count must be positive"):
            await caller.call(Till.sell, 0)
        with pytest.raises(ApplyError, match="does not match its annotation"):
            await caller.call(Till.mistyped)
        for mistake in [
            (Till.sell, "two"),
            (Till.sell, 1, 2, 3, 4),
            (Till.order, Order("x" * STEADY.max_change_bytes)),
            (Till.snapshot,),
            (Till().sell,),
            ("sell",),
            (Newer.refund,),
            (later,),
        ]:
            with pytest.raises(InvalidChangeError):
                await caller.call(*mistake)
    assert await client.read(Till.total) == 0


@scenario
async def test_failing_query_raises_query_error(member, client):
    with pytest.raises(TypeError, match="pass the method itself"):
        await client.read("left", "apple")
    with pytest.raises(QueryError, match="ZeroDivisionError"):
        await client.read(Till.total, 0)
    with pytest.raises(QueryError, match="does not match its annotation"):
        await client.read(Till.mistyped)
    with pytest.raises(InvalidChangeError, match="invalid arguments"):
        await client.read(Till.total, "two")


@scenario
async def test_reader_cannot_change_the_state(member, client):
    class Marked(Till):
        @query
        def sell(self) -> int: ...

    order = await client.call(Till.order, Order("apple"))
    for method in (Till.sell, Marked.sell, lambda till: till.sold, ["sell", [], {}]):
        with pytest.raises(InvalidChangeError, match="is not a query"):
            await client.read(method)
    with pytest.raises(InvalidChangeError, match=r"Till\.listed tried to change Till"):
        await client.read(Till.listed, True)
    (await client.read(Till.listed)).clear()
    assert (member.state.sold, member.state.orders) == (0, [order])


@scenario
async def test_query_needs_the_permission_to_read_and_call_that_to_submit(member, client):
    handler = ParticipantClientHandler(member)
    reader, writer = (Caller("web", frozenset([calls.Permission(p)])) for p in ("read", "submit"))
    read = calls.Read(question=encode(["total", [], {}]), packed=True)
    submit = calls.Submit(changes=[encode(["sell", [], {}])], packed=True)
    for call, allowed, denied in [(read, reader, writer), (submit, writer, reader)]:
        await handler.respond(call, allowed)
        with pytest.raises(DeniedError):
            await handler.respond(call, denied)
    assert member.state.sold == 1


@scenario
async def test_malformed_packed_call_is_refused(member, client):
    for data in (None, "not base64", b"\xc1", b"\x91" * 100_000, encode(5)):
        with pytest.raises(InvalidChangeError):
            await client.call(calls.Read(question=data, packed=True))


def test_retry_returns_the_typed_result_of_the_lost_call(tmp_path, monkeypatch):
    ask = Failover.ask

    async def lose_response(self, call, *arguments, **options):
        answer = await ask(self, call, *arguments, **options)
        if isinstance(call, calls.Submit):
            monkeypatch.undo()
            raise OutcomeUnknownError("timed out")
        return answer

    async def main():
        async with serving(tmp_path, Till()) as (member, client):
            monkeypatch.setattr(Failover, "ask", lose_response)
            with pytest.raises(OutcomeUnknownError) as lost:
                await client.call(Till.order, {"item": "apple"})
            assert [await client.retry(lost.value)] == member.state.orders

    run(main())


def test_own_query_method_serves_untyped_reads(tmp_path):
    class Asked(Till):
        def query(self, question):
            return question

    async def main():
        async with serving(tmp_path, Asked()) as (_, client):
            assert await client.read(["total", [], {}]) == ["total", [], {}]
            assert await client.read() is None
            assert await client.read(Asked.total) == 0

    run(main())


def test_custom_state_refuses_typed_calls(tmp_path):
    async def main():
        async with serving(tmp_path, Stock()) as (_, client):
            for send in (client.call, client.read):
                with pytest.raises(InvalidChangeError, match="Stock is not a Machine"):
                    await send(Till.total)

    run(main())


def test_query_must_be_a_plain_method_without_the_options_of_read():
    with pytest.raises(TypeError, match="must not have the parameter 'timeout'"):
        query(lambda self, timeout: None)
    with pytest.raises(TypeError, match="plain method"):
        query(property(len))
