"""``AdminClient`` reads event streams, also from listeners that misbehave."""

import asyncio
import os
import random
from contextlib import aclosing, asynccontextmanager, suppress

import msgspec
import pytest

from clusterconsensus import calls
from clusterconsensus.admin import Admin
from clusterconsensus.client import admin
from clusterconsensus.client.admin import AdminClient, EventSplitter, NoResponseError
from clusterconsensus.errors import DeniedError, NotAppliedError
from tests.participant.helpers import cluster, run
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write

EVENT = b'event: state\ndata: {"member":"a"}\n\n'
CLOSE = None


def head(status=200):
    return b"HTTP/1.1 %d X\r\nTransfer-Encoding: chunked\r\n\r\n" % status


def chunk(data):
    return b"%x\r\n%s\r\n" % (len(data), data)


@asynccontextmanager
async def scripted(*pieces, tls=None, client_tls=None):
    """Yield a client of a listener that sends these pieces one by one, and then freezes.

    The client must have closed its connection by the end of the block.
    """
    connections = []

    async def serve(reader, writer):
        connections.append(writer)
        with suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            for piece in pieces:
                if piece is CLOSE:
                    writer.close()
                    break
                writer.write(piece)
                await writer.drain()
                for _ in range(5):  # the client reads this piece alone
                    await asyncio.sleep(0)
            await reader.read()
        writer.close()
        connections.remove(writer)

    context = tls and tls.server_context()
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with AdminClient([address], "shop", client_tls, PATIENCE) as client:
            yield client
        await until(lambda: not connections)


def followed(*pieces, **options):
    async def scenario():
        async with scripted(*pieces, **options) as client:
            try:
                return [event async for event in client.follow(client.addresses[0], {})]
            except (NoResponseError, DeniedError) as error:
                return error

    return run(scenario())


def test_events_are_reassembled_and_an_unfinished_one_is_dropped():
    pieces = EVENT[:-1], b"\n" + EVENT + EVENT[:9], b""
    assert followed(head(), *map(chunk, pieces)) == [EVENT, EVENT]


@pytest.mark.parametrize(
    ("error", "kind"), [(DeniedError, DeniedError), (NotAppliedError, NoResponseError)]
)
def test_error_body_may_arrive_in_several_chunks(error, kind):
    body = msgspec.json.encode(calls.failure(error("not now")))
    found = followed(head(403), *map(chunk, (body[:5], body[5:9], body[9:], b"")))
    assert (type(found), str(found)) == (kind, "not now")


@pytest.mark.parametrize(
    ("pieces", "words"),
    [
        ([CLOSE], "closed the connection without a response"),
        ([b"\x00\x01 binary"], "does not speak HTTP"),
        ([head(), chunk(EVENT), CLOSE], "the response is incomplete"),
        ([head(503), chunk(b"too "), chunk(b"many\n"), chunk(b"")], "answered 503: too many"),
        ([head(302), chunk(b"")], "answered 302"),
        ([head(500), *[chunk(b"x" * 1000)] * 5], "answered 500: xxx"),
        ([head(), chunk(b"x" * admin.MAX_EVENT_BYTES)], "exceeds the limit of 4194304 bytes"),
    ],
)
def test_failure_is_explained(pieces, words):
    assert words in str(followed(*pieces))


@pytest.mark.parametrize(
    "pieces", [[], [head()], [head(), chunk(EVENT)], [head(403), chunk(b"{")]], ids=len
)
def test_frozen_listener_times_out(pieces, monkeypatch):
    monkeypatch.setattr(admin, "STREAM_SECONDS", 0.1)
    assert str(followed(*pieces)) == "timed out"


def test_cancelled_watch_closes_its_connection():
    async def scenario():
        async with scripted(head(), chunk(EVENT)) as client:
            events = client.watch()
            assert await anext(events) == ("state", {"member": "a"})
            waiting = asyncio.ensure_future(anext(events))
            await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.wait([waiting])
            assert waiting.cancelled()
            await until(lambda: len(asyncio.all_tasks()) == 1)  # the listener saw the end

    run(scenario())


def test_event_that_is_not_json_fails_the_watch():
    async def scenario():
        async with scripted(head(), chunk(b"\xff\n<html>\n\n")) as client:
            with pytest.raises(NotAppliedError, match="JSON is malformed"):
                await anext(client.watch())

    run(scenario())


@pytest.mark.slow
def test_only_a_member_may_serve_the_stream(tmp_path):
    pieces = head(), chunk(EVENT), chunk(b"")
    member = write(tmp_path / "a", names_of("a"))
    client = write(tmp_path / "client", ["read.client.clusterconsensus.internal"])
    assert followed(*pieces, tls=member, client_tls=client) == [EVENT]
    found = followed(*pieces, tls=client, client_tls=member)
    assert str(found) == "its certificate is not issued to a member"


@pytest.mark.slow
@pytest.mark.parametrize("expired", [False, True])
def test_relay_checks_the_peer_while_its_own_files_are_being_replaced(tmp_path, expired):
    own = write(tmp_path / "tls-a", names_of("a"))
    other = write(tmp_path / "tls-b", names_of("b"), days=-1e-4 if expired else 1)

    async def scenario():
        async with (
            cluster(tmp_path, "ab") as held,
            Admin(held["b"], address="127.0.0.1:0", tls=other) as b,
            Admin(held["a"], address="127.0.0.1:0", tls=own, others={"b": b.address}) as a,
            AdminClient([a.address], "shop", own, PATIENCE) as client,
            aclosing(client.watch()) as events,
        ):
            os.truncate(own.key, 0)
            return await anext(event async for event in events if event[1]["member"] == "b")

    name, data = run(scenario())
    assert name == ("silent" if expired else "history")
    assert ("its certificate has expired" in str(data.get("findings"))) == expired


def test_splitting_does_not_depend_on_the_chunks(monkeypatch):
    monkeypatch.setattr(admin, "MAX_EVENT_BYTES", 12)
    rng = random.Random(1)
    for _ in range(2_000):
        data = bytes(rng.choices(b"ab\n", k=rng.randrange(40)))
        *whole, rest = data.split(b"\n\n")
        expected = [each + b"\n\n" for each in whole] + ["error"] * (len(rest) >= 12)
        if large := [place for place, each in enumerate(expected) if len(each) > 12]:
            expected[large[0] :] = ["error"]
        cuts = sorted(rng.choices(range(len(data) + 1), k=4))
        splitter, found = EventSplitter(), []
        try:
            for start, end in zip([0, *cuts], [*cuts, None], strict=True):
                for event in splitter.feed(data[start:end]):
                    found.append(event)
        except NoResponseError:
            found.append("error")
        assert found == expected, data
