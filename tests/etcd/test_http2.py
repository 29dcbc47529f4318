"""HTTP/2 connections, tested with the strict client library ``h2``."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    PingAckReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.settings import SettingCodes

from clusterconsensus.etcd.http2 import PREFACE, Connection, block, frame
from tests.participant.helpers import run
from tests.support.patience import PATIENCE, until
from tests.support.searches import combined

ASKED = [(":method", "POST"), (":scheme", "http"), (":authority", "here"), (":path", "/echo")]


class Echo:
    """A handler that echoes the request body once it is complete."""

    def __init__(self, connection, stream, tasks):
        self.stream = stream
        self.tasks = tasks
        self.body = b""
        self.is_cancelled = False

    def data_received(self, data):
        self.body += data
        self.stream.consumed(len(data))

    def eof_received(self):
        self.tasks.append(asyncio.ensure_future(self.answer()))

    async def answer(self):
        self.stream.begin(block((":status", "200"), ("length", str(len(self.body)))))
        await self.stream.send(self.body)
        self.stream.end(block(("said", self.stream.headers[b"say"].decode()[:100])))

    def cancelled(self):
        self.is_cancelled = True


class Client:
    """``h2`` on a socket; bytes arrive in pieces of any size."""

    def __init__(self, reader, writer, rng):
        self.reader, self.writer, self.chance = reader, writer, rng
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.sending = asyncio.Lock()

    async def send(self):
        async with self.sending:
            data = self.h2.data_to_send()
            while data:
                size = self.chance.choice((1, 7, 100, 100_000))
                self.writer.write(data[:size])
                data = data[size:]
                if self.chance.random() < 0.1:
                    await asyncio.sleep(0)
            await self.writer.drain()

    async def send_bodies(self, left):
        """Send what is left of each request, padded now and then, as fast as it is taken."""
        while left:
            for id, body in tuple(left.items()):
                padding = self.chance.choice((None, 0, 200))
                room = min(self.h2.local_flow_control_window(id), 9_000) - 201
                if room > 0 or not body:
                    left[id] = body[max(room, 0) :]
                    self.h2.send_data(id, body[: max(room, 0)], not left[id], padding)
                    if not left[id]:
                        del left[id]
            await self.send()
            await asyncio.sleep(0)

    async def hear(self):
        """The next events."""
        async with asyncio.timeout(PATIENCE):
            data = await self.reader.read(self.chance.choice((1, 50, 100_000)))
        events = self.h2.receive_data(data) if data else [None]
        for event in events:
            if isinstance(event, DataReceived) and event.flow_controlled_length:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        await self.send()
        return events


@asynccontextmanager
async def talking(seed):
    """Provide a client connected to an echo server, and the server's handler."""
    requests, tasks = [], []

    def accept(connection, stream):
        requests.append(Echo(connection, stream, tasks))
        return requests[-1]

    server = await asyncio.get_running_loop().create_server(
        lambda: Connection(accept), "127.0.0.1", 0
    )
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    try:
        yield Client(reader, writer, random.Random(seed)), requests
    finally:
        writer.close()
        await writer.wait_closed()
        server.close()
        await server.wait_closed()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", combined(range(12), [2]))
