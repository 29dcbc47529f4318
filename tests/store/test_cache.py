"""A cache expires its entries exactly, and stays within its limits and its part of the quota."""

import asyncio
from random import Random

import pytest

from clusterconsensus import ConsensusError
from clusterconsensus.calls import Permission
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context
from clusterconsensus.store import (
    InvalidOperationError,
    QuotaExceededError,
    StoreError,
    StoreState,
)
from clusterconsensus.store.member import evictions
from clusterconsensus.store.model import operations as ops
from clusterconsensus.store.model.atomic_operations import CacheAction, CacheWrite
from clusterconsensus.store.model.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES, MIB
from tests.store import contract
from tests.store.client.rig import simulate
from tests.store.states import contents, reloaded
from tests.store.virtual import EPOCH, in_virtual_time, only_at_levels, stop
from tests.support.searches import how_many


def cache_of(store, name="c", max_entries=10_000, max_bytes=100 * MIB, cull=3):
    return store.cache(name, max_entries=max_entries, max_bytes=max_bytes, cull=cull)


def names(prefix, count):
    return [b"%b%d" % (prefix, number) for number in range(count)]


@contract.on("embedded")
async def test_oversized_key_or_value_among_many_writes_nothing(setup):
    cache = cache_of(setup.store)
    for last in ({"z": bytes(MAX_VALUE_BYTES)}, {bytes(MAX_KEY_BYTES): ""}):
        with pytest.raises(InvalidOperationError, match="exceeds the limit"):
            await cache.set({"a": bytes(MIB), **last})
        assert await cache.get(["a"]) == {}


@pytest.mark.slow
@contract.on("embedded", "remote", "shared", *contract.BLOCKING)
async def test_cache_works_on_every_kind_of_store(setup):
    cache, other = cache_of(setup.store), cache_of(setup.other)
    assert await cache.add("n", "1", ttl=600)
    assert not await cache.add("n", "7")
    assert await cache.increment("n", -(2**70)) == 1 - 2**70
    assert await cache.increment("missing") is None
    await cache.set({"": b"\xff", "gone": "x", "deleted": "x"})
    assert await cache.touch("gone", ttl=0)
    assert (await cache.delete("deleted"), await other.delete("deleted")) == (True, False)
    assert (
        await other.get(["", "gone", "deleted", "missing"])
        == await cache.get([""])
        == {b"": b"\xff"}
    )
    with pytest.raises(TypeError, match="not an integer"):
        await cache.increment("")
    with pytest.raises(QuotaExceededError, match="limit of 1000 bytes"):
        await cache_of(setup.store, max_bytes=1000).set({"k": bytes(1000)})
    await cache.clear()


@in_virtual_time
async def test_concurrent_adds_and_increments_are_atomic_and_take_one_request(cluster):
    caches = [cache_of(cluster.process()) for _ in range(4)] * 25
    assert sum(await asyncio.gather(*(each.add("n", "0", ttl=60) for each in caches))) == 1
    sums = await asyncio.gather(*(each.increment("n") for each in caches))
    assert sorted(sums) == list(range(1, 101))
    assert (len(cluster.changes), cluster.reads) == (200, 0)


@pytest.mark.parametrize("skew", [0, 3600])
@in_virtual_time
async def test_entry_expires_at_its_deadline_also_for_a_host_with_a_fast_clock(cluster, skew):
    store = cluster.process()
    store.internals.wall_clock = lambda: EPOCH + store.now() + skew
    cache = cache_of(store)
    await cache.set(dict.fromkeys("abcd", "1"), ttl=1.2)
    await asyncio.sleep(1.1)
    assert await cache.increment("a") == 2
    assert await cache.get(["a"]) == {b"a": b"2"}
    await asyncio.sleep(0.1)
    assert len(cluster.state.leases) == 4
    assert await cache.get(["a"]) == {}
    assert await cache.increment("b") is None
    assert not await cache.touch("c", ttl=60)
    assert await cache.add("d", "new")
    assert (len(cluster.state.space.keys), len(cluster.state.leases)) == (1, 0)


