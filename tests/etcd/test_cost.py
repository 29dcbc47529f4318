"""The CPU cost of a put over gRPC, compared with an in-process submit."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import Store
from clusterconsensus.store.model.operations import Put
from tests.participant.helpers import Ports, run

CLIENTS = 16
CHANGES = 960
MOST = 9.0
"""The maximum ratio of CPU times; usually it is 4 to 6."""


@pytest.mark.slow
def test_grpc_put_costs_a_bounded_multiple_of_in_process_submit(tmp_path):
    """Only the thread of the event loop counts, and so none of the clients."""
    ports = Ports()
    address = ports.take()

    def put_all(number):
        options = (("grpc.use_local_subchannel_pool", 1),)
        with grpc.insecure_channel(address, options) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            for each in range(CHANGES // CLIENTS):
                put(messages.PutRequest(key=b"%d/%d" % (number, each)).SerializeToString())

    async def main():
        async with Store("a", members={"a": ports.take()}, directory=tmp_path) as store:
            await store.participant.wait_for_master()

            async def submit_all(number):
                for each in range(CHANGES // CLIENTS):
                    await store.change(Put(b"%d/%d" % (number, each), b""))

            async def cost(work):
                began = time.thread_time()
                await work
                return time.thread_time() - began

            loop = asyncio.get_running_loop()
            async with EtcdFront(store, address):
                with ThreadPoolExecutor(CLIENTS) as threads:
                    ratios = []
                    while len(ratios) < 3 and min(ratios, default=MOST) >= MOST:
                        submits = await cost(asyncio.gather(*map(submit_all, range(CLIENTS))))
                        clients = [
                            loop.run_in_executor(threads, put_all, number)
                            for number in range(CLIENTS)
                        ]
                        ratios.append(await cost(asyncio.gather(*clients)) / submits)
        assert min(ratios) < MOST, ratios

    run(main())
    ports.close()
