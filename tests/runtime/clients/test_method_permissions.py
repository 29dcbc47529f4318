"""An outbox's method needs ``admin``, and a query needs ``read``, however a client submits it."""

import json
from base64 import b64encode

import grpc
import pytest

from clusterconsensus import DeniedError, Machine, Participant, Table, calls, outbox, query, timer
from clusterconsensus.calls import Permission
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.transport import line_frames
from clusterconsensus.transport.grpc import GrpcTransport, clients_pb2, clients_pb2_grpc
from clusterconsensus.transport.responder import Caller
from tests.client import line_helpers
from tests.client.line_helpers import with_shops
from tests.support.patience import PATIENCE, until
from tests.system.fuzz.line import Recorder
from tests.transport import helpers
from tests.transport.certificates import names_of, write

CHARGED = ["charged", ["order", 900, True], {}]
PAYMENTS = ["payments", [], {}]
BILL = ["bill", ["order", 900], {}]


class Billing(Machine, atomic_since=1):
    unpaid: Table[str, int] = {}  # noqa: RUF012
    paid: Table[str, bool] = {}  # noqa: RUF012

    def bill(self, key: str, cents: int) -> None:
        self.unpaid[key] = cents

    @outbox("unpaid")
    def charged(self, key: str, cents: int, paid: bool) -> None:
        self.paid[key] = paid

    def confirm(self, key: str) -> None:
        self.charged(key, self.unpaid[key], True)

    @query
    def payments(self) -> dict[str, bool]:
        return dict(self.paid)

    def never(self, now: float) -> bool:
        return False

    @timer(when=never)
    def forgive(self) -> None:
        self.unpaid.clear()


class Shop(Billing):
    """Its methods are inherited."""


async def is_denied(member, route, change, permissions):
    """Send a change as the HTTP and gRPC ports or a line would."""
    handler = ParticipantClientHandler(member)
    caller = Caller("app", frozenset(map(Permission, permissions.split())))
    packed = line_frames.encode(change)
    if route == "line":
        access = member.client_access
        session = await access.open_session("app", "app", None)
        call = line_frames.CallMethod(access.cluster_id(), PATIENCE, session, 1, 1, packed)
        server = handler.open_line(caller)
        server.attach(transport := Recorder(), lambda: None)
        server.receive(line_frames.frame(1, call))
        await until(lambda: transport.written)
        return line_frames.take_frames(transport.written, 100) == [(1, line_frames.REFUSED)]
    submits = {
        "json": calls.Submit(changes=[change]),
        "batch": calls.Submit(changes=[BILL, change]),
        "packed": calls.Submit(changes=[b64encode(packed).decode()], packed=True),
    }
    try:
        await handler.respond(submits[route], caller)
    except DeniedError:
        return True
    return False


@pytest.mark.essential
@pytest.mark.parametrize("route", ["json", "batch", "packed", "line"])
@with_shops
async def test_method_of_an_outbox_needs_admin_and_a_query_needs_read(shops, route):
    shops.monkeypatch.setattr(line_helpers, "Shop", Shop)
    member = await shops.start()
    assert not await is_denied(member, route, BILL, "submit")
    assert await is_denied(member, route, CHARGED, "submit read")
    assert await is_denied(member, route, PAYMENTS, "submit admin")
    assert not await is_denied(member, route, PAYMENTS, "submit read")
    assert not await is_denied(member, route, ["forgive", [], {}], "submit")
    assert (member.state.unpaid, member.state.paid) == ({"order": 900}, {})
    assert not await is_denied(member, route, CHARGED, "submit admin")
    assert member.state.paid == {"order": True}


@with_shops
async def test_public_method_may_record_the_result_of_an_outbox(shops):
    shops.monkeypatch.setattr(line_helpers, "Shop", Shop)
    member = await shops.start()
    assert not await is_denied(member, "batch", ["confirm", ["order"], {}], "submit")
    assert member.state.paid == {"order": True}


@with_shops
async def test_call_in_the_form_of_an_object_needs_the_permission_too(shops):
    shops.monkeypatch.setattr(line_helpers, "Shop", Shop)
    member = await shops.start()
    assert await is_denied(member, "json", {"payments": 0, "": 0, "a": 0}, "submit")


@pytest.mark.slow
def test_certificate_of_a_grpc_client_decides_which_methods_it_may_call(tmp_path):
    own = helpers.member("a")

    async def code_of(change, permissions):
        names = [f"{each}.client.clusterconsensus.internal" for each in permissions.split()]
        pem = write(tmp_path / permissions, names).pem()
        credentials = grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
        options = [("grpc.ssl_target_name_override", names_of("a")[0])]
        request = clients_pb2.SubmitRequest(cluster="shop", changes=[json.dumps(change)])
        async with grpc.aio.secure_channel(own.address, credentials, options) as channel:
            return await clients_pb2_grpc.ClientsStub(channel).Submit(request).code()

    async def main():
        transport = GrpcTransport(own.address, tls=write(tmp_path / "tls", names_of("a")))
        async with Participant(
            cluster="shop", member=own, state=Shop(), directory=tmp_path / "a", transport=transport
        ) as member:
            await member.init_master()
            assert await code_of(BILL, "submit") is grpc.StatusCode.OK
            assert await code_of(CHARGED, "submit read") is grpc.StatusCode.PERMISSION_DENIED
            assert await code_of(PAYMENTS, "submit") is grpc.StatusCode.PERMISSION_DENIED
            assert member.state.paid == {}
            assert await code_of(CHARGED, "submit admin") is grpc.StatusCode.OK
            assert member.state.paid == {"order": True}

    helpers.run(main())
