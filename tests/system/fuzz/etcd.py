"""Inputs for the etcd port: an HTTP/2 connection with gRPC calls, and JSON bodies."""

import asyncio
import logging
from contextlib import asynccontextmanager, suppress
from logging.handlers import BufferingHandler
from tempfile import TemporaryDirectory
from zlib import crc32

from hpack import Encoder

from clusterconsensus.etcd import grpc, json_codec
from clusterconsensus.etcd.access import Access
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.dispatch import Dispatcher, Peer
from clusterconsensus.etcd.errors import EtcdError
from clusterconsensus.etcd.http2 import PREFACE, frame
from clusterconsensus.etcd.methods import methods
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import Store
from tests.participant.helpers import Ports
from tests.system.fuzz.mutating import NO_SNAPSHOTS

PUT = messages.PutRequest(key=b"a", value=b"1", lease=7, prev_kv=True)
REQUESTS = {
    "KV/Put": PUT,
    "KV/Txn": messages.TxnRequest(
        compare=[{"key": b"a", "target": 3, "value": b"1"}], success=[{"request_put": PUT}]
    ),
    "Watch/Watch": messages.WatchRequest(
        create_request={"key": b"a", "start_revision": 5, "filters": [1]}
    ),
    "Lease/LeaseKeepAlive": messages.LeaseKeepAliveRequest(ID=7),
    "Cluster/MemberUpdate": messages.MemberUpdateRequest(ID=7, peerURLs=["x"]),
}
JSON_SAMPLES = [json_codec.encode(request) for request in REQUESTS.values()]


async def feed_json(data):
    for kind in map(type, REQUESTS.values()):
        decoded = []
        with suppress(EtcdError):
            decoded = json_codec.decode(kind, data, is_stream=True)
        for message in decoded:
            assert json_codec.decode(kind, json_codec.encode(message)) == [message]


def grpc_samples():
    encoder, frames = Encoder(), [PREFACE, frame(4, 0, 0, b"\0\x04\0\0\0\x09")]
    for number, (path, message) in enumerate(REQUESTS.items()):
        headers = [
            (":method", "POST"),
            (":path", f"/etcdserverpb.{path}"),
            ("content-type", "application/grpc"),
            ("grpc-timeout", "5S"),
        ]
        body = message.SerializeToString()
        frames.append(frame(1, 0x4, 2 * number + 1, encoder.encode(headers)))
        frames.append(frame(0, 0, 2 * number + 1, b"\0" + len(body).to_bytes(4, "big") + body))
    ending = (frame(8, 0, 1, bytes(4)), frame(3, 0, 5, bytes(4)), frame(6, 0, 0, bytes(8)))
    return [b"".join(frames), b"".join((*frames[:4], *ending))]


@asynccontextmanager
async def grpc_feed(make_transport):
    """Yield a function that sends bytes to a real store and checks that nothing is left."""
    ports, logged = Ports(), BufferingHandler(10**6)
    loggers = [logging.getLogger(name) for name in ("clusterconsensus.etcd", "asyncio")]

    async def feed(data):
        connection = grpc.connection(Peer(dispatcher, Access(None, {}).identify(None)))
        connection.connection_made(make_transport())
        step = 1 + crc32(data) % 700
        for start in range(0, len(data), step):
            if not connection.transport.is_closing():
                connection.data_received(data[start : start + step])
                await asyncio.sleep(0)
        for _ in range(step % 8):
            await asyncio.sleep(0)
        connection.connection_lost(None)
        await asyncio.gather(*dispatcher.running, return_exceptions=True)
        assert not connection.streams
        assert dispatcher.backlog.used == len(store.state.watches) == 0
        assert not logged.buffer

    with TemporaryDirectory() as directory:
        async with Store(
            "a", members={"a": ports.take()}, directory=directory, settings=NO_SNAPSHOTS
        ) as store:
            await store.put("a", "0")
            backend = Backend(store)
            dispatcher = Dispatcher(backend, methods(backend, 5.0))
            for logger in loggers:
                logger.addHandler(logged)
            try:
                yield feed
            finally:
                ports.close()
                for logger in loggers:
                    logger.removeHandler(logged)
