"""gRPC calls frame by frame, in memory and virtual time, with the strict client library ``h2``."""

import asyncio
import gzip
from collections import defaultdict
from unittest.mock import Mock

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived, StreamReset

from clusterconsensus.etcd import dispatch, grpc, http2
from clusterconsensus.etcd.access import Access
from clusterconsensus.etcd.dispatch import Dispatcher, Peer
from clusterconsensus.etcd.errors import Code
from clusterconsensus.etcd.schema import messages
from tests.etcd.direct import Port
from tests.store.client.rig import simulate

PUT = messages.PutRequest(key=b"key", value=b"value").SerializeToString()
RANGE = messages.RangeRequest(key=b"key").SerializeToString()
GZIP = {"grpc-encoding": "gzip"}


def framed(data, is_compressed=False):
    return bytes([is_compressed]) + len(data).to_bytes(4) + data


class Client:
    """A connection whose bytes reach the server in chunks of ``chunk_bytes``."""

    def __init__(self, store, chunk_bytes=100_000):
        port = Port(store)
        self.dispatcher = Dispatcher(port.backend, port.methods.values())
        self.server = grpc.connection(Peer(self.dispatcher, Access(None, {}).identify(None)))
        self.h2, self.chunk_bytes = H2Connection(), chunk_bytes
        self.headers, self.bodies, self.resets = defaultdict(dict), defaultdict(bytes), {}
        self.transport = Mock(write=self._receive, is_closing=bool, get_extra_info=lambda _: None)
        self.transport.get_write_buffer_size = int
        self.h2.initiate_connection()
        self.server.connection_made(self.transport)

    def _receive(self, data):
        for event in self.h2.receive_data(data):
            if isinstance(event, DataReceived):
                self.bodies[event.stream_id] += event.data
            elif isinstance(event, StreamReset):
                self.resets[event.stream_id] = event.error_code
            elif hasattr(event, "headers"):
                self.headers[event.stream_id].update(event.headers)

    async def flush(self):
        data = self.h2.data_to_send()
        for start in range(0, len(data), self.chunk_bytes):
            self.server.data_received(data[start : start + self.chunk_bytes])
        await asyncio.sleep(0.05)

    async def call(self, path, body, headers=(), ends=True):
        """Send a request, and return the id of its stream."""
        id = self.h2.get_next_available_stream_id()
        given = {":method": "POST", ":scheme": "http", ":authority": "here"}
        given |= {":path": f"/etcdserverpb.{path}", "content-type": "application/grpc"}
        self.h2.send_headers(
            id, (given | dict(headers)).items(), ends and not body, priority_weight=5
        )
        while body:
            part, body = body[:8000], body[8000:]
            self.h2.send_data(id, part, ends and not body, pad_length=3)
            await self.flush()
        await self.flush()
        return id

    def status(self, id):
        """Return the status of gRPC, or else that of HTTP, or None if the call is running."""
        found = self.headers[id].get(b"grpc-status", self.headers[id].get(b":status"))
        return found and int(found)


@pytest.mark.parametrize("chunk_bytes", [1, 100_000])
def test_each_request_gets_its_status_and_only_a_valid_one_is_applied(chunk_bytes):
    packed = gzip.compress(PUT)
    cases = [
        (framed(PUT), {}, Code.OK),
        (framed(PUT), GZIP, Code.OK),
        (framed(packed, True), GZIP, Code.OK),
        (framed(packed, True), {}, Code.UNIMPLEMENTED),
        (framed(packed[:-1], True), GZIP, Code.INTERNAL),
        (framed(packed * 2, True), GZIP, Code.INTERNAL),
        (framed(PUT)[:-1], {}, Code.INTERNAL),
        (framed(PUT[:-1]), {}, Code.INTERNAL),
        (b"", {}, Code.INTERNAL),
        (framed(b""), {}, Code.INVALID_ARGUMENT),
        (b"\0\x7f\0\0\0", {}, Code.RESOURCE_EXHAUSTED),
        (framed(PUT), {"grpc-timeout": "soon"}, Code.INTERNAL),
        (framed(PUT), {"content-type": "text/plain"}, 415),
        (framed(PUT), {"origin": "http://page.example"}, 403),
    ]

    async def main(rig):
        [store] = await rig.cluster("a")
        client = Client(store, chunk_bytes)
        for body, headers, status in cases:
            assert client.status(await client.call("KV/Put", body, headers)) == status, body
            assert await store.delete("key") == (status == Code.OK)
        await client.dispatcher.stop()
        assert client.status(await client.call("KV/Put", framed(PUT))) == Code.UNAVAILABLE
        assert (client.server.streams, client.dispatcher.backlog.used) == ({}, 0)

    simulate(main)


