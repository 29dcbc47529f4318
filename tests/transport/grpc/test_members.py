"""Peers that send invalid data, reconnect or stay silent, and when they are reported lost (E13)."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from clusterconsensus import Member
from clusterconsensus.transport.grpc import incoming, outgoing
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.batches import Packer, wrap_batch
from tests.support.patience import until
from tests.transport.grpc.helpers import RAW, attached, sealed
from tests.transport.helpers import SMALL, Recorder, member, run

HTTP = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"
HELLO = pb.Content(hello=pb.Hello(address=RAW.address, run=7))


def content(*messages: bytes, cluster: str = "shop") -> bytes:
    packer = Packer()
    return b"".join(b"".join(packer.pack(cluster, [message])) for message in messages)


class RawCall:
    """A raw gRPC call that sends arbitrary messages."""

    def __init__(self, call: Any) -> None:
        self.call = call

    async def say(self, *contents: bytes) -> None:
        for each in contents:
            await self.call.write(wrap_batch(each))

    async def hear(self) -> pb.Notice:
        return pb.Notice.FromString(await self.call.read())

    async def end(self) -> tuple[str, str]:
        """Return the call's final status, which gRPC reports only after all messages are read."""
        with suppress(grpc.RpcError):
            while await self.call.read() is not grpc.aio.EOF:
                pass
        return (await self.call.code()).name, await self.call.details()


@asynccontextmanager
async def raw_call(to: Member, *contents: bytes) -> AsyncIterator[RawCall]:
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(to.address, options) as channel:
        raw = RawCall(channel.stream_stream(outgoing.EXCHANGE)())
        await raw.say(*contents)
        yield raw


@pytest.mark.parametrize(
    ("said", "counter", "reason"),
    [
        (b"GET / HTTP/1.1", "fault_malformed", "not a valid Parcel"),
        (wrap_batch(b"\xff"), "fault_malformed", "not a valid Parcel"),
        (wrap_batch(b""), "fault_malformed", "the first batch has no hello"),
        (pb.Parcel(content=b"x", crc32=1).SerializeToString(), "fault_checksum", "its checksum"),
    ],
)
def test_invalid_peer_data_is_counted_and_ends_stream_with_reason(
    said: bytes, counter: str, reason: str
) -> None:
    async def main() -> None:
        a = member("a")
        async with attached(a) as (transport, _), raw_call(a) as raw:
            await raw.call.write(said)
            code, detail = await raw.end()
            assert code == "INVALID_ARGUMENT"
            assert reason in detail
            assert transport.statistics()[counter] == 1

    run(main())


def test_a_second_hello_is_malformed() -> None:
    async def main() -> None:
        a = member("a")
        hello = HELLO.SerializeToString()
        async with attached(a), raw_call(a, hello, hello) as raw:
            assert await raw.end() == ("INVALID_ARGUMENT", "received a second hello")

    run(main())


def test_invalid_message_is_dropped_without_rest_of_batch() -> None:
    unknown = pb.Content(letters=[pb.Letter(cluster="shop")]).SerializeToString()
    too_large = pb.Content.FromString(content(sealed(1)))
    too_large.letters[0].message.identity.cluster_id = "x" * SMALL.max_message_bytes
    long_header = pb.Content.FromString(content(sealed(1)))
    long_header.letters[0].header.cluster_id = "x" * 65_536

    async def main() -> None:
        a = member("a")
        bad = [unknown, too_large.SerializeToString(), long_header.SerializeToString()]
        async with (
            attached(a) as (transport, at_a),
            raw_call(a, HELLO.SerializeToString(), *bad, content(sealed(1), sealed(2))),
        ):
            await until(lambda: at_a.messages)
            assert at_a.messages == [sealed(1), sealed(2)]
            assert at_a.batches == [2], "what travelled together is delivered together"
            assert transport.statistics()["fault_malformed"] == 2
            assert transport.statistics()["fault_oversized"] == 1

    run(main())


def test_messages_for_cluster_are_refused_until_it_is_attached() -> None:
    async def main() -> None:
        a = member("a")
        async with (
            attached(a) as (transport, at_a),
            raw_call(a, HELLO.SerializeToString(), content(sealed(1), cluster="other")) as raw,
        ):
            assert (await raw.hear()).welcome.address == a.address
            assert (await raw.hear()).refusing.cluster == "other"
            assert transport.statistics()["dropped_not_attached"] == 1
            other = Recorder()
            await transport.attach("other", a, other)
            assert (await raw.hear()).accepting.cluster == "other"
            await raw.say(content(sealed(2), cluster="other"))
            await until(lambda: other.messages)
            await raw.say(pb.Content(left=["other"]).SerializeToString())
            await until(lambda: other.lost)
            assert (other.lost, at_a.lost) == ([RAW], [])
            await transport.detach("other")

    run(main())


def test_silent_stream_ends_with_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incoming, "HANDSHAKE_SECONDS", 0.05)

    async def main() -> None:
        a = member("a")
        async with attached(a) as (transport, _), raw_call(a) as raw:
            assert (await raw.end())[0] == "DEADLINE_EXCEEDED"
            assert transport.statistics()["handshake_timeouts"] == 1

    run(main())


