"""A gRPC client watches a query with held reads."""

import asyncio
import hashlib

import grpc

from clusterconsensus import Participant
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.grpc import clients_pb2 as pb
from tests.participant.helpers import STEADY
from tests.participant.tills import Tills
from tests.support.patience import until
from tests.transport.grpc.helpers import client_stub
from tests.transport.helpers import member, run


def test_read_is_held_until_its_answer_has_another_digest_or_the_member_stops(tmp_path):
    request = pb.ReadRequest(cluster="shop", question='["count", ["apple"], {}]')

    async def main():
        own = member("a")
        options = {"transport": GrpcTransport(own.address), "settings": STEADY}
        async with (
            Participant(
                cluster="shop", member=own, state=Tills(), directory=tmp_path, **options
            ) as shop,
            grpc.aio.insecure_channel(own.address) as channel,
        ):
            await shop.init_master()

            async def held(answer):
                digest = hashlib.sha256(answer.encode()).hexdigest()
                metadata = [("clusterconsensus-unless", digest)]
                call = asyncio.ensure_future(client_stub(channel).Read(request, metadata=metadata))
                await until(lambda: shop.status().watches)
                return call

            call = await held((await client_stub(channel).Read(request)).answer)
            await shop.call(Tills.sell, "apple")
            assert (await call).answer == "1"
            call = await held("1")
            await shop.aclose()
            [error] = await asyncio.gather(call, return_exceptions=True)
            assert error.code() == grpc.StatusCode.UNAVAILABLE
            assert "closed" in error.details()

    run(main())
