"""Watches of a StoreClient: one connection, no gap, no repetition, no silent staleness."""

import asyncio
import itertools

import pytest

from clusterconsensus.errors import (
    NotAppliedError,
    OverloadedError,
    ParticipantClosedError,
)
from clusterconsensus.store import wire
from clusterconsensus.store.client import watches
from clusterconsensus.store.member import watch_server
from clusterconsensus.store.model.errors import (
    CompactedError,
    InvalidOperationError,
)
from clusterconsensus.store.model.operations import (
    Follow,
    Put,
)
from tests.store.client.rig import simulate, take

both_protocols = pytest.mark.parametrize("is_bare", [False, True])


@pytest.mark.slow
@pytest.mark.parametrize(("is_bare", "count"), [(False, 10_000), (True, 300)])
def test_many_watches_share_one_connection(is_bare, count):
    async def main(rig):
        [store] = await rig.cluster("a", is_bare=is_bare)
        client, keys = await rig.client(), [b"%d" % n for n in range(count)]
        reading = asyncio.gather(*(anext(client.watch(key)) for key in keys))
        await asyncio.sleep(0.2)
        assert len(client.open) == 1
        assert client.sent.total() <= 4
        for start in range(0, count, 100):
            await store.transaction([], list(map(Put, keys[start : start + 100])))
        assert [event.kv.key for _, events in await reading for event in events] == keys
        await asyncio.sleep(2)
        assert (client.open, len(store.state.watches)) == ([], 0), "dropped watches leave nothing"

    simulate(main)


@both_protocols
@pytest.mark.parametrize("fault", ["frozen", "partitioned", "removed", "closed"])
def test_a_watch_leaves_a_bad_member_within_three_election_timeouts(fault, is_bare):
    async def main(rig):
        a, _, c = await rig.cluster("abc", is_bare=is_bare)
        await a.participant.transfer_master("a")
        client = await rig.client("cab")
        reading = asyncio.ensure_future(anext(client.watch("k")))
        await asyncio.sleep(0.55)
        async with asyncio.timeout(3):
            if fault == "frozen":
                client.disturb(lambda exchange: exchange.address == "c" and "silent")
            elif fault == "partitioned":
                rig.isolate("c")
            elif fault == "removed":
                await a.participant.remove_participant("c")
            else:
                await c.aclose()
            assert await a.put("k", "") == (await reading)[0]

    simulate(main)


def test_a_partitioned_member_refuses_the_long_poll_of_an_old_client():
    async def main(rig):
        a, _, _ = await rig.cluster("abc")
        rig.isolate("c")
        await asyncio.sleep(1)
        revision = await a.put("k", "")
        result = await (await rig.client("ca")).follow(Follow(b"k", revision=revision, seconds=5))
        assert result.revisions[0][0] == revision

    simulate(main)


@both_protocols
def test_a_quiet_watch_with_one_address_survives_compaction_and_a_dead_connection(is_bare):
    async def main(rig):
        [store] = await rig.cluster("a", is_bare=is_bare)
        client = await rig.client()
        reading = asyncio.ensure_future(anext(client.watch("k")))
        for _ in range(15):
            revision = await store.put("other", "")
            await asyncio.sleep(1.1)
        await store.compact(revision)
        with pytest.raises(CompactedError):
            await anext(client.watch("k", revision=2))
        await asyncio.sleep(0.1)
        client.open[0].fault = "unanswered"
        assert await store.put("k", "") == (await asyncio.wait_for(reading, 3))[0]

    simulate(main)


def test_an_outage_is_reported_and_the_watch_continues_afterwards():
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client()
        watch = client.watch("k")
        await client.get("k")
        client.route = lambda _: None
        unstarted = client.watch("k")
        revision = await store.put("k", "")
        for each in (watch, unstarted):
            with pytest.raises(NotAppliedError, match="refused"):
                await asyncio.wait_for(anext(each), 11)
        client.route = lambda _: "a"
        assert (await anext(watch))[0] == revision
        assert await client.put("k", "") == (await anext(unstarted))[0]

    simulate(main)


def test_lasting_outage_is_reported_once_per_timeout():
    async def main(rig):
        await rig.cluster("a")
        client, times = await rig.client(), []
        watch = client.watch("k")
        await client.get("k")
        client.route = lambda _: None
        for _ in range(3):
            with pytest.raises(NotAppliedError, match="refused"):
                await anext(watch)
            times.append(asyncio.get_running_loop().time())
        assert all(10 <= later - earlier < 13 for earlier, later in itertools.pairwise(times))

    simulate(main)


def test_later_calls_wait_until_a_watch_has_started():
    async def main(rig):
        await rig.cluster("a")
        client, faults = await rig.client(), iter(["silent"])
        client.fault = lambda exchange: exchange.verb == "read" and next(faults, None)
        watch = client.watch("k")
        assert await client.put("k", "") == (await anext(watch))[0]

    simulate(main)


