"""What a member's ports do with the numbers, the large arguments and the results of calls."""

import asyncio
import contextlib
import http.client
import json
from dataclasses import dataclass
from decimal import Decimal

import grpc
import msgspec
import pydantic
import pytest

from clusterconsensus import Machine, Participant, query
from clusterconsensus.client import Client
from clusterconsensus.runtime.change_encoder import ChangeEncoder
from clusterconsensus.transport.grpc import GrpcTransport, clients_pb2
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, run
from tests.support.patience import PATIENCE
from tests.transport.grpc.helpers import client_stub

LONG = "1.000000000000000123"


@dataclass
class User:
    name: str


@dataclass
class StoredUser(User):
    password_hash: str


class Line(pydantic.BaseModel):
    price: Decimal = Decimal(0)
    weight: float = 0.0


class Shop(Machine, atomic_since=1):
    @query
    def users(self) -> dict[str, list[User]]:
        return {"all": [StoredUser("ada", "5ecre7")]}

    @query
    def total(self, *fees: Decimal, lines: dict[int, Line] | None = None) -> str:
        return str(sum(fees) + sum(line.price for line in (lines or {}).values()))

    def load(self, users: list[User], line: Line) -> tuple[int, list[str]]:
        return len(users), sorted(line.model_fields_set)


def serve(tmp_path, story, transport=HttpTransport):
    async def main(address):
        options = {"member": "a", "members": {"a": address}, "settings": STEADY}
        options |= {"state": Shop(), "directory": tmp_path, "transport": transport(address)}
        async with Participant(cluster="shop", **options) as member:
            await member.wait_for_master()
            await story(address)

    with Ports() as ports:
        run(main(ports.take()))


async def over_http(address, call):
    """Return the responses to a call in JSON, as a change and as a query."""

    def post(endpoint, body):
        with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as link:
            link.request("POST", f"/_clusterc/shop/{endpoint}", body)
            return link.getresponse().read().decode()

    bodies = {"submit": f'{{"changes": [{call}]}}', "read": f'{{"question": {call}}}'}
    return [await asyncio.to_thread(post, *each) for each in bodies.items()]


async def over_grpc(address, call):
    async def text_of(response):
        try:
            return str(await response)
        except grpc.aio.AioRpcError as error:
            return error.details()

    async with grpc.aio.insecure_channel(address) as channel:
        stub = client_stub(channel)
        return [
            await text_of(stub.Submit(clients_pb2.SubmitRequest(cluster="shop", changes=[call]))),
            await text_of(stub.Read(clients_pb2.ReadRequest(cluster="shop", question=call))),
        ]


PORTS = pytest.mark.parametrize(
    ("transport", "send"), [(HttpTransport, over_http), (GrpcTransport, over_grpc)]
)


@pytest.mark.essential
@PORTS
def test_json_client_does_not_get_the_fields_of_a_subclass(tmp_path, transport, send):
    async def story(address):
        for text in await send(address, '["users", [], {}]'):
            assert "ada" in text
            assert "5ecre7" not in text

    serve(tmp_path, story, transport)


@pytest.mark.essential
@PORTS
def test_json_number_reaches_a_decimal_exactly_or_is_refused(tmp_path, transport, send):
    def with_line(fields):
        return f'["total", [], {{"lines": {{"1": {{{fields}}}}}}}]'

    expected = {
        f'["total", [1, {LONG}], {{}}]': "in argument 'fees' would be rounded to 1.0",
        '["total", [9007199254740993e0], {}]': "would be rounded",
        '["total", [1e-400], {}]': "would be rounded to 0.0",
        with_line(f'"price": {LONG}'): "in argument 'lines' would be rounded",
        f'["total", ["{LONG}", 1.0], {{}}]': "2.000000000000000123",
        '["total", [0.30000000000000004, 19.5], {}]': "19.80000000000000004",
        with_line('"price": "0.10", "weight": 0.10000000000000001'): "0.10",
    }

    async def story(address):
        for call, part in expected.items():
            for text in await send(address, call):
                assert part in text
                assert ("rounded" in text) == ("rounded" in part)

    serve(tmp_path, story, transport)


def test_watch_does_not_get_the_fields_of_a_subclass(tmp_path):
    async def story(address):
        def watch():
            with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as link:
                body = '{"question": ["users", [], {}], "watched": true}'
                link.request("POST", "/_clusterc/shop/read", body)
                return json.load(link.getresponse())

        assert await asyncio.to_thread(watch) == {"all": [{"name": "ada"}]}

    serve(tmp_path, story)


def test_large_arguments_stay_encoded_while_their_call_waits(tmp_path, monkeypatch):
    changes = []
    encode = ChangeEncoder.encode

    def recording(encoder, change, *others, **options):
        changes.append(change)
        return encode(encoder, change, *others, **options)

    monkeypatch.setattr(ChangeEncoder, "encode", recording)

    async def story(address):
        async with Client(address, "shop", timeout=PATIENCE) as client:
            users = [User("a" * 1000)] * 100
            assert await client.call(Shop.load, users=users, line=Line(weight=1)) == (
                100,
                ["weight"],
            )
        _, args, named = changes[-1]
        assert type(args) is type(named["users"]) is msgspec.Raw

    serve(tmp_path, story)
