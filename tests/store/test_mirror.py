"""The mirror of a map in virtual time: compaction, outages, staleness and invalid values."""

import asyncio
import random

import pytest

from clusterconsensus import ParticipantClosedError, ReadFailedError
from clusterconsensus.store import CostLimitError, StaleWatchError, StoreState
from clusterconsensus.store.model.operations import Range, SortOrder, SortTarget
from clusterconsensus.store.recipes import map_replica
from clusterconsensus.store.replicated import queries
from tests.store.virtual import in_virtual_time, lagging


@in_virtual_time
async def test_mirror_reports_an_outage_and_recovers_from_compaction(cluster):
    store, writer = lagging(cluster, 1000), cluster.process()
    values = writer.map("x", int)
    await values.set("old", 1)
    lenient = await store.map("x", int).mirror()
    strict = await store.map("x", int).mirror(max_staleness_seconds=0.5)
    await asyncio.sleep(10.9)
    assert strict == lenient == {"old": 1}
    store.is_partitioned = True
    await values.delete("old")
    await values.set("new", 2)
    await writer.compact(await writer.put("other", ""))
    await asyncio.sleep(100)
    assert lenient == {"old": 1}
    assert 100 <= lenient.staleness_seconds < 102
    with pytest.raises(StaleWatchError, match="max_staleness_seconds"):
        strict.get("old")
    store.is_partitioned = False
    await asyncio.sleep(1)
    assert strict == lenient == {"new": 2}
    assert lenient.staleness_seconds < 1


@pytest.mark.essential
@pytest.mark.parametrize("lag", [0, 0.002, 0.3, 1000])
@in_virtual_time
async def test_mirror_shows_a_real_revision_and_never_understates_staleness(cluster, lag):
    store, rng = lagging(cluster, lag), random.Random(1)
    values, history = cluster.process().map("x", int), [(1, 0, {})]
    mirror, revision = await store.map("x", int).mirror(), 0
    for step in range(300):
        key = rng.choice("ab")
        await (values.set(key, step) if rng.random() < 0.5 else values.delete(key))
        history.append((cluster.state.space.revision, store.now(), await values.items()))
        await asyncio.sleep(rng.choice((0, 0, 0.1, 0.7)))
        assert revision <= (revision := mirror.revision)
        assert mirror == next(items for each, _, items in history if each == revision)
        confirmed = store.now() - mirror.staleness_seconds
        assert all(each <= revision for each, time, _ in history if time < confirmed)
        assert mirror.staleness_seconds < 3.1


@in_virtual_time
async def test_a_short_lived_key_does_not_survive_a_verification(cluster):
    store, values = lagging(cluster, 0.2), cluster.process().map("x", int)
    mirror, ask = await store.map("x", int).mirror(), store.ask_all

    async def slowly(*arguments, **options):
        await asyncio.sleep(0.3)
        return await ask(*arguments, **options)

    store.ask_all = slowly
    await values.set("a", 1)
    await values.delete("a")
    assert await mirror.refresh() == {}


@in_virtual_time
async def test_a_large_map_is_loaded_in_pages_of_one_revision(cluster, monkeypatch):
    monkeypatch.setattr(map_replica, "PAGE_KEYS", 10)
    store, values = cluster.process(), cluster.process().map("x", int)
    ask = store.ask_all
    for key in "abc":
        await values.set(key, 0)

    async def limited(ranges, **options):
        if ranges[0].limit > 1 or ranges[-1].min_mod_revision:
            raise CostLimitError("too large")
        found = await ask(ranges, **options)
        await values.set("c", 1)
        return found

    store.ask_all = limited
    mirror = await store.map("x", int).mirror()
    assert mirror == {"a": 0, "b": 0, "c": 0}
    assert (await mirror.refresh())["c"] == 1


@in_virtual_time
async def test_an_invalid_value_affects_only_its_key(cluster, caplog):
    store = cluster.process()
    await store.put("map/x/a", "1")
    mirror = await store.map("x", int).mirror()
    for key, value in (("a", "text"), ("b", "[]"), ("c", "3")):
        await store.put(f"map/x/{key}", value)
    await asyncio.sleep(5)
    assert (mirror, len(mirror), mirror.invalid_keys) == ({"a": 1, "c": 3}, 2, {"a", "b"})
    assert caplog.text.count("ignores an invalid value") == 2
    await store.put("map/x/a", "2")
    await store.delete("map/x/b")
    assert (await mirror.refresh(), mirror.invalid_keys) == ({"a": 2, "c": 3}, set())


