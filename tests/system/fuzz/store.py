"""Fuzz targets for what a client reads, and for a store's snapshots."""

import io
from contextlib import suppress

import msgspec

from clusterconsensus import ConsensusError, calls
from clusterconsensus.client.connector import ConnectError, ResponseLostError
from clusterconsensus.client.failover import Failover
from clusterconsensus.client.http import _Connection, _Pool
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context, whole
from clusterconsensus.store import StoreState, wire
from clusterconsensus.store.model.operations import (
    Delete,
    Event,
    GrantLease,
    KeyValue,
    Put,
    RangeResult,
)

RESPONSES = [
    b'HTTP/1.1 200 OK\r\nClusterconsensus-Cluster: c;4;1.0;0\r\nContent-Length: 5\r\n\r\n["a"]',
    b"HTTP/1.1 100 Go\r\n\r\n"
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n7\r\n0\r\n\r\n",
    b"HTTP/1.0 421 No\r\nClusterconsensus-Cluster: d;4;1;9\r\n\r\n"
    b'{"code":"wrong_cluster","detail":""}',
]
ENTRY = KeyValue(b"key", b"value", 2, 3, 2)
FRAMES = [
    b"".join(wire.encode_results([RangeResult(3, (ENTRY,), 1)])),
    b"".join(wire.encode_events(1, 3, (Event(ENTRY, ENTRY),))) + wire.encode(wire.Progress(3, 1)),
    wire.encode(wire.Failed(calls.Failure(code="store", detail="text"), 1)),
]


async def feed_response(data, transport):
    pool = _Pool("127.0.0.1:9", None)

    class Connector:
        async def request(self, *_):
            connection = _Connection(pool)
            connection.connection_made(transport)
            connection.send(b"")
            connection.data_received(data)
            if not transport.closed:
                connection.eof_received()
            connection.connection_lost(None)
            return connection

    failover = Failover(Connector(), ["a"], "store", "", "")
    with suppress(ConsensusError, ConnectError, ResponseLostError):
        answer = await failover.http.post("a", "read", {}, b"", 60, float("inf"))
        msgspec.json.decode(answer.body)
    assert not pool.idle
    assert not pool.connections


async def feed_frames(data):
    with suppress(ResponseLostError):
        await wire.decode_results(data)


def snapshots():
    samples = []
    for level in (3, 4, FEATURE_LEVEL):
        state = StoreState()
        for change in (GrantLease(1, 5), Put(b"a"), Put(b"a", b"1", 1), Put(b"b"), Delete(b"b")):
            state.apply(change, Context(1, 0, 0.0, 1, level=level))
        samples.append(whole(state.snapshot()))
    return samples


async def feed_snapshot(data):
    state = StoreState()
    space = state.space
    try:
        state.install(io.BytesIO(data))
    except ValueError, msgspec.DecodeError:
        assert state.space is space
