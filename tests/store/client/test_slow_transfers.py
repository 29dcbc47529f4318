"""A client waits for a response that keeps arriving, however long it takes, but not for one that
has stalled. Every test runs both cases, in virtual time."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from clusterconsensus import NotAppliedError
from clusterconsensus.client import admin
from clusterconsensus.client.connector import ResponseLostError
from tests.store.client import rig as rigs
from tests.store.client.rig import simulate

pytestmark = pytest.mark.parametrize("stalls", [False, True], ids=["slow", "stalled"])

PIECES = 40


class Trickle:
    """A response whose chunks arrive at an interval. One that stalls never sends its last one."""

    status = 200

    def __init__(self, chunks, seconds, stalls):
        self.headers = {}
        self.chunks, self.seconds, self.stalls = list(chunks), seconds, stalls

    async def read(self):
        await asyncio.sleep(10**6 if self.stalls and len(self.chunks) == 1 else self.seconds)
        return self.chunks.pop(0) if self.chunks else b""

    def close(self):
        pass


def admin_client(response):
    """Return a client of one listener, which sends this response."""
    client = admin.AdminClient(["127.0.0.1:1"], "store", None, 1.0)
    client._connector = AsyncMock(get=AsyncMock(return_value=response))
    client._clusters = AsyncMock()
    client._ping = AsyncMock(side_effect=lambda address: address)
    return client


def now():
    return asyncio.get_running_loop().time()


def test_download_of_a_backup(stalls):
    seconds = 0.9 * admin.STREAM_SECONDS
    count = int(2 * admin.SNAPSHOT_SECONDS / seconds)

    async def receive(size, chunks):
        return b"".join([chunk async for chunk in chunks])

    async def main(rig):
        client = admin_client(Trickle([b"x"] * count, seconds, stalls))
        if not stalls:
            assert await client.snapshot(receive) == b"x" * count
            return
        with pytest.raises(NotAppliedError, match="timed out"):
            await client.snapshot(receive)
        assert now() == pytest.approx((count - 1) * seconds + admin.STREAM_SECONDS)

    simulate(main, seconds=3 * admin.SNAPSHOT_SECONDS)


def test_download_by_a_receiver_with_a_slow_disk(stalls):
    async def receive(size, chunks):
        return [await asyncio.sleep(admin.SNAPSHOT_SECONDS, chunk) async for chunk in chunks]

    async def main(rig):
        download = admin_client(Trickle([b"x"] * 3, 0.001, stalls)).snapshot(receive)
        [found] = await asyncio.gather(download, return_exceptions=True)
        assert isinstance(found, NotAppliedError) if stalls else found == [b"x"] * 3

    simulate(main, seconds=4 * admin.SNAPSHOT_SECONDS)


@pytest.mark.parametrize("method", ["watch", "follow"])
def test_event_stream(stalls, method):
    event = b'event: status\ndata: {"status": {"master": "a"}}\n\n'
    seconds = 0.9 * (admin.SILENT_SECONDS if method == "watch" else admin.STREAM_SECONDS)

    async def read(events):
        async for each in events:
            received.append(each)

    async def main(rig):
        client = admin_client(Trickle([event] * PIECES, seconds, stalls))
        client._timeout = 2 * seconds
        events = client.watch() if method == "watch" else client.follow("127.0.0.1:1", {})
        [error] = await asyncio.gather(read(events), return_exceptions=True)
        assert ("timed out" in str(error), len(received)) == (stalls, PIECES - stalls)
        assert now() < (PIECES + 2) * seconds

    received = []
    simulate(main, seconds=3000)


def trickle(monkeypatch, verb, seconds, stalls):
    """Make the first large chunk of an endpoint arrive in pieces, and every other one at once."""
    read, slow = rigs.Exchange.read, {}

    async def read_slowly(exchange):
        if exchange in slow and slow[exchange].chunks:
            return await slow[exchange].read()
        chunk = await read(exchange)
        if slow or exchange.verb != verb or len(chunk) < 100 * PIECES:
            return chunk
        size = len(chunk) // PIECES
        pieces = [chunk[start : start + size] for start in range(0, len(chunk), size)]
        slow[exchange] = Trickle(pieces[1:], seconds, stalls)
        return pieces[0]

    monkeypatch.setattr(rigs.Exchange, "read", read_slowly)
    return slow


def test_large_response_to_a_read(stalls, monkeypatch):
    async def main(rig):
        store, *_ = await rig.cluster("abc")
        await store.put("k", bytes(10_000))
        client = await rig.client("abc", timeout=100)
        await client.get("other")
        slow, began = trickle(monkeypatch, "read", 0.2, stalls), now()
        client.sent.clear()
        assert await client.get("k") == bytes(10_000)
        assert slow
        assert client.sent["read"] == 1 + stalls
        assert 0.2 * (PIECES - 2) < now() - began < 0.2 * PIECES + 5

    simulate(main)


def test_response_that_outlasts_the_limit_of_one_attempt(stalls, monkeypatch):
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client("a")
        failover, body = client._channel.failover, [b"1"] * PIECES
        monkeypatch.setattr(
            failover.http, "send", AsyncMock(return_value=Trickle(body, 0.4, stalls))
        )
        monkeypatch.setattr(
            failover.http, "check", lambda address, endpoint, response, content: content
        )
        began = now()
        post = failover.http.post("a", "watch", {}, b"", 1.0, now() + 100)
        [found] = await asyncio.gather(post, return_exceptions=True)
        assert isinstance(found, ResponseLostError) if stalls else found == b"".join(body)
        assert now() - began < 0.4 * PIECES + 1

    simulate(main)


def test_large_event_of_a_watch(stalls, monkeypatch):
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client("a", timeout=100)
        slow = trickle(monkeypatch, "watch", 0.2, stalls)
        async with client.watch("k") as watch:
            await store.put("k", "small")
            await anext(watch)
            client.sent.clear()
            await store.put("k", bytes(10_000))
            assert (await anext(watch))[1][0].kv.value == bytes(10_000)
            assert slow
            assert client.sent["watch"] == stalls

    simulate(main)