@in_virtual_time
async def test_entry_is_removed_although_the_replicated_clock_was_wrong(cluster):
    cluster.epoch += 10**8
    await cache_of(cluster.process()).set({"k": "v"}, ttl=5)
    cluster.epoch = EPOCH
    await asyncio.sleep(6)
    assert cluster.state.size_bytes == 0


@pytest.mark.parametrize("limit", [{"max_entries": 60}, {"max_bytes": 40_000}])
@only_at_levels(6, reason="later levels evict the oldest write")
async def test_flood_of_short_entries_evicts_no_long_one_below_level_7(cluster, limit):
    cache, sessions = cache_of(cluster.process(), **limit), names(b"session", 55)
    await cache.set({"forever": "v"})
    await cache.set(dict.fromkeys(sessions[:50], "v"), ttl=10**6)
    for number, key in enumerate(names(b"throttle", 200)):
        assert await cache.add(key, "1", ttl=60)
        if number % 40 == 39:
            await cache.set({sessions[50 + number // 40]: "v"}, ttl=10**6)
    assert len(await cache.get([*sessions, "forever", "throttle199"])) == 57
    assert len(cluster.state.space.keys) <= 64


@pytest.mark.parametrize("ttl", [None, 10**8])
@pytest.mark.parametrize("limit", ["max_entries", "max_bytes", "quota"])
@in_virtual_time
async def test_cache_full_of_long_entries_still_limits_rates_and_locks(cluster, limit, ttl):
    store, old = cluster.process(), names(b"old", 100)
    limits = {"max_entries": {limit: 30}, "max_bytes": {limit: 20_000}, "quota": {}}[limit]
    await store.change(ops.SetQuota(10**9 if limits else 80_000))
    cache = cache_of(store, **limits)
    for key in old:
        await cache_of(store, "c" if limits else "other", **limits).set({key: "v"}, ttl=ttl)
    assert await cache.add("lock", "v", ttl=60)
    for attempt in range(1, 6):
        for client in ("ada", "bob"):
            await cache.add(client, "0", ttl=300)
            assert await cache.increment(client) == attempt
    assert not await cache.add("lock", "v", ttl=60)


@in_virtual_time
async def test_set_touch_and_increment_make_an_entry_the_newest(cluster):
    cache = cache_of(cluster.process(), max_entries=5, cull=0)
    for key in "abcde":
        await cache.set({key: "1"})
    await cache.set({"a": "2"}, ttl=60)
    await cache.touch("b", ttl=60)
    await cache.increment("c")
    assert await cache.get(["d"])
    assert not await cache.add("d", "2")
    await cache.set({"f": "1"})
    assert b"".join(sorted(await cache.get(list("abcdef")))) == b"abcef"


@in_virtual_time
async def test_evictions_are_counted_and_logged_once_per_cache(cluster, caplog, monkeypatch):
    monkeypatch.setattr(evictions, "MAX_WARNINGS", 2)
    caplog.clear()
    store = cluster.process()
    for name in ("a", "b\n", "c"):
        for key in names(b"k", 5):
            await cache_of(store, name, max_entries=2, cull=0).set({key: "v"})
    assert cluster.state.usage()["cache_evictions"] == 9
    assert [each.partition(" began to evict")[0] for each in caplog.messages] == [
        "the cache 'a'",
        r"the cache 'b\n'",
    ]


@in_virtual_time
async def test_eviction_warning_shows_only_the_scheme_of_a_url(cluster, caplog):
    cache = cache_of(cluster.process(), "redis://:s3cret@127.0.0.1/1", max_entries=1)
    for key in "ab":
        await cache.set({key: "v"})
    assert "the cache 'redis' began to evict" in caplog.text


@in_virtual_time
async def test_expiry_deletion_and_refused_write_are_not_evictions(cluster, monkeypatch):
    def refuse(draft):
        raise QuotaExceededError("full")

    cache = cache_of(cluster.process(), max_entries=1)
    await cache.set({"a": "v"}, ttl=0.1)
    await asyncio.sleep(0.2)
    assert len(cluster.state.space.keys) == 1
    await cache.set({"b": "v"})
    await cache.clear()
    await cache.set({"c": "v"})
    monkeypatch.setattr("clusterconsensus.store.replicated.draft.Draft.check_quota", refuse)
    with pytest.raises(QuotaExceededError):
        await cache.set({"d": "v"})
    assert cluster.state.usage()["cache_evictions"] == 0


def test_restart_does_not_report_replayed_evictions(caplog):
    async def main(rig):
        [store] = await rig.cluster("a")
        for key in "abc":
            await cache_of(store, max_entries=1).set({key: "v"})
        assert store.participant.status().store["cache_evictions"] == 2
        await asyncio.sleep(5)
        await rig.stop("a")
        [store] = await rig.cluster("a")
        assert store.participant.status().store["cache_evictions"] == 0
        assert caplog.text.count("began to evict") == 1

    simulate(main)


def test_reader_without_submit_misses_an_expired_entry_and_gets_the_others():
    async def main(rig):
        [store] = await rig.cluster("a")
        client = await rig.client(permissions=frozenset({Permission.READ}))
        await cache_of(store).set({"short": "v"}, ttl=60)
        await cache_of(store).set({"long": "v"}, ttl=600)
        client.internals.wall_clock = lambda: rig.wall_clock() + 100
        for _ in range(2):
            assert await cache_of(client).get(["short", "long"]) == {b"long": b"v"}

    simulate(main)


@pytest.mark.parametrize(("cull", "left"), [(0, 12), (1, 1), (4, 10)])
@pytest.mark.parametrize("ttl", [None, 60])
@in_virtual_time
async def test_full_cache_culls_its_oldest_entries(cluster, ttl, cull, left):
    cache, keys = cache_of(cluster.process(), max_entries=12, cull=cull), names(b"k", 13)
    for key in keys:
        await cache.set({key: "v"}, ttl=ttl)
    assert set(await cache.get(keys)) == set(keys[-left:])


@pytest.mark.parametrize(("cull", "evicted"), [(0, 1), (1, 100), (3, 100), (10, 40)])
@in_virtual_time
async def test_one_write_to_a_large_cache_culls_a_small_step(cluster, cull, evicted):
    cache, keys = cache_of(cluster.process(), max_entries=400, cull=cull), names(b"k", 400)
    await cache.set(dict.fromkeys(keys, "v"))
    await cache.set({"last": "v"})
    assert len(await cache.get(keys)) == 400 - evicted


@pytest.mark.slow
@in_virtual_time
async def test_caches_together_leave_most_of_a_small_quota_free(cluster):
    store = cluster.process()
    await store.change(ops.SetQuota(100_000))
    for name in "abcdef":
        await cache_of(store, name).set(dict.fromkeys(names(b"k", 200), "v"))
        assert await cache_of(store, name).get(["k199"])
        assert 20_000 < cluster.state.size_bytes <= 25_000
    await store.put("data", bytes(70_000))
    await cache_of(store).set(dict.fromkeys(names(b"k", 200), "v"), ttl=60)
    assert cluster.state.size_bytes < 78_000
    async with store.lock("l"):
        await store.queue("q").put("job")
    with pytest.raises(QuotaExceededError, match="quarter of the store's free quota"):
        await cache_of(store).set({"large": bytes(10_000)})


@in_virtual_time
async def test_cache_leaves_half_of_the_history_to_other_data(cluster, monkeypatch):
    for module in ("draft", "cache_execution"):
        monkeypatch.setattr(
            f"clusterconsensus.store.replicated.{module}.MIN_HISTORY_QUOTA_BYTES", 0
        )
    store = cluster.process()
    await store.change(ops.SetQuota(100_000))
    writes = (cache_of(store).set({"k": bytes(10_000)}) for _ in range(30))
    errors = [each for each in await asyncio.gather(*writes, return_exceptions=True) if each]
    assert "limit of 50000 for writes to a cache" in str(errors[0])
    await store.compact(await store.put("data", "v") - 1)
    await cache_of(store).set({"k": "v"})


@pytest.mark.slow
@in_virtual_time
async def test_many_keys_take_few_requests_and_a_lowered_limit_applies_in_steps(cluster):
    store, keys = cluster.process(), names(b"k", 2500)
    await cache_of(store).set(dict.fromkeys(keys, "v"))
    assert len(await cache_of(store).get(keys * 2)) == 2500
    assert (len(cluster.changes), cluster.reads) == (4, 20)
    for expected in (1500, 500, 10):
        await cache_of(store, max_entries=10).set({"k0": "v"})
        assert len(cluster.state.space.keys) == expected


@pytest.mark.parametrize("ttl", [60, 0])
@in_virtual_time
async def test_write_of_1000_keys_is_one_atomic_change(cluster, ttl):
    await cache_of(cluster.process()).set(dict.fromkeys(names(b"k", 1000), "v"), ttl=ttl)
    assert [len(change.entries) for change in cluster.changes] == [1000]


@in_virtual_time
async def test_large_values_are_set_in_changes_of_at_most_1_mib(cluster):
    cache, values = cache_of(cluster.process()), dict.fromkeys(names(b"k", 4), bytes(MIB // 3))
    await cache.set({})
    assert not cluster.changes
    await cache.set(values)
    assert len(cluster.changes) == 2
    assert await cache.get(values) == values


@in_virtual_time
async def test_clear_spares_caches_with_similar_names(cluster):
    caches = [cache_of(cluster.process(), name) for name in ("a", "", "a/", "a/b", "a%2F", "ab")]
    for cache in caches:
        assert await cache.add("b/k", "v")
    await caches[0].clear()
    assert [bool(await each.get(["b/k"])) for each in caches] == [False] + [True] * 5


@in_virtual_time
async def test_clear_deletes_at_most_125_entries_in_a_change(cluster):
    cache = cache_of(cluster.process())
    await cache.set(dict.fromkeys([b"", b"\xff" * 9, *names(b"k", 600)], "v"), ttl=600)
    before = len(cluster.state.space.history)
    await asyncio.gather(cache.clear(), cache.clear())
    deleted = [len(events) for _, events in list(cluster.state.space.history)[before:]]
    assert (sorted(deleted), cluster.state.size_bytes) == ([102, 125, 125, 125, 125], 0)


@pytest.mark.slow
@in_virtual_time
async def test_concurrent_clears_do_not_each_repeat_every_step(cluster):
    caches, keys = [cache_of(cluster.process(), max_entries=10**6) for _ in range(20)], 5000
    await caches[0].set(dict.fromkeys(names(b"k", keys), "v"))
    cluster.reset_counts()
    await asyncio.gather(*(cache.clear() for cache in caches))
    assert cluster.state.size_bytes == 0
    assert len(cluster.changes) < keys / 125 + 2 * len(caches)


@pytest.mark.slow
@in_virtual_time
async def test_clear_ends_and_removes_all_earlier_entries_while_others_write(cluster):
    async def write():
        for batch in range(100):
            await cache_of(writer, max_entries=10**6).set(
                dict.fromkeys(names(b"k1-%02d-" % batch, 500), "v")
            )

    writer, cache, old = cluster.process(), cache_of(cluster.process()), names(b"k", 600)
    await cache.set(dict.fromkeys(old, "v"))
    writing = asyncio.create_task(write())
    await cache.clear()
    assert not writing.done()
    await stop(writing)
    assert await cache.get(old) == {}


@in_virtual_time
async def test_cancelled_clear_stops_and_can_be_repeated(cluster):
    cache = cache_of(cluster.process())
    await cache.set(dict.fromkeys(names(b"k", 750), "v"))
    clearing = asyncio.create_task(cache.clear())
    await anext(cluster.state.watches.open(b"", None, cluster.state.space.revision + 1))
    await stop(clearing)
    await asyncio.sleep(1)
    assert len(cluster.state.space.keys) == 625
    await cache.clear()
    assert cluster.state.size_bytes == 0


@in_virtual_time
async def test_bad_input_is_refused_with_its_limit(cluster):
    cache, largest = cache_of(cluster.process()), bytes(MAX_VALUE_BYTES - 12)
    await cache.set({"a": largest, "b": largest, "n": "9" * 600})
    for call, error, text in [
        (cache.set({"a": largest + b"x"}), InvalidOperationError, f"of {len(largest)}$"),
        (cache.add(bytes(MAX_KEY_BYTES), ""), InvalidOperationError, "length of a key"),
        (cache.increment("n"), InvalidOperationError, "600 digits"),
        (cache.increment("n", 1.5), TypeError, "integer"),
        (cache.touch("n", ttl=float("nan")), ValueError, "finite"),
        (cache.get("key"), TypeError, "list of keys"),
    ]:
        with pytest.raises(error, match=text):
            await call
    assert await cache.get(["a", "b"]) == {b"a": largest, b"b": largest}


@pytest.mark.slow
def test_each_call_ends_at_its_timeout():
    async def main(rig):
        await rig.cluster("abc")
        client = await rig.client("abc", timeout=600)
        cache, clock = cache_of(client), asyncio.get_running_loop().time
        await cache.set({"k": "1"})
        client.disturb(lambda exchange: "unanswered")
        calls = {"get": [["k"]], "set": [{"k": "1"}], "add": ["k", "1"], "clear": []}
        for name, arguments in {**calls, "touch": ["k"], "increment": ["k"]}.items():
            began = clock()
            with pytest.raises(ConsensusError):
                await getattr(cache, name)(*arguments, timeout=2)
            assert clock() - began < 3, name

    simulate(main)


@pytest.mark.slow
def test_increments_count_once_across_lost_responses_and_a_failover():
    async def main(rig):
        await rig.cluster("abc")
        client = await rig.client("abc", timeout=60)
        cache = cache_of(client)
        await cache.add("n", "0", ttl=500)
        client.disturb(lambda exchange: "unanswered" if exchange.verb == "submit" else None)
        sums = asyncio.gather(*(cache.increment("n") for _ in range(20)))
        await asyncio.sleep(0.5)
        master = await rig.master()
        assert await cache_of(rig.stores[master]).get(["n"]) != {b"n": b"0"}
        await rig.stop(master)
        client.disturb(lambda exchange: "broken" if exchange in client.open else None)
        assert sorted(await sums) == list(range(1, 21))
        assert await cache.get(["n"]) == {b"n": b"20"}

    simulate(main)


def random_change(rng, state):
    name, keys = rng.choice([b"a", b"b"]), rng.sample(names(b"", 30), rng.choice([1, 1, 1, 4]))
    key = b".caches/%b/%b" % (name, keys[0])
    if rng.random() < 0.15:
        lease = ops.RevokeLease(rng.choice([1, *sorted(state.leases)]))
        return rng.choice([ops.Delete(key), ops.Put(key, rng.randbytes(3)), lease])
    action = rng.choice([*CacheAction, *[CacheAction.SET] * 4])
    entries = tuple((each, b"1" * rng.choice([1, 500])) for each in keys)
    return CacheWrite(name, action, entries, rng.choice([None, 0.0, 2.5, 90.0]), 12, 9000, 3)


@pytest.mark.essential
@pytest.mark.sample(1, "seed")
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(3, 100)))
def test_limits_hold_and_no_result_depends_on_the_index(seed):
    def outcome(state, sequence):
        try:
            return state.apply(change, Context(sequence, 0, sequence / 10, 1, level=level))
        except StoreError as error:
            return type(error)

    rng, state, largest = Random(seed), StoreState(), 0
    state.quota_bytes = 56_000
    for sequence in range(1, 300):
        change, revision = random_change(rng, state), state.space.revision
        level = rng.choice([6, FEATURE_LEVEL])
        if revision > state.space.compacted:
            state.space.compact(revision)
        restarted = reloaded(state)
        assert outcome(state, sequence) == outcome(restarted, sequence)
        events = state.space.history[-1][1] if state.space.revision > revision else ()
        assert len({event.kv.key for event in events}) == len(events)
        if isinstance(change, CacheWrite) and not all(event.deleted for event in events):
            own = [kv for kv in state.space.keys.values() if kv.key[8:9] == change.cache]
            assert len(own) <= 12
            assert sum(len(kv.key + kv.value) + (600 if kv.lease else 300) for kv in own) <= 9000
            assert state.size_bytes <= 14_000
            largest = max(largest, state.size_bytes)
    assert contents(state) == contents(restarted)
    assert largest > 13_000
