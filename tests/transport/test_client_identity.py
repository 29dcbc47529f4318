"""The client handler sees the same client identity over every transport."""

import json
from pathlib import Path

import aiohttp
import grpc
import pytest

from clusterconsensus.calls import Call
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.grpc import clients_pb2 as pb
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.tls import Tls, caller_in, common_names_in
from tests.transport.certificates import names_of, write
from tests.transport.grpc.helpers import client_stub
from tests.transport.helpers import Recorder, member, run


class Doorman:
    """A client handler that returns the caller's name."""

    async def answer(self, call: Call, caller: str = "") -> object:
        return caller


async def over_http(address: str, tls: Tls | None) -> str:
    context = None if tls is None else tls.client_context()
    if context is not None:
        context.check_hostname = False
    scheme = "http" if tls is None else "https"
    url = f"{scheme}://{address}/_clusterc/shop/read"
    async with (
        aiohttp.ClientSession() as http,
        http.post(url, json={}, ssl=context or True) as response,
    ):
        return str(json.loads(await response.read()))


async def over_grpc(address: str, tls: Tls | None) -> str:
    if tls is None:
        channel = grpc.aio.insecure_channel(address)
    else:
        pem = tls.pem()
        credentials = grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
        name = ("grpc.ssl_target_name_override", tls.name_of("a"))
        channel = grpc.aio.secure_channel(address, credentials, (name,))
    async with channel:
        answer = await client_stub(channel).Read(pb.ReadRequest(cluster="shop"))
        return str(json.loads(answer.answer))


@pytest.mark.slow
@pytest.mark.parametrize("secure", [True, False])
def test_client_identity_is_same_over_http_and_grpc(secure: bool, tmp_path: Path) -> None:
    async def main() -> None:
        ways = ((HttpTransport, over_http), (GrpcTransport, over_grpc))
        server = write(tmp_path / "a", names_of("a")) if secure else None
        read = "read.client.clusterconsensus.internal"
        client = write(tmp_path / "client", [read]) if secure else None
        for kind, ask in ways:
            own = member("a")
            transport = kind(own.address, tls=server)
            await transport.attach("shop", own, Recorder())
            transport.serve("shop", Doorman())
            assert await ask(own.address, client) == (read if secure else "")
            await transport.detach("shop")

    run(main())


def test_identity_falls_back_to_alternative_names_without_common_name() -> None:
    subject = ((("countryName", "NO"),), (("commonName", "web"),), (("commonName", "x"),))
    assert caller_in(common_names_in({"subject": subject}), ["b", "a"]) == "web"
    assert caller_in(common_names_in({"subject": ()}), ["b", "a"]) == "a b"
    assert caller_in(common_names_in(None), ()) == ""
