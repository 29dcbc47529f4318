"""A client's mirror is confirmed by its watch's heartbeats, and never understates its staleness."""

import asyncio

import pytest

from clusterconsensus.store.member import watch_server
from tests.store.client.rig import simulate


async def greatest_staleness(mirror, seconds):
    found = 0.0
    for _ in range(10 * seconds):
        await asyncio.sleep(0.1)
        found = max(found, mirror.staleness_seconds)
    return found


@pytest.mark.slow
def test_idle_mirror_stays_confirmed_with_few_requests():
    async def main(rig):
        [store], client = await rig.cluster("a"), await rig.client()
        mirror = await client.map("m", int).mirror()
        await asyncio.sleep(2)
        client.sent.clear()
        revision = await store.put("elsewhere", "changed")
        assert await greatest_staleness(mirror, 70) < 1.1
        assert mirror.revision == revision
        assert client.sent["read"] == 1
        assert client.sent["watch"] == 3

    simulate(main)


@pytest.mark.parametrize("reason", ["limit", "untimed heartbeats", "no streams"])
def test_mirror_that_cannot_rely_on_heartbeats_reads_every_second(reason, monkeypatch):
    if reason == "untimed heartbeats":
        monkeypatch.setattr(watch_server._Stream, "client_time", lambda self: None)

    async def main(rig):
        await rig.start("a", "a", is_bare=reason == "no streams")
        client, limit = await rig.client(), 8 if reason == "limit" else None
        mirror = await client.map("m", int).mirror(max_staleness_seconds=limit)
        assert await greatest_staleness(mirror, 10) < 1.1
        assert client.sent["read"] >= 9

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("client_rate", [0.99, 1.0, 1.3])
def test_delayed_heartbeats_do_not_confirm_a_mirror_that_lacks_a_change(client_rate):
    async def main(rig):
        [store], client = await rig.cluster("a"), await rig.client()
        client.now = lambda: 1000 + rig.world.now * client_rate
        client._create_components()
        client.delay = lambda exchange: 0
        values = store.map("m", int)
        mirror = await client.map("m", int).mirror()
        await asyncio.sleep(15)
        client.delay = lambda exchange: 0.3 * (exchange.verb == "watch")
        acknowledged = []
        for number in range(100):
            await values.set("k", number)
            acknowledged.append(client.now())
            await asyncio.sleep(0.03)
            first_missing = mirror.get("k", -1) + 1
            if first_missing <= number:
                assert client.now() - mirror.staleness_seconds <= acknowledged[first_missing]

    simulate(main)


def test_mirror_at_a_partitioned_member_is_not_confirmed():
    async def main(rig):
        await rig.cluster("abc")
        mirror = await (await rig.client("a")).map("m", int).mirror()
        await asyncio.sleep(3)
        rig.isolate("a")
        await asyncio.sleep(5)
        assert mirror.staleness_seconds >= 5

    simulate(main)


def test_heartbeats_do_not_keep_a_dropped_mirror_running():
    async def main(rig):
        [store], client = await rig.cluster("a"), await rig.client()
        mirror = await client.map("m", int).mirror()
        await asyncio.sleep(3)
        del mirror
        await asyncio.sleep(4)
        assert len(store.state.watches) == 0

    simulate(main)