def test_incoming_streams_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incoming, "MAX_CALLS", 1)

    async def main() -> None:
        a = member("a")
        hello = HELLO.SerializeToString()
        async with attached(a) as (transport, _), raw_call(a, hello) as first:
            await first.hear()
            async with raw_call(a) as second:
                assert (await second.end())[0] == "RESOURCE_EXHAUSTED"
            assert transport.statistics()["turned_away"] == 1

    run(main())


def test_second_stream_with_same_peer_name_does_not_report_peer_lost() -> None:
    async def main() -> None:
        a = member("a")
        again = pb.Content(hello=pb.Hello(address=RAW.address, run=8)).SerializeToString()
        hello = HELLO.SerializeToString()
        async with attached(a) as (_, at_a), raw_call(a, hello, content(sealed(1))) as first:
            await until(lambda: len(at_a.messages) == 1)
            async with raw_call(a, hello, content(sealed(2))):
                await until(lambda: len(at_a.messages) == 2)
                await first.call.done_writing()
                assert await first.end() == ("OK", "")
                async with raw_call(a, again, content(sealed(3))) as other:
                    await until(lambda: len(at_a.messages) == 3)
                    await other.call.done_writing()
                    assert await other.end() == ("OK", "")
                assert at_a.lost == []

    run(main())


def test_malformed_outgoing_message_is_dropped(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        a, b = member("a"), member("b")
        async with attached(a) as (left, _), attached(b) as (_, at_b):
            for nonsense in ([b"x"], [], [b"", b""], [b"\0\1\xc0", b"\xc0"]):
                left.send("shop", b, nonsense)
            assert left.statistics()["dropped_unreadable"] == 4
            left.send("shop", b, [sealed(1, a)])
            await until(lambda: at_b.messages)
            assert at_b.messages == [sealed(1, a)]

    run(main())


def test_foreign_server_at_peer_address_reports_peer_lost() -> None:
    async def main() -> None:
        a = member("a")

        async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(HTTP)
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()

        web = await asyncio.start_server(answer, "127.0.0.1")
        b = Member("b", f"127.0.0.1:{web.sockets[0].getsockname()[1]}")
        async with attached(a) as (left, at_a):
            left.send("shop", b, [sealed(1, a)])
            await until(lambda: at_a.lost)
            assert left.statistics()["connected"] == 0
        web.close()
        await web.wait_closed()

    run(main())


def test_handshake_timeout_does_not_report_peer_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outgoing, "GREETING_SECONDS", 0.05)

    async def main() -> None:
        a = member("a")
        with socket.create_server(("127.0.0.1", 0)) as mute:
            b = Member("b", f"127.0.0.1:{mute.getsockname()[1]}")
            async with attached(a) as (left, at_a):
                left.send("shop", b, [sealed(1, a)])
                await until(lambda: left.statistics()["handshake_timeouts"] >= 2)
                assert at_a.lost == []

    run(main())


def test_call_to_unresponsive_peer_is_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    # A short timeout could cancel the call before the peer has read the message. So the timeouts
    # are long, and the test makes the pending one expire.
    monkeypatch.setattr(outgoing, "PONG_SECONDS", 1000.0)
    monkeypatch.setattr(outgoing, "GREETING_SECONDS", 5000.0)
    opened = []
    welcomed = outgoing.OutgoingCall._on_welcome
    monkeypatch.setattr(
        outgoing.OutgoingCall,
        "_on_welcome",
        lambda call, run: opened.append(call) or welcomed(call, run),
    )
    runs = iter([1, 1, 2])
    received: list[pb.Content] = []

    async def deaf(_: object, context: Any) -> None:
        await context.read()
        await context.write(pb.Notice(welcome=pb.Welcome(run=next(runs, 2))).SerializeToString())
        while isinstance(data := await context.read(), bytes):
            received.append(pb.Content.FromString(pb.Parcel.FromString(data).content))

    async def main() -> None:
        a = member("a")
        server = grpc.aio.server()
        handler: Any = grpc.stream_stream_rpc_method_handler(deaf)
        service, method = outgoing.EXCHANGE[1:].split("/")
        server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(service, {method: handler}),)
        )
        b = Member("b", f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
        await server.start()
        async with attached(a) as (left, at_a):

            async def send_until_given_up(calls: int) -> None:
                left.send("shop", b, [sealed(calls, a)])
                await until(lambda: len(received) == calls)
                assert received[-1].ask
                assert left.statistics()["connected"] == calls
                timeout = opened[-1]._deadline
                timeout.reschedule(timeout.when() - outgoing.PONG_SECONDS)
                await until(lambda: left.statistics()["now_connected"] == 0)

            await send_until_given_up(1)
            await send_until_given_up(2)
            assert at_a.lost == []
            await send_until_given_up(3)
            assert at_a.lost == [b], "only another run is news"
        await server.stop(None)
        # Without a grace period, gRPC does not wait for the tasks of its handlers.
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

    run(main())


@pytest.mark.parametrize("seconds", [0, 16])
def test_ping_after_a_large_batch_gets_time_for_its_transfer(seconds: int) -> None:
    call: Any = object.__new__(outgoing.OutgoingCall)
    call._peer, call._loop, call._next_ping = Mock(), Mock(time=lambda: 100.0), 0.0
    call._peer.queue.take.return_value = bytes(seconds * outgoing.SLOWEST_BYTES_PER_SECOND)
    call._deadline = Mock(when=lambda: None)
    assert call._next_content().endswith(outgoing.PING)
    call._deadline.reschedule.assert_called_once_with(100 + outgoing.PONG_SECONDS + seconds)
