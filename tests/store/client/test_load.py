"""Expensive requests neither add up to a long pause nor hold unbounded memory."""

import asyncio
from collections import Counter

import msgspec
import pytest

from clusterconsensus import calls
from clusterconsensus.errors import OverloadedError, ReadFailedError
from clusterconsensus.store import wire
from clusterconsensus.store.member import pacing, service, watch_server
from clusterconsensus.store.model.operations import Put, Range, Transaction
from clusterconsensus.transport.responder import Caller
from tests.store.client.rig import simulate


async def filled(rig):
    [store] = await rig.cluster("a")
    await store.transaction([], [Put(b"k%d" % n) for n in range(100)])
    return store


def test_expensive_reads_have_pauses_between_them(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(pacing, "SLICE_STEPS", 10)
        store, client, times = await filled(rig), await rig.client(), Counter()
        read = store.state.space.range
        store.state.space.range = lambda *given: times.update([rig.world.now]) or read(*given)
        looks = [client.transaction([], [Range(b"k", b"l")]) for _ in range(5)]
        await asyncio.gather(*looks, *(each.range() for each in [store, client] * 5))
        assert list(times.values()) == [1] * 15
        hurried = [store.range(timeout=0.05) for _ in range(50)]
        results = await asyncio.gather(*hurried, return_exceptions=True)
        assert results[0].count == 100
        assert isinstance(results[-1], ReadFailedError)

    simulate(main)


def test_a_slice_ends_after_one_slow_change_that_follows_quick_ones():
    async def main(rig):
        store, per_slice = await filled(rig), []
        await asyncio.gather(*(store.put("k", "") for _ in range(100)))
        applier, space = store.participant._serving().parts.applier, store.state.space
        applier.clock, run = lambda: space.revision, applier.run  # a second per change

        def counted(*arguments):
            before, is_done = space.revision, run(*arguments)
            per_slice.append(space.revision - before)
            return is_done

        applier.run = counted
        await asyncio.gather(*(store.put("k", "") for _ in range(40)))
        assert max(per_slice) == 1

    simulate(main)


def test_results_that_wait_to_be_encoded_have_a_budget(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(service, "MAX_UNSENT_ENTRIES", 150)
        monkeypatch.setattr(service, "SMALL_ENTRIES", 1)
        monkeypatch.setattr(wire, "SLICE_BYTES", 500)
        store, client = await filled(rig), await rig.client()
        port, call = store.participant.client_access.service, calls.Read(question=Range(b"k", b"l"))
        unread = [(await port.read(call, Caller())).content for _ in range(2)]
        with pytest.raises(OverloadedError, match="150 keys"):
            await client.range()
        assert await client.get("k1") == b""
        await anext(unread[0])
        while unread:
            await unread.pop().aclose()
        assert (await client.range()).count == 100
        assert port._unsent_entries == 0

    simulate(main)


def test_unread_results_of_changes_hold_back_only_changes_that_return_data(monkeypatch):
    async def main(rig):
        monkeypatch.setattr(service, "MAX_UNSENT_RESULT_BYTES", 10_000)
        monkeypatch.setattr(wire, "SLICE_BYTES", 500)
        store, client = await filled(rig), await rig.client()
        change = Transaction((), (Put(b"x"), Range(b"k", b"l")))
        port, call = store.participant.client_access.service, calls.Submit(changes=[change])
        caller = Caller("", frozenset(calls.Permission))
        unread = (await port.submit(call, caller)).content
        with pytest.raises(OverloadedError, match="10000 bytes"):
            await port.submit(call, caller)
        with pytest.raises(OverloadedError, match="10000 bytes"):
            await client.change(change)
        await client.put("y", "")
        await anext(unread)
        await unread.aclose()
        await client.change(change)
        assert (await client.ask(Range(b"x"))).kvs[0].version == 2
        assert port._unsent_result_bytes == 0

    simulate(main)


def test_the_watches_of_a_closed_stream_are_removed_in_slices():
    async def main(rig):
        store = await filled(rig)
        request = wire.WatchRequest("s", True, [(n + 1, b"%d" % n, b"z", 9) for n in range(1000)])
        port = store.participant.client_access.service
        stream = (await port.watch(msgspec.json.encode(request), Caller())).content
        await anext(stream)
        await stream.aclose()
        assert len(store.state.watches) == 1000 - watch_server.WATCHES_PER_SLICE
        await asyncio.sleep(0.1)
        assert len(store.state.watches) == 0

    simulate(main)
