"""Calls that must behave alike on a member and on an external client."""

import asyncio

import pytest

from clusterconsensus import ConsensusError, ParticipantClosedError
from clusterconsensus.store import CompactedError
from clusterconsensus.store.model.limits import MAX_KEY_BYTES
from tests.store.client.rig import simulate

both_stores = pytest.mark.parametrize("is_remote", [False, True])


async def requests(store, timeout):
    """Yield a call of each kind that only waits for the cluster."""
    values, queue, barrier = store.map("m", int), store.queue("q"), store.barrier("b")

    async def join(timeout):
        async with store.group("g").join("a", timeout=timeout):
            pass

    for call, *arguments in [
        (store.put, "k", "v"),
        (store.get, "k"),
        (store.lease(10).start,),
        (store.counter("c").add,),
        (values.set, "k", 1),
        (values.get, "k"),
        (values.get_with_revision, "k"),
        (values.replace, "k", 2, 1),
        (values.items,),
        (values.delete, "k"),
        (queue.size,),
        (queue.dead,),
        (queue.revive,),
        (barrier.raise_,),
        (barrier.lower,),
        (store.election("e").leader,),
        (store.group("g").members,),
        (join,),
    ]:
        yield call(*arguments, timeout=timeout)


@pytest.mark.slow
@both_stores
@pytest.mark.parametrize(("timeout", "seconds"), [(0, 1), (-1, 1), (2.5, 2.5)])
def test_timeout_allows_one_attempt_and_limits_the_wait(is_remote, timeout, seconds):
    async def main(rig):
        member, *_ = await rig.cluster("abc")
        store = await rig.client("a") if is_remote else member
        async for request in requests(store, timeout):
            await request
        rig.isolate("a")
        await asyncio.sleep(3)
        async for request in requests(store, timeout):
            began = rig.world.now
            with pytest.raises(ConsensusError):
                await request
            assert rig.world.now - began <= seconds + 0.3

    simulate(main)


@both_stores
def test_watch_reports_a_write_that_follows_its_entry_at_once(is_remote):
    async def main(rig):
        [member] = await rig.cluster("a")
        store = await rig.client() if is_remote else member
        for number in range(5):
            async with store.watch(f"k{number}") as watch:
                written = await member.put(f"k{number}", "first")
                await store.put(f"k{number}", "second")
                assert (await anext(watch))[0] == written

    simulate(main)


@pytest.mark.parametrize("timeout", [None, 0.5])
def test_watch_that_was_entered_during_an_outage_raises_on_its_first_read(timeout):
    async def main(rig):
        [member] = await rig.cluster("a")
        client = await rig.client(timeout=2)
        client.route = lambda address: "nowhere"
        began = rig.world.now
        async with client.watch("k", timeout=timeout) as watch:
            assert rig.world.now - began == pytest.approx(timeout or 2, abs=0.3)
            client.route = lambda address: address
            await member.put("k", "missed")
            with pytest.raises(ConsensusError):
                await anext(watch)
            written = await client.put("k", "seen")
            assert (await anext(watch))[0] == written

    simulate(main)


@both_stores
def test_pages_of_a_range_show_one_revision(is_remote):
    async def main(rig):
        [member] = await rig.cluster("a")
        store = await rig.client() if is_remote else member
        longest = [b"p/".ljust(MAX_KEY_BYTES, last) for last in (b"a", b"\xff")]
        keys = sorted([b"p/", b"p/a", b"p/a\0", b"p/b", *longest])
        for key in (b"p", *keys, b"p0", b"\xff" * MAX_KEY_BYTES):
            await store.put(key, "")
        pages = [await store.range("p/", limit=1)]
        await store.delete_range("p/a")
        while pages[-1].more:
            last = pages[-1]
            pages.append(
                await store.range("p/", limit=1, after=last.kvs[-1].key, revision=last.revision)
            )
        assert [kv.key for page in pages for kv in page.kvs] == keys
        assert len({page.revision for page in pages}) == 1
        assert (await store.range("p/", after="a")).kvs[0].key == b"p/"
        assert not (await store.range("p/", after="q")).kvs
        assert not (await store.range("p/", after=longest[1])).kvs
        assert not (await store.range(after=b"\xff" * MAX_KEY_BYTES)).kvs
        await store.compact(await store.put("later", ""))
        with pytest.raises(CompactedError):
            await store.range("p/", revision=pages[0].revision)
        for wrong in ({"limit": 0}, {"revision": -1}):
            with pytest.raises(ValueError, match="at least"):
                await store.range(**wrong)

    simulate(main)


def test_mirror_loads_again_when_its_store_is_reopened():
    async def main(rig):
        [member] = await rig.cluster("a")
        client = await rig.client()
        entered, awaited = (client.map("m", int).mirror() for _ in range(2))
        for number in range(0, 6, 2):
            await member.map("m", int).set("k", number)
            async with client, entered:
                assert entered["k"] == (await awaited)["k"] == number
                await member.map("m", int).set("k", number + 1)
                await asyncio.sleep(0.1)
                assert entered["k"] == awaited["k"] == number + 1
            for mirror in (entered, awaited):
                with pytest.raises(ParticipantClosedError):
                    await mirror
                with pytest.raises(ParticipantClosedError):
                    mirror.get("k")

    simulate(main)
