"""A client's batches, watches and calls at their limits, and after a timeout or a close."""

import asyncio
import json
from unittest.mock import AsyncMock, Mock

import pytest

from clusterconsensus import (
    NotAppliedError,
    OutcomeUnknownError,
    ParticipantClosedError,
    ReadFailedError,
    SessionExpiredError,
)
from clusterconsensus.client.connector import ResponseLostError
from clusterconsensus.store import wire
from clusterconsensus.store.client import batching, key_client, watch_feed, watches
from clusterconsensus.store.client.batching import BatchedCall, Batcher
from clusterconsensus.store.model import errors
from clusterconsensus.store.model.operations import Event, Follow, KeyValue, Put, Range
from clusterconsensus.store.recipes import map_replica
from tests.store.client.rig import simulate, take
from tests.store.virtual import started, stop


def with_client(test, **options):
    async def main(rig):
        [member], client = await rig.cluster("a", **options), await rig.client(timeout=5)
        await client.put("first", "")
        await test(member, client)

    simulate(main)


def test_batches_fill_their_limits_and_a_call_that_must_be_alone_is_alone(monkeypatch):
    monkeypatch.setattr(batching, "MAX_BYTES", 4)
    monkeypatch.setattr(batching, "MAX_WEIGHT", 3)
    batches = [[b"ab", b"cd"], [b"e", b"f", b"g"], [b"h"], [b"!"], [b"i"], [b"large"], [b"j"]]

    async def main(rig):
        async def send(payloads, deadline):
            sent.append((payloads, round(rig.world.now)))
            return await asyncio.sleep(1, payloads)

        batcher, sent, payloads = Batcher(send, 2), [], [each for own in batches for each in own]
        calls = asyncio.gather(*(batcher.run(BatchedCall(p, p == b"!"), 9) for p in payloads))
        await asyncio.sleep(0)
        await batcher.drain()
        assert sent == [(batch, number // 2) for number, batch in enumerate(batches)]
        assert await calls == payloads

    simulate(main)


def test_cancelled_and_refused_calls_are_not_sent_and_free_their_place():
    async def main(rig):
        async def send(payloads, deadline):
            sent.append(payloads)
            return await asyncio.sleep(5, payloads)

        def call(payload):
            return asyncio.create_task(batcher.run(BatchedCall(payload, False), 9))

        batcher, sent = Batcher(send, 1), []
        early = call(b"cancelled before its batch")
        await asyncio.sleep(0)
        await stop(early)
        first, second = call(b"a"), call(b"b")
        await asyncio.sleep(0.1)
        refused = call(b"refused")
        await stop(first)
        await asyncio.sleep(0.1)
        batcher.refuse_queued(NotAppliedError("restored"))
        assert isinstance(await refused, NotAppliedError)
        await stop(second)
        assert (await call(b"c"), round(rig.world.now)) == (b"c", 5)
        assert sent == [[b"a", b"b"], [b"c"]]

    simulate(main)


def test_heartbeat_confirms_only_the_known_watches_that_have_no_unread_events():
    subscriptions = watches.Subscriptions(Mock())
    cursors = removed, unread, idle, _ = [watches.Cursor(Range(b"k", revision=1)) for _ in range(4)]
    for each in cursors:
        each.on_current = Mock()
        subscriptions.add(each)
    subscriptions.remove(removed)
    subscriptions.deliver(unread.id, 2, ())
    subscriptions.confirm(3, idle.id, 9.0)
    assert [each for each in cursors if each.on_current.called] == [idle]
    assert (subscriptions.removed, list(subscriptions.added)) == ([], [2, 3, 4])


def test_reader_that_keeps_up_stays_subscribed_and_reads_nothing_after_its_close(monkeypatch):
    monkeypatch.setattr(watches, "MAX_UNREAD_BYTES", 3 * wire.event_bytes(Event(KeyValue(b"k"))))

    async def test(member, client):
        watch = client.watch(prefix=True, revision=3)
        for key in "abcde":
            assert await member.put(key, "") == (await anext(watch))[0]
        await member.put("f", "")
        await asyncio.sleep(0.1)
        assert client.sent["watch"] == 1
        await watch.aclose()
        with pytest.raises(ParticipantClosedError):
            await anext(watch)
        await asyncio.sleep(3)
        assert client.open == []

    with_client(test)


@pytest.mark.parametrize("is_bare", [False, True], ids=["stream", "long poll"])
def test_each_watch_gets_its_own_events_and_a_compacted_one_fails_alone(is_bare):
    async def test(member, client):
        await member.compact(await member.put("first", ""))
        await member.transaction([], [Put(key) for key in "dcba"])
        await member.put("b", "")
        for end, keys in [(b"d", b"cb"), (b"\0", b"dcb")]:
            ranges = Range(b"a", revision=1), Range(b"a", revision=4), Range(b"b", end, revision=4)
            reads = map(take, map(client.watch_range, ranges), (1, 1, 2), strict=True)
            failure, *found = await asyncio.gather(*reads, return_exceptions=True)
            assert isinstance(failure, errors.CompactedError)
            assert [
                [(revision, b"".join(e.kv.key for e in events)) for revision, events in each]
                for each in found
            ] == [[(4, b"a")], [(4, keys), (5, b"b")]]

    with_client(test, is_bare=is_bare)


def test_heartbeats_replace_a_mirrors_reads_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(map_replica, "TRUST_SECONDS", 5)
    monkeypatch.setattr(watch_feed, "CLOCK_SECONDS", 4)

    async def test(member, client):
        mirror = await client.map("m", int).mirror()
        await asyncio.sleep(2)
        client.sent.clear()
        for _ in range(7):
            revision = await member.put("elsewhere", "")
            await asyncio.sleep(1.1)
            assert (mirror.revision, 0 < mirror.staleness_seconds < 1.1) == (revision, True)
        assert client.sent == {"read": 1, "watch": 2}

    with_client(test)


def test_only_a_local_read_overtakes_a_watch_that_has_not_started():
    async def test(member, client):
        client.disturb(lambda exchange: "silent")
        watch = client.watch("key")
        await asyncio.sleep(0.1)
        client.fault = lambda exchange: None
        assert await client.get("first", consistency="local", timeout=0.1) == b""
        for call in (client.put("key", "", timeout=0.1), client.get("key", timeout=0.1)):
            with pytest.raises(NotAppliedError, match="earlier watch"):
                await call
        assert await client.put("key", "") == (await anext(watch))[0] == 3

    with_client(test)


def test_cancelled_search_for_the_next_revision_spares_other_watches():
    async def test(member, client):
        before, cancelled, after = (
            client.watch("key"),
            client.begin_now(Range(b"key")),
            client.watch("key"),
        )
        await stop(cancelled)
        assert await client.begin_now(Range(b"key")) == await client.put("key", "") == 3
        assert await anext(before) == await anext(after)

    with_client(test)


def test_invalid_range_is_refused_before_it_is_sent():
    async def test(member, client):
        client.sent.clear()
        for call in (client.ask, client.watch_range, client.begin_now):
            with pytest.raises(errors.InvalidOperationError, match="limit"):
                await call(Range(bytes(70_000)))
        with pytest.raises(errors.InvalidOperationError, match="limit"):
            await client.follow(Follow(bytes(70_000), b"", 1, 0))
        assert not client.sent

    with_client(test)


def test_reopened_client_takes_locks_but_refuses_earlier_watches_and_retries():
    async def test(member, client):
        watch = client.watch("first", revision=1)
        client.disturb(lambda exchange: "silent")
        with pytest.raises(OutcomeUnknownError) as unknown:
            await client.put("key", "", timeout=0.1)
        client.disturb(lambda exchange: None)
        await client.aclose()
        with pytest.raises(ParticipantClosedError):
            await anext(watch)
        async with client, client.lock("x"):
            with pytest.raises(ParticipantClosedError, match="reopened"):
                await anext(watch)
            for error in (unknown.value, OutcomeUnknownError("of another store")):
                with pytest.raises(SessionExpiredError, match="does not remember"):
                    await client.retry(error)

    with_client(test)


def test_forked_child_has_none_of_the_clients_leases(monkeypatch):
    async def test(member, client):
        assert client in key_client._clients
        monkeypatch.setattr(key_client, "_clients", [client])
        monkeypatch.setattr(key_client, "inherited", [])
        async with client.lease(60):
            key_client._after_fork()
            assert client.leases == {}
            client.internals = key_client.inherited[0]["internals"]

    with_client(test)


def test_retry_times_out_while_another_call_of_its_batch_waits_longer():
    async def test(member, client):
        client.disturb(lambda exchange: "unanswered")
        additions = (client.counter("c").add(timeout=0.1) for _ in range(2))
        first, second = await asyncio.gather(*additions, return_exceptions=True)
        patient, began = await started(client.retry(first, timeout=60)), client.now()
        with pytest.raises(OutcomeUnknownError):
            await client.retry(second, timeout=1)
        assert 1 <= client.now() - began < 1.1
        client.disturb(lambda exchange: None)
        assert ((await patient).value, (await client.retry(second)).value) == (1, 2)

    with_client(test)


def test_unusable_results_get_the_error_that_states_their_outcome(monkeypatch):
    async def test(member, client):
        monkeypatch.setattr(wire, "decode_results", AsyncMock(side_effect=ResponseLostError("cut")))
        with pytest.raises(ReadFailedError, match="cannot decode"):
            await client.get("key")
        with pytest.raises(OutcomeUnknownError, match="cannot decode"):
            await client.put("key", "")

    with_client(test)


def test_closed_watch_is_removed_once_while_its_stream_continues():
    async def test(member, client):
        sent = []
        client.disturb(lambda exchange: sent.append(json.loads(exchange.body)))
        kept, closed = (client.watch("first", revision=1) for _ in range(2))
        assert await anext(kept) == await anext(closed)
        await closed.aclose()
        await asyncio.sleep(3)
        found = [(each["open"], len(each["add"]), each["remove"]) for each in sent]
        assert found == [(True, 1, []), (False, 1, []), (False, 0, [2])]

    with_client(test)


def test_read_reaches_the_member_with_its_consistency():
    async def test(member, client):
        sent = []
        client.disturb(lambda exchange: sent.append(json.loads(exchange.body)))
        for consistency in ("linearizable", "lease", "local"):
            await asyncio.gather(client.get("key", consistency=consistency), return_exceptions=True)
            assert sent.pop().get("consistency", "linearizable") == consistency

    with_client(test)
