"""A call of several steps stays correct if time runs out, or others write, between two of them."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from clusterconsensus import (
    DeniedError,
    OutcomeUnknownError,
    ParticipantClosedError,
    ReadFailedError,
)
from clusterconsensus.feature_levels import SINGLE_TRY_LEVEL
from clusterconsensus.store import LeaseLostError, WaitTimeoutError, lazy, wire
from clusterconsensus.store.caller import waiting
from clusterconsensus.store.model import atomic_operations as atomic
from clusterconsensus.store.model import errors
from clusterconsensus.store.model.operations import Event, KeyValue, Put, Range, RevokeLease
from clusterconsensus.store.recipes import dead_letters, map_replica
from clusterconsensus.store.recipes.cache import replace_entry
from tests.store.virtual import hold, in_virtual_time, lagging, run, started, stop
from tests.support.error_table import example


def after_next_read(store, write):
    async def overtaken(*arguments, **options):
        del store.ask_all
        found = await store.ask_all(*arguments, **options)
        await write()
        return found

    store.ask_all = overtaken


@in_virtual_time
async def test_removal_of_dead_letters_makes_one_step_and_reports_it(cluster, monkeypatch):
    monkeypatch.setattr(dead_letters, "PAGE", 2)
    store = cluster.process()
    queue = store.queue("q")
    await store.transaction([], [Put(queue.graves + b"100/%d" % n) for n in range(5)])
    for remove, verb in [(queue.revive, "reviving"), (queue.discard, "discarding")]:
        with pytest.raises(WaitTimeoutError, match=f"after {verb} 2 dead letters"):
            await remove(timeout=0)
    assert (await queue.discard(timeout=0), await queue.size()) == (1, 2)


@in_virtual_time
async def test_cancel_repeats_a_failed_removal_until_its_timeout(cluster):
    store = cluster.process()
    queue = store.queue("q")
    id = await queue.put("", delay=60)
    after_next_read(store, lambda: store.put(queue.claims + id.encode(), ""))
    with pytest.raises(WaitTimeoutError, match="cancelling"):
        await queue.cancel(id, timeout=0)
    after_next_read(store, lambda: store.put(queue.claims + id.encode(), ""))
    assert (await queue.cancel(id), (await store.range()).kvs) == (True, ())


@in_virtual_time
async def test_take_times_out_although_undecodable_entries_are_available(cluster, caplog):
    store = cluster.process()
    await store.queue("q").put_many(["no JSON"] * 9)
    store.response_seconds = 0.2
    with pytest.raises(WaitTimeoutError):
        await hold(store.queue("q", int).take(timeout=0))
    assert caplog.text.count("failed to decode the entry") == 3


@in_virtual_time
async def test_take_with_other_terms_does_not_continue_the_previous_one(cluster):
    store = cluster.process()
    await store.queue("q").put_many(["a", "b"])
    for ttl in (5, 50):
        async with store.queue("q", ttl=ttl).take():
            assert [each.ttl for each in store.leases.values()] == [ttl]


@in_virtual_time
async def test_entry_that_arrives_while_its_store_closes_is_returned_untried(cluster):
    store, queue = cluster.process(), cluster.process().queue("q")
    await queue.put("running")
    running, idle = [await started(hold(store.queue("q").take(), 1)) for _ in range(2)]
    closing = await started(store.aclose())
    with pytest.raises(ParticipantClosedError):
        await asyncio.wait_for(hold(store.queue("other").take()), 0.1)
    await queue.put("late")
    with pytest.raises(ParticipantClosedError):
        await idle
    async with queue.take(timeout=0.1) as entry:
        assert (entry.value, entry.tries) == (b"late", 1)
    await asyncio.gather(running, closing)


@in_virtual_time
async def test_mirror_loads_again_after_a_compaction_between_its_pages(cluster, monkeypatch):
    async def compact():
        await values.delete("a")
        await store.compact(await values.set("b", 2))

    monkeypatch.setattr(map_replica, "PAGE_KEYS", 1)
    store = cluster.process()
    values = store.map("m", int)
    for timeout, expected in [(None, {"b": 2}), (0, errors.CompactedError)]:
        await asyncio.gather(values.set("a", 1), values.set("b", 1))
        after_next_read(store, compact)
        loading = values.mirror().refresh(timeout=timeout)
        [found] = await asyncio.gather(loading, return_exceptions=True)
        assert expected in (found, type(found))
    store.ask_all = Mock(side_effect=errors.CostLimitError("even one key"))
    with pytest.raises(errors.CostLimitError):
        await values.mirror()


@in_virtual_time
async def test_mirror_that_is_closed_while_it_loads_stays_closed_until_it_is_awaited(cluster):
    store = cluster.process()
    mirror = store.map("m", int).mirror()
    after_next_read(store, mirror.aclose)
    for _ in range(2):
        with pytest.raises(ParticipantClosedError):
            await mirror.refresh()
    await mirror
    mirror.internals.mark_closed()  # as another thread does
    await mirror
    await store.map("m", int).set("key", 1)
    assert (mirror, len(mirror), len(cluster.state.watches)) == ({"key": 1}, 1, 1)


@in_virtual_time
async def test_cache_replaces_only_an_existing_entry_and_splits_what_cannot_fit(cluster):
    cache = cluster.process().cache("c", max_entries=9, max_bytes=3000)
    await cache.set({key: bytes(2000) for key in "abc"})
    assert [await replace_entry(cache, key, b"new", None) for key in (b"a", b"c")] == [False, True]
    assert await cache.get(list("abc")) == {b"c": b"new"}


@in_virtual_time
async def test_lazy_store_starts_anew_in_a_forked_child(cluster, monkeypatch):
    store = lazy.LazyStore(cluster.process)
    monkeypatch.setattr(lazy, "_stores", [store])
    monkeypatch.setattr(lazy, "_inherited", [])
    parents = await store.ready()
    lazy._after_fork()
    assert (await store.ready()).internals is not parents.internals
    assert [each["started"] for each in lazy._inherited] == [parents]


@in_virtual_time
async def test_lost_lock_is_acquired_again_and_then_released_once(cluster):
    store = cluster.process()
    lock = store.lock("x")
    await lock.acquire()
    await store.delete(lock.key)
    await lock.lease.wait_lost()
    await lock.acquire()
    assert lock.lease is lock.lease
    await lock.release()
    assert (lock.held, lock.key) == (False, b"")
    with pytest.raises(LeaseLostError, match=r"is not held$"):
        _ = lock.token


@in_virtual_time
async def test_description_tells_holders_from_waiters(cluster):
    store = cluster.process()
    read, write = store.read_lock("x"), store.write_lock("x")
    for locks, holders in [
        ([read, read, write, read], 2),
        ([write, read], 1),
        ([store.semaphore("x", 2)] * 3, 2),
        ([store.lock("x", value="read")] * 2, 1),
    ]:
        tasks = [await started(hold(each)) for each in locks]
        await store.delete_range(".owners/")
        found = [(each.holds, each.owner, each.since) for each in await locks[0].describe()]
        assert found == [(number < holders, "", None) for number in range(len(locks))]
        await stop(*tasks)


@in_virtual_time
async def test_wait_skips_no_revision_between_its_short_requests_and_its_watch(cluster):
    async def next_events(keys):
        asked.append(keys.revision)
        return wire.Events(0, keys.revision, (Event(KeyValue(b"k"), deleted=keys.revision == 6),))

    store, asked = cluster.process(), []
    store._next_events = next_events
    for _ in range(4):
        await store.put("k", "")
    await store.delete("k")
    for after in (1, 4):
        assert await waiting.next_change(store, b"k", b"", after, waiting.any_deletion) == 6
    assert (asked, cluster.watches) == ([2, 3, 4, 5, 5, 6], 1)


@in_virtual_time
async def test_read_through_the_master_fails_as_a_read(cluster):
    store = cluster.process()
    store.internals.lag.is_lagging = True
    store.change = AsyncMock(side_effect=[OutcomeUnknownError("timed out"), DeniedError("denied")])
    with pytest.raises(ReadFailedError):
        await waiting.read_current(store, [Range(b"k")], 7)
    assert store.change.call_args.kwargs == {"timeout": 7}
    with pytest.raises(DeniedError):
        await waiting.read_at_least(store, [Range(b"k")], 0)


@in_virtual_time
async def test_refund_after_a_stop_applies_only_to_the_own_claim(cluster):
    store = cluster.process()
    queue = store.queue("q")
    await queue.put("")
    async with queue.take() as entry:
        [own], before = store.leases, await store.entry(queue.tries + entry.name)
        for lease in (7, own):
            await queue.internals._refund(entry, lease)
            assert (await store.entry(before.key) != before) == (lease == own)


@in_virtual_time
async def test_party_whose_key_was_just_deleted_begins_the_round_only_after_rejoining(cluster):
    store = cluster.process()
    after_next_read(store, lambda: store.delete_range("group/"))
    await hold(store.double_barrier("x", 1, "a"), 0)
    _, [began] = await anext(store.watch("barrier/x/ready", revision=1))
    assert (await store.range("group/", revision=began.kv.mod_revision)).kvs


@in_virtual_time
async def test_map_replaces_a_key_only_in_the_revision_that_was_read(cluster):
    values = cluster.process().map("m", int)
    for number, expected in enumerate([(None, 0), (0, 2), (1, 3)]):
        assert await values.get_with_revision("k") == expected
        assert [await values.replace("k", number, expected[1]) for _ in range(2)] == [True, False]
    assert [await values.delete("k") for _ in range(2)] == [True, False]


def test_single_try_is_not_repeated_after_a_death_in_an_old_log():
    async def main(cluster):
        store = cluster.process()
        queue = store.queue("q", max_tries=1)
        await queue.put_many(["tried", "new"])
        await store.change(atomic.Take(b"q", 1, 7, 60, isolates=True))
        await store.change(RevokeLease(7))
        async with queue.take(timeout=0) as entry:
            assert (entry.value, await queue.dead()) == (b"new", [b"tried"])

    run(main, SINGLE_TRY_LEVEL - 1)  # from that level on, the members prevent it


@in_virtual_time
@pytest.mark.parametrize("error", [DeniedError, asyncio.CancelledError])
async def test_entry_is_returned_if_its_earlier_tries_cannot_be_read(cluster, error):
    store, queue = cluster.process(), cluster.process().queue("q", backoff=0)
    await queue.put("v")
    with pytest.raises(ZeroDivisionError):
        async with queue.take():
            raise ZeroDivisionError
    store.entry = AsyncMock(side_effect=error("no read"))
    with pytest.raises(error):
        await hold(store.queue("q").take())
    async with queue.take(timeout=1) as entry:
        assert entry.tries == 2


@in_virtual_time
@pytest.mark.parametrize("error", [DeniedError, asyncio.CancelledError])
async def test_party_leaves_a_double_barrier_if_its_wait_fails(cluster, error):
    store = cluster.process()
    store.watch_range = Mock(side_effect=error("no watch"))
    with pytest.raises(error):
        await hold(store.double_barrier("b", 2, "party"))
    await asyncio.sleep(1)
    assert (await store.range()).kvs == ()


@in_virtual_time
@pytest.mark.parametrize("error", [errors.CompactedError, errors.CostLimitError])
async def test_mirror_loads_again_if_its_check_is_refused(cluster, error):
    async def refuse(*arguments, **options):
        del store.ask_all
        raise example(error)

    store = lagging(cluster, 60)
    mirror = await store.map("m", int).mirror()
    await cluster.process().map("m", int).set("a", 1)
    store.ask_all = refuse
    assert await mirror.refresh(timeout=1) == {"a": 1}
