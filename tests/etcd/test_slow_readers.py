"""A gRPC client that reads slowly keeps its response, and one that has stopped loses it."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus.etcd import grpc
from clusterconsensus.etcd.responses import SLICE_BYTES
from tests.store.client.rig import simulate

ROUNDS = 10


@pytest.mark.parametrize(
    ("reads", "window", "is_watch", "is_contended", "outcome"),
    [
        ("this stream", 0, False, True, "kept"),
        ("another stream", 1, False, True, "kept"),
        ("another stream", 0, False, True, "call failed"),
        ("buffers", 0, False, True, "kept"),
        ("nothing", 1, False, False, "connection dropped"),
        ("nothing", 0, True, False, "kept"),
        ("nothing", 0, True, True, "connection dropped"),
    ],
)
def test_response_is_kept_while_it_moves(
    reads, window, is_watch, is_contended, outcome, monkeypatch
):
    connection, stream = Mock(sent_bytes=0), Mock(sent_bytes=0, window=window)
    connection.transport.acknowledged = 0
    monkeypatch.setattr(grpc, "delivery_of", lambda transport: (transport.acknowledged, 0))

    async def send(data):
        for number in range(2 * ROUNDS):  # every client reads this stream at first
            await asyncio.sleep(0.9 * grpc.UNREAD_SECONDS)
            is_early = number < ROUNDS
            stream.sent_bytes += SLICE_BYTES * (is_early or reads == "this stream")
            connection.sent_bytes += SLICE_BYTES * (is_early or reads.endswith("stream"))
            connection.transport.acknowledged += SLICE_BYTES * (is_early or reads != "nothing")
            assert not (is_early and (call.fail.called or connection.transport.abort.called))

    async def main(rig):
        await call._write(b"")
        await asyncio.sleep(10 * grpc.UNREAD_SECONDS)  # a response that is complete cannot stall

    call = object.__new__(grpc._GrpcCall)
    call._connection, call._stream, stream.send, call.fail = connection, stream, send, Mock()
    call.method, call._peer = Mock(gives_stream=is_watch), Mock()
    call._peer.encoding.is_contended = is_contended
    simulate(main, seconds=1000)
    expected = outcome == "call failed", outcome == "connection dropped"
    assert (call.fail.called, connection.transport.abort.called) == expected
