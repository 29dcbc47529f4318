"""A range with a small result is read on a line, and any other over HTTP."""

import pytest

from clusterconsensus.store import CompactedError, Put, line
from tests.store.client.line_rig import line_client
from tests.store.client.rig import simulate


async def filled(rig, monkeypatch):
    monkeypatch.setattr(line, "MAX_KEYS", 3)
    [store] = await rig.cluster("a")
    keys = [b"few/1", b"few/2", b"few/3", b"many/1", b"many/2", b"many/3", b"many/4"]
    await store.transaction([], [Put(key, b"v") for key in keys])
    await store.put("large/1", bytes(line.MAX_PAYLOAD_BYTES))
    client = await line_client(rig)
    await client.warm_up(client.get)
    return client, store


@pytest.mark.essential
def test_only_large_ranges_use_http(monkeypatch):
    async def main(rig):
        client, store = await filled(rig, monkeypatch)

        async def uses_http(prefix, **options):
            client.sent.clear()
            assert await client.range(prefix, **options) == await store.range(prefix, **options)
            return bool(client.sent)

        assert not await uses_http("few/")
        assert not await uses_http("many/", limit=3)
        assert await uses_http("large/")
        assert await uses_http("many/")
        revision = await store.put("other", "v")
        await store.delete_range("many/")
        assert not await uses_http("many")
        assert await uses_http("many", revision=revision)
        await store.compact(revision + 1)
        with pytest.raises(CompactedError):
            await client.range("few/", revision=revision)

    simulate(main)


def test_range_that_was_large_makes_no_further_attempt_on_the_line(monkeypatch):
    async def main(rig):
        client, _ = await filled(rig, monkeypatch)
        await client.range("many/")
        client.frames.clear()
        assert len((await client.range("many/", after="many/1")).kvs) == 3
        assert client.frames == []
        await client.range("few/")
        assert client.frames

    simulate(main)


def test_range_begins_with_http_while_responses_are_slow(monkeypatch):
    async def main(rig):
        client, _ = await filled(rig, monkeypatch)
        client.line_delay = 2 * line.NEAR_SECONDS
        await client.get("few/1")
        assert not client.sent
        client.frames.clear()
        assert (await client.range("large/")).count == 1
        assert (client.frames, client.sent) == ([], {"read": 1})

    simulate(main)