@pytest.mark.essential
@in_virtual_time
async def test_invalid_value_raises_beyond_the_staleness_limit(cluster):
    store = cluster.process()
    for key in "ab":
        await store.put(f"map/x/{key}", "1")
    mirror = await store.map("x", int).mirror(max_staleness_seconds=4)
    await store.put("map/x/a", "text")
    await asyncio.sleep(2)
    assert mirror == {"a": 1, "b": 1}
    await store.put("map/x/a", "other text")  # this does not restart the limit
    await asyncio.sleep(2.1)
    for read in (lambda: mirror.get("a"), mirror.copy, mirror.items, mirror.values):
        with pytest.raises(StaleWatchError, match="failed to decode the value of 'a'"):
            read()
    assert (mirror["b"], mirror.get("c"), len(mirror)) == (1, None, 2)
    await store.put("map/x/a", "3")
    assert await mirror.refresh() == {"a": 3, "b": 1}


@in_virtual_time
async def test_value_that_is_invalid_at_the_first_load_is_not_reported_as_missing(cluster):
    store = cluster.process()
    await store.put("map/x/a", "text")
    mirror = await store.map("x", int).mirror(max_staleness_seconds=4)
    for read in (lambda: mirror.get("a", 0), lambda: "a" in mirror, lambda: len(mirror)):
        with pytest.raises(StaleWatchError):
            read()
    await store.delete("map/x/a")
    assert await mirror.refresh() == {}


@in_virtual_time
async def test_mirror_lifecycle(cluster):
    store = cluster.process()
    with pytest.raises(ValueError, match=r"at least 0\.1"):
        store.map("x", int).mirror(max_staleness_seconds=0)
    mirror = store.map("x", int).mirror()
    store.is_partitioned = True
    with pytest.raises(ReadFailedError):
        await mirror
    with pytest.raises(RuntimeError, match="not loaded"):
        mirror.get("a")
    store.is_partitioned = False
    await asyncio.gather(*(mirror.refresh() for _ in range(1000)))
    await store.map("dropped", int).mirror()
    await asyncio.sleep(3)
    assert len(cluster.state.watches) == 1
    await store.aclose()
    assert not len(cluster.state.watches)
    with pytest.raises(ParticipantClosedError):
        mirror.get("a")


@in_virtual_time
async def test_mirror_notices_older_values_at_a_later_revision(cluster):
    """That is how a store looks after a restore from a backup."""
    store = cluster.process()
    values = store.map("x", int)
    await values.set("a", 1)
    await values.set("a", 2)
    mirror = await values.mirror()
    cluster.state = StoreState()
    await values.set("a", 1)
    for _ in range(3):
        await store.put("other", "")
    await asyncio.sleep(3)
    assert mirror == {"a": 1}


@in_virtual_time
async def test_mirror_is_not_confirmed_by_a_store_with_an_earlier_revision(cluster):
    values = cluster.process().map("x", int)
    await values.set("a", 1)
    mirror = await values.mirror()
    cluster.state = StoreState()
    await asyncio.sleep(10)
    assert mirror.staleness_seconds >= 10


@in_virtual_time
async def test_verification_and_refresh_examine_only_changed_keys(cluster, monkeypatch):
    values = lagging(cluster, 1000).map("x", int)
    for number in range(200):
        await values.set(str(number), 0)
    mirror, examined, entries = await values.mirror(), [], queries.RangeView.entries

    def counted(*arguments, **keywords):
        for kv in entries(*arguments, **keywords):
            examined.append(kv)
            yield kv

    monkeypatch.setattr(queries.RangeView, "entries", counted)
    for number, key in enumerate(("7", "7", "new"), 1):
        await values.set(key, number)
        assert (await mirror.refresh())[key] == number
        await asyncio.sleep(3)
    assert mirror.staleness_seconds < 1.1
    assert 0 < len(examined) < 30


@in_virtual_time
async def test_recent_writes_from_the_history_equal_those_of_a_scan(cluster):
    store, rng, indexed = cluster.process(), random.Random(2), 0
    for step in range(400):
        key, space = b"%d" % rng.randrange(40), cluster.state.space
        await (store.put(key, str(step)) if rng.random() < 0.7 else store.delete(key))
        if step % 50 == 49:
            await store.compact(space.revision)
        query = Range(
            b"1",
            rng.choice((b"", b"\0", b"0", b"3")),
            rng.randrange(4),
            sort_order=rng.choice(list(SortOrder)),
            sort_target=rng.choice(list(SortTarget)),
            min_mod_revision=space.revision - rng.randrange(-2, 20),
        )
        indexed += space.indexed_range(query) is not None
        assert cluster.state.read_ranges([query]) == [space.range(query)]
    assert indexed > 100
