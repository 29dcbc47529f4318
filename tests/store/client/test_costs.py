"""The number of requests and timer ticks that common operations cost."""

import asyncio
from collections import Counter

import pytest

from clusterconsensus.consensus.master import Master
from tests.store.client.rig import simulate


@pytest.mark.slow
def test_contended_lock_needs_no_reads_and_fewer_watch_requests_than_handovers():
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client()

        async def contend():
            for _ in range(5):
                async with client.lock("busy"):
                    pass

        await asyncio.gather(*(contend() for _ in range(20)))
        assert client.sent["watch"] <= 60
        assert client.sent["read"] == 0

    simulate(main)


def test_closed_watch_on_a_busy_key_is_removed_before_the_next_heartbeat():
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client()
        watch = client.watch("key", revision=await store.put("key", "first"))
        await anext(watch)
        await asyncio.sleep(0.01)
        await watch.aclose()
        for _ in range(50):
            await store.put("key", "again")
        assert len(store.state.watches) == 0

    simulate(main)


@pytest.mark.slow
def test_master_ticks_at_the_heartbeat_rate_during_a_burst(monkeypatch):
    ticks, on_tick = Counter(), Master.on_tick
    monkeypatch.setattr(Master, "on_tick", lambda self: (ticks.update([self]), on_tick(self)))

    async def main(rig):
        [master] = [each for each in await rig.cluster("abc") if each.participant.is_master]
        ticks.clear()
        end = rig.world.now + 5 * master.participant.settings.heartbeat_seconds
        while rig.world.now < end:
            await master.put("key", "value")
        assert 4 <= max(ticks.values()) <= 15

    simulate(main)