@pytest.mark.parametrize("timeout", ["2S", "2000m", "2000000u"])
def test_call_ends_at_its_deadline(timeout):
    async def main(rig):
        client = Client(*await rig.cluster("a"))
        id = await client.call("Watch/Watch", b"", {"grpc-timeout": timeout}, ends=False)
        for seconds, status in [(1.9, None), (0.1, Code.DEADLINE_EXCEEDED)]:
            await asyncio.sleep(seconds)
            assert client.status(id) == status
        assert client.resets == {id: http2.Code.NO_ERROR}

    simulate(main)


@pytest.mark.parametrize("stream_first", [False, True])
def test_messages_above_the_windows_pass_as_the_receiver_makes_room(stream_first, monkeypatch):
    monkeypatch.setattr(http2, "WINDOW_BYTES", 30_000)
    put = messages.PutRequest(key=b"key", value=bytes(http2.DEFAULT_WINDOW + 1))

    async def main(rig):
        client = Client(*await rig.cluster("a"))
        await client.call("KV/Put", framed(put.SerializeToString()))
        client.server.pause_writing()
        id = await client.call("KV/Range", framed(RANGE))
        assert (client.bodies[id], client.transport.pause_reading.called) == (b"", True)
        client.server.resume_writing()
        await client.flush()
        assert sum(map(len, client.bodies.values())) == http2.DEFAULT_WINDOW
        for stream in (id, None) if stream_first else (None, id):
            assert b"grpc-status" not in client.headers[id]
            client.h2.increment_flow_control_window(1000, stream)
            await client.flush()
        assert (client.status(id), client.transport.resume_reading.called) == (Code.OK, True)
        assert messages.RangeResponse.FromString(client.bodies[id][5:]).kvs[0].value == put.value

    simulate(main)


def test_stream_above_the_limit_is_refused_until_another_ends(monkeypatch):
    async def main(rig):
        client = Client(*await rig.cluster("a"))
        monkeypatch.setattr(http2, "MAX_STREAMS", 1)  # the client has been promised more
        first = await client.call("Watch/Watch", b"", ends=False)
        second = await client.call("KV/Put", framed(PUT))
        assert client.resets == {second: http2.Code.REFUSED_STREAM}
        client.h2.reset_stream(first)
        assert client.status(await client.call("KV/Put", framed(PUT))) == Code.OK
        assert not client.dispatcher.running

    simulate(main)


def test_stop_lets_a_short_call_finish_and_does_not_wait_for_a_stream():
    async def main(rig):
        client = Client(*await rig.cluster("a"))
        watch = await client.call("Watch/Watch", b"", ends=False)
        put = await client.call("KV/Put", b"", ends=False)
        stopping = asyncio.create_task(client.dispatcher.stop())
        await client.flush()
        client.h2.send_data(put, framed(PUT), end_stream=True)
        await client.flush()
        assert (client.status(put), client.status(watch)) == (Code.OK, Code.UNAVAILABLE)
        await stopping

    simulate(main)


def test_only_a_stream_that_requires_a_leader_ends_without_one():
    async def main(rig):
        client = Client((await rig.cluster("ab"))[0])
        headers = {"hasleader": "true"}, {}
        ids = [await client.call("Watch/Watch", b"", each, ends=False) for each in headers]
        await rig.stop("b")
        for seconds, status in [(2, None), (8, Code.UNAVAILABLE)]:
            await asyncio.sleep(seconds * client.dispatcher.backend.election_seconds)
            assert list(map(client.status, ids)) == [status, None]
        await client.dispatcher.stop()

    simulate(main)


def test_refusal_names_the_unknown_call_or_the_exceeded_limit(monkeypatch):
    monkeypatch.setattr(dispatch, "BACKLOG_BYTES_PER_CONNECTION", 100)

    async def main(rig):
        [store] = await rig.cluster("a")
        overhead = len(PUT) - store.participant.settings.max_change_bytes
        monkeypatch.setattr(grpc, "OVERHEAD_BYTES", overhead + 30)
        client, largest = Client(store), PUT + b"\x20\0" * 15  # repeats the field prev_kv
        for path, body, text in [
            ("KV/Other", b"", b"unknown method Other for service etcdserverpb.KV"),
            ("Other/Put", b"", b"unknown service etcdserverpb.Other"),
            ("KV/Put", bytes(101), b"limit of 100 bytes"),
            ("KV/Put", framed(largest), b"accepted"),
            ("KV/Put", framed(largest + b" "), b"message larger than max"),
            ("KV/Put", framed(gzip.compress(largest), True), b"accepted"),
            ("KV/Put", framed(gzip.compress(largest + b" "), True), b"after decompression"),
        ]:
            id = await client.call(path, body, GZIP)
            assert text in client.headers[id].get(b"grpc-message", b"accepted")
        assert ((await store.entry("key")).version, client.dispatcher.backlog.used) == (2, 0)

    simulate(main)