def test_bodies_arrive_intact_with_any_framing_and_window_size(seed):
    async def main():
        async with talking(seed) as (client, _):
            rng, h2 = client.chance, client.h2
            h2.initiate_connection()
            settings = {
                SettingCodes.INITIAL_WINDOW_SIZE: rng.choice((1_000, 65_535, 2**20)),
                SettingCodes.MAX_FRAME_SIZE: rng.choice((2**14, 2**20)),
                SettingCodes.HEADER_TABLE_SIZE: rng.choice((0, 4096)),
            }
            h2.update_settings(settings)
            wanted, left, reported = {}, {}, {}
            for _ in range(12):
                id = h2.get_next_available_stream_id()
                say = rng.choice(("a", "b", str(id), "x" * 20_000))  # longer than a frame
                h2.send_headers(id, [*ASKED, ("say", say)])
                body = rng.randbytes(rng.choice((0, 1, 5_000, 200_000)))
                wanted[id], left[id], reported[id] = (body, say[:100]), body, [b"", ""]
            sending = asyncio.create_task(client.send_bodies(left))
            while wanted:
                for event in await client.hear():
                    if isinstance(event, DataReceived):
                        reported[event.stream_id][0] += event.data
                    elif isinstance(event, ResponseReceived):
                        assert dict(event.headers)["length"] == str(len(wanted[event.stream_id][0]))
                    elif isinstance(event, TrailersReceived):
                        reported[event.stream_id][1] = dict(event.headers)["said"]
                    elif isinstance(event, StreamEnded):
                        assert tuple(reported[event.stream_id]) == wanted.pop(event.stream_id)
                    else:
                        assert event is not None, "the connection has ended"
                        assert not isinstance(event, StreamReset | ConnectionTerminated)
            await sending

    run(main())


def test_reset_and_disconnect_cancel_a_request_and_ping_is_acknowledged():
    async def main():
        async with talking(0) as (client, requests):
            client.h2.initiate_connection()
            client.h2.send_headers(1, [*ASKED, ("say", "a")])
            client.h2.reset_stream(1)
            client.h2.ping(b"somebody")
            await client.send()
            while not any(isinstance(event, PingAckReceived) for event in await client.hear()):
                pass
            assert [request.is_cancelled for request in requests] == [True]
            client.h2.send_headers(3, [*ASKED, ("say", "a")])
            await client.send()
            await until(lambda: len(requests) == 2)
            client.writer.close()
            await until(lambda: requests[1].is_cancelled)

    run(main())


BEGUN = frame(1, 0x4, 1, block(*ASKED))
WRONG = {
    "no HTTP/2": b"x" * 100,
    "no stream": PREFACE + frame(0, 0, 1, b"x"),
    "a stream of the server's": PREFACE + frame(1, 0x4, 2, block(*ASKED)),
    "too long a frame": PREFACE + frame(0, 0, 1, bytes(20_000)),
    "headers that are none": PREFACE + frame(1, 0x4, 1, b"\xff\xff\xff\xff\xff\xff\xff\xff"),
    "endless headers": PREFACE + frame(1, 0, 1, b"a") + frame(9, 0, 1, bytes(16_000)) * 5,
    "headers cut off": PREFACE + frame(1, 0, 1, b"a") + frame(6, 0, 0, bytes(8)),
    "headers without a beginning": PREFACE + frame(9, 0, 1, b"a"),
    "only padding": PREFACE + BEGUN + frame(0, 0x8, 1, b"\x09a"),
    "no more than was said to be all": PREFACE + BEGUN + frame(0, 1, 1) + frame(0, 0, 1, b"a"),
    "a window beyond all": PREFACE + frame(8, 0, 0, b"\x7f\xff\xff\xff") * 2,
    "half a ping": PREFACE + frame(6, 0, 0, b"half"),
    "half a setting": PREFACE + frame(4, 0, 0, b"half"),
    "a push": PREFACE + frame(5, 0, 1, b"half"),
}


@pytest.mark.parametrize("what", WRONG)
def test_protocol_violation_closes_the_connection_with_a_reason(what):
    async def main():
        async with talking(0) as (client, _):
            client.writer.write(WRONG[what])
            said = b""
            async with asyncio.timeout(PATIENCE):
                while data := await client.reader.read(1000):
                    said += data
            kinds = []
            while said:
                size = int.from_bytes(said[:3], "big")
                kinds.append(said[3])
                last, said = said[9 : 9 + size], said[9 + size :]
            assert kinds[-1] == 7, kinds
            assert int.from_bytes(last[4:8], "big") > 0
            assert last[8:], "no reason is given"

    run(main())