def test_a_slow_reader_is_paused_alone_and_misses_nothing(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(watches, "MAX_UNREAD_BYTES", 1000)
        await rig.cluster("a")
        client = await rig.client()
        slow, fast = client.watch("k"), client.watch("k")
        await client.put("k", "")
        assert await anext(slow) == await anext(fast)
        seen = []
        for _ in range(50):
            await client.put("k", "")
            seen.append(await anext(fast))
        assert len(slow._cursor.unread) < 10
        assert await take(slow, 50) == seen

    simulate(main)


def test_closing_wakes_readers_and_frees_the_member():
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client()
        one, two, unread = (client.watch(key) for key in "123")
        readers = [asyncio.ensure_future(anext(each)) for each in (one, two)]
        await asyncio.sleep(0.1)
        for closed, reader, left in zip((one, client), readers, (1, 0), strict=True):
            await closed.aclose()
            with pytest.raises(ParticipantClosedError):
                await reader
            await asyncio.sleep(0.8)
            assert len(store.state.watches) == left
        with pytest.raises(ParticipantClosedError):
            await anext(unread)

    simulate(main)


@pytest.mark.parametrize(
    ("module", "limit"), [(wire, "MAX_WATCHES"), (watch_server, "MAX_MEMBER_WATCHES")]
)
def test_a_watch_above_a_limit_fails_alone(monkeypatch, module, limit):
    async def main(rig):
        monkeypatch.setattr(module, limit, 1)
        await rig.cluster("a")
        client = await rig.client()
        first = asyncio.ensure_future(anext(client.watch("k")))
        await asyncio.sleep(0.1)
        with pytest.raises(OverloadedError, match="limit of 1 watches"):
            await asyncio.wait_for(anext(client.watch("k")), 1)
        assert await client.put("k", "") == (await first)[0]

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_watches_match_the_history_behind_a_faulty_load_balancer(monkeypatch, seed):
    async def main(rig):
        monkeypatch.setattr(wire, "SLICE_BYTES", 200)
        monkeypatch.setattr(watches, "MAX_UNREAD_BYTES", 3000)
        monkeypatch.setattr(watch_server, "WATCHES_PER_SLICE", 3)
        a, b = await rig.cluster("ab")
        if seed % 3 == 0:
            b.participant.client_access.service = None
        client, rng, readers = await rig.client(timeout=60), rig.rng, []
        client.route = lambda _: rng.choice("ab")
        keys = [bytes(pair) for pair in itertools.product(b"xyz", repeat=2)]

        async def read(watch):
            seen = []
            while not seen or seen[-1][1][0].kv.value != b"end":
                try:
                    async with asyncio.timeout(rng.random()):
                        seen.append(await anext(watch))
                except TimeoutError:
                    await asyncio.sleep(rng.random())
            return seen

        for _ in range(60):
            revision = (await a.transaction([], list(map(Put, rng.sample(keys, 4))))).revision
            if rng.random() < 0.3:
                key, start = rng.choice(keys)[: rng.randrange(3)], rng.randint(1, revision)
                readers.append(
                    asyncio.gather(
                        *(
                            read(each.watch(key, prefix=True, revision=start))
                            for each in (a, client)
                        )
                    )
                )
            await asyncio.sleep(rng.random() ** 4 / 3)
            if client.open and rng.random() < 0.3:
                rng.choice(client.open).fault = rng.choice(["broken"] * 9 + ["unanswered"])
        await a.transaction([], [Put(key, b"end") for key in keys])
        for local, remote in await asyncio.gather(*readers):
            assert remote == local

    simulate(main, seed)


def test_heartbeats_do_not_advance_a_watch_that_the_member_has_not_received():
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client()
        first = asyncio.ensure_future(anext(client.watch("other")))
        await asyncio.sleep(0.1)
        client.fault = lambda exchange: b'"open":false' in exchange.body and "silent"
        revision = await store.put("k", "")
        assert (await asyncio.wait_for(anext(client.watch("k", revision=1)), 5))[0] == revision
        first.cancel()

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("addresses", ["a", "abc"])
def test_watches_work_behind_a_proxy_that_buffers_responses(addresses):
    async def main(rig):
        store, *_ = await rig.cluster(addresses)
        client = await rig.client(addresses)
        client.fault = lambda exchange: exchange.verb == "watch" and "unanswered"
        watch = client.watch("k")
        assert await client.put("k", "") == (await anext(watch))[0]
        await asyncio.sleep(5)
        for _ in range(10):
            async with asyncio.timeout(0.2):
                assert await store.put("k", "") == (await anext(watch))[0]
            await asyncio.sleep(0.7)

    simulate(main)


def test_a_watch_with_an_extreme_revision_does_not_disturb_the_stream():
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client()
        for revision in (2**64, 2.0):
            with pytest.raises(InvalidOperationError):
                client.watch("k", revision=revision)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(client.watch("k", revision=2**63)), 3)
        assert client.sent == {"watch": 1}

    simulate(main)


@pytest.mark.parametrize("compact", [False, True])
def test_a_watch_has_no_gap_when_its_member_installs_a_snapshot(compact):
    async def main(rig):
        a, _, c = await rig.cluster(
            "abc", keep_log_entries=1, keep_log_bytes=1, max_kept_log_entries=1
        )
        await a.participant.transfer_master("a")
        client, space = await rig.client("c"), c.state.space
        watch = client.watch("k")
        assert await client.put("k", "") == (await anext(watch))[0]
        rig.isolate("c")
        revisions = []
        for _ in range(4):
            revisions.append(await a.put("k", bytes(70_000)))
            if compact:
                await a.compact(revisions[-1])
            await a.participant.snapshot()
        rig.network.cuts.clear()
        revisions.append(await c.put("k", ""))
        if compact:
            with pytest.raises(CompactedError):
                await anext(watch)
        else:
            assert [revision for revision, _ in await take(watch, 5)] == revisions
        assert c.state.space is not space

    simulate(main)
