"""The exact frames with which an HTTP/2 connection responds, at the limits of the protocol."""

import asyncio
import struct
from unittest.mock import Mock

from clusterconsensus.etcd import http2
from clusterconsensus.etcd.http2 import ACK, END_HEADERS, END_STREAM, PADDED, Code, Setting, frame
from clusterconsensus.etcd.http2 import FrameType as Kind
from tests.store.client.rig import simulate
from tests.store.virtual import started

POST = b"\x83"  # an entry of HPACK's static table


def opening(id, headers=POST):
    return frame(Kind.HEADERS, END_HEADERS, id, headers)


def setting(number, value):
    return frame(Kind.SETTINGS, 0, 0, struct.pack(">HI", number, value))


def room(id, size):
    return frame(Kind.WINDOW_UPDATE, 0, id, size.to_bytes(4))


def goaway(last, code):
    return frame(Kind.GOAWAY, 0, 0, struct.pack(">II", last, code))


class Wire:
    def __init__(self):
        self.output = bytearray()
        self.transport = Mock(write=self.output.extend)
        self.transport.is_closing = lambda: self.transport.close.called
        self.server = http2.Connection(lambda connection, stream: Mock(http2.Request))
        self.server.connection_made(self.transport)

    async def __call__(self, *frames):
        """Send frames, and return the server's output since the previous call."""
        self.server.data_received(b"".join(frames))
        await asyncio.sleep(0.01)
        output, self.output[:] = bytes(self.output), b""
        return output


def with_stream(test):
    """Run ``test(wire, stream)`` on a connection whose stream 1 is open."""

    async def main(rig):
        wire = Wire()
        await wire(http2.PREFACE, opening(1))
        await test(wire, wire.server.streams[1])

    simulate(main)


def test_server_announces_its_limits_and_acknowledges_everything_but_acknowledgements():
    limits = 3, http2.MAX_STREAMS, 4, http2.WINDOW_BYTES, 6, http2.MAX_HEADER_BYTES
    greeting = frame(Kind.SETTINGS, 0, 0, struct.pack(">HIHIHI", *limits))

    async def main(rig):
        wire = Wire()
        assert await wire(http2.PREFACE) == greeting + room(0, 2**31 - 1 - 65_535)
        for kind, payload in [(Kind.SETTINGS, b""), (Kind.PING, b"12345678")]:
            assert await wire(frame(kind, 0, 0, payload)) == frame(kind, ACK, 0, payload)
            assert await wire(frame(kind, ACK, 0, payload)) == b""
        assert await wire(frame(99, 0, 0, bytes(http2.FRAME_BYTES))) == b""
        assert await wire(room(0, 2**31 - 1 - 65_535)) == b""

    simulate(main)


def test_each_violation_closes_the_connection_with_its_code(monkeypatch):
    monkeypatch.setattr(http2, "WINDOW_BYTES", 10)
    unfinished = frame(Kind.HEADERS, 0, 3, POST)
    violations = {
        Code.PROTOCOL_ERROR: [
            opening(2),
            frame(Kind.DATA, 0, 3),
            frame(Kind.DATA, PADDED, 1),
            frame(Kind.DATA, PADDED, 1, b"\2a"),
            unfinished + frame(Kind.CONTINUATION, END_HEADERS, 5),
        ],
        Code.FLOW_CONTROL_ERROR: [
            frame(Kind.DATA, 0, 1, bytes(10)) + frame(Kind.DATA, 0, 1, b"a"),
            room(1, 2**31 - 65_535),
            setting(Setting.INITIAL_WINDOW_SIZE, 2**31),
        ],
        Code.FRAME_SIZE_ERROR: [frame(99, 0, 0, bytes(http2.FRAME_BYTES + 1))],
        Code.COMPRESSION_ERROR: [opening(3, b"\xbe")],
    }

    async def main(rig):
        for code, cases in violations.items():
            for data in cases:
                wire = Wire()
                await wire(http2.PREFACE, opening(1))
                assert (await wire(data))[3:17] == goaway(1, code)[3:], data[:20]
                wire.server.close()
                wire.transport.close.assert_called_once()

    simulate(main)


def test_late_frames_of_an_ended_stream_and_new_streams_after_a_drain_are_ignored():
    def frames(id):
        reset = frame(Kind.RST_STREAM, 0, id, bytes(4))
        return reset, opening(id), frame(Kind.DATA, 0, id, b"a"), room(id, 1)

    async def test(wire, stream):
        assert await wire(*frames(1), *frames(1)) == b""
        wire.server.drain()
        assert await wire(*frames(3)) == goaway(1, Code.NO_ERROR)
        assert wire.server.streams == {}
        assert stream.request.method_calls == [("cancelled", (), {})]

    with_stream(test)


def test_consumed_bytes_and_padding_return_to_the_windows(monkeypatch):
    monkeypatch.setattr(http2, "WINDOW_BYTES", 10)

    async def test(wire, stream):
        monkeypatch.setattr(http2, "MAX_WINDOW", 31)
        for number in range(4):
            output = await wire(frame(Kind.DATA, PADDED, 1, b"\2payload\0\0"))
            assert output == (room(0, 20) if number % 2 else b"")
            stream.request.data_received.assert_called_with(b"payload")
            stream.consumed(7)
            assert await wire() == room(1, 10)
        await wire(frame(Kind.HEADERS, END_STREAM, 1), frame(Kind.CONTINUATION, END_HEADERS, 1))
        stream.request.eof_received.assert_called_once()
        stream.end(POST)
        assert await wire() == frame(Kind.HEADERS, END_HEADERS | END_STREAM, 1, POST)

    with_stream(test)


def test_settings_apply_to_open_and_later_streams():
    acknowledgement = frame(Kind.SETTINGS, ACK, 0)

    async def test(wire, stream):
        await wire(setting(Setting.INITIAL_WINDOW_SIZE, 1), opening(3))
        assert not wire.server.streams[3].try_send(b"ab")
        sending = await started(stream.send(b"abcd"))
        assert await wire() == frame(Kind.DATA, 0, 1, b"a")
        output = await wire(setting(Setting.INITIAL_WINDOW_SIZE, 3))
        assert output == acknowledgement + frame(Kind.DATA, 0, 1, b"bc")
        assert await wire(room(1, 1), room(1, 60_000)) == frame(Kind.DATA, 0, 1, b"d")
        await sending
        assert stream.sent_bytes == wire.server.sent_bytes == 4
        for wanted, size in [(20_000, 20_000), (0, http2.FRAME_BYTES)]:
            await wire(setting(Setting.MAX_FRAME_SIZE, wanted))
            assert [stream.try_send(bytes(n)) for n in (size + 1, size)] == [False, True]
        for number, prefix in [(Setting.HEADER_TABLE_SIZE, b"\x20"), (99, b"")]:
            await wire(setting(number, 0))
            stream.begin(POST)
            assert await wire() == opening(1, prefix + POST)

    with_stream(test)


def test_equal_header_blocks_follow_the_dynamic_table():
    async def test(wire, stream):
        newest = b"\xbe"
        for id, value in [(3, b"a"), (7, b"b"), (11, b"a")]:
            await wire(opening(id, b"\x40\1k\1" + value), opening(id + 2, newest))
            assert wire.server.streams[id + 2].headers == {b"k": value}

    with_stream(test)
