"""Each argument of a recipe is accepted up to its bounds, and refused by name beyond them."""

import math
from datetime import UTC, date, timedelta
from zoneinfo import ZoneInfo

import pytest

from clusterconsensus.store import InvalidOperationError, WaitTimeoutError
from clusterconsensus.store.caller import arguments
from clusterconsensus.store.model.limits import MAX_KEY_BYTES, MAX_TTL_SECONDS, MAX_VALUE_BYTES
from clusterconsensus.store.recipes.dead_letters import describe
from clusterconsensus.store.recipes.timetable import timetable
from tests.store.call_table import done
from tests.store.virtual import hold, in_virtual_time, started, stop

LONGEST = float(MAX_TTL_SECONDS)


@in_virtual_time
async def test_each_argument_is_accepted_only_within_its_bounds(cluster):
    store = cluster.process()
    queue, cache = store.queue("q"), store.cache("c", max_entries=9, max_bytes=2**22)
    counts = [1, 1.5, math.inf], [0, 0.5, math.nan, "1"]
    durations = [0, 0.0, LONGEST, MAX_TTL_SECONDS], [-0.1, math.inf, math.nan, LONGEST + 1, "1"]
    singles = ["a", b"a", bytearray(1), memoryview(b"a"), {"a": "b"}, 1]
    revisions = [0, 1], [-1, True, 1.0, None]
    await queue.put("")
    async with queue.take() as entry:
        pass
    for text, call, (accepted, refused) in [
        ("max_tries", lambda n: store.queue("q", max_tries=n), counts),
        ("limit", lambda n: store.semaphore("s", n), counts),
        ("limit", lambda n: store.range(limit=n), counts),
        ("backoff", lambda n: store.queue("q", backoff=n), durations),
        ("ttl", lambda n: store.lock("l", ttl=n), durations),
        ("ttl", lambda n: store.counter("c", ttl=n), ([0.1, 1], [0, timedelta()])),
        ("timeout", lambda n: queue.take(timeout=n), ([-math.inf], [math.nan, "1"])),
        ("timeout", lambda n: store.watch("k", timeout=n), ([0], [math.nan, "1"])),
        ("revision", lambda n: store.watch("k", revision=n), ([0, 1], ["1"])),
        ("delay", lambda n: queue.put("", delay=n), ([-1, -0.5], [-math.inf, "1"])),
        ("priority", lambda n: queue.put("", priority=n), ([0, 999], [-1, 1000, True, 1.0])),
        ("str or bytes", queue.put, (singles[:4], singles[4:])),
        ("values must be a list", queue.put_many, ([[], ("a",), iter("ab")], singles)),
        ("with_keys", lambda n: queue.put("", with_keys=n), ([{}], [[], "a"])),
        ("limit must", lambda n: queue.dead_letters(limit=n), ([1, 1000], [0, 1001, True])),
        *(
            ("must be a str", method, (["", "\udcff"], [1, b"1"]))
            for method in (queue.status, queue.cancel, queue.revive, queue.discard)
        ),
        ("revision", lambda n: store.range(revision=n), revisions),
        ("revision", lambda n: store.put_if("k", "", revision=n), revisions),
        ("revision", lambda n: queue.finish(entry, "k", "", revision=n), revisions),
        ("an Entry", lambda n: queue.finish(n, "k", "", revision=0), ([entry], [entry.id])),
        ("list", lambda n: queue.finish(entry, "k", "", revision=0, delete=n), ([], ["k", b"k"])),
        ("together", lambda n: store.put("k", "", ttl=1, lease=n), ([None], [0, 1])),
        ("must not contain", store.queue, (["dead", "dead/q"], ["q/dead", "q/r/claims/s"])),
        ("list of keys", cache.get, ([[]], ["k", b"k"])),
        ("limit", lambda n: cache.set({"k": bytes(n)}), ([0], [MAX_VALUE_BYTES])),
        ("amount", store.counter("n").add, ([10**599 - 1], [10**600, 1.0])),
        ("limit", lambda n: store.counter("c" * n).seconds_left(), ([1], [MAX_KEY_BYTES])),
        ("every", lambda n: store.schedule("s", every=n), ([0.01], [0.009])),
        ("cron", lambda n: store.schedule("s", cron="@daily".ljust(n)), ([1000], [1001])),
        ("max_lateness", lambda n: store.schedule("s", every=1, max_lateness=n), ([0.1], [0])),
        ("staleness", lambda n: store.map("m", int).mirror(max_staleness_seconds=n), ([0.1], [0])),
    ]:
        for value in accepted:
            await done(call(value))
        for value in refused:
            with pytest.raises((TypeError, ValueError, InvalidOperationError), match=text):
                await done(call(value))


def test_times_are_rounded_as_documented():
    assert [arguments.lease_ttl(each) for each in (0, 0.1, 1, 1.1)] == [1, 1, 1, 2]
    assert [arguments.request_timeout(each) for each in (-1, 0, 0.5, None)] == [1, 1, 0.5, None]
    assert [arguments.wait_timeout(each) for each in (-1, 0.5, math.inf)] == [0, 0.5, None]
    delays = -1, -0.5, timedelta(-1), 0.5
    assert [arguments.time_until("delay", each) for each in delays] == [0, 0, 0, 0.5]


@in_virtual_time
async def test_name_that_is_not_utf8_works_and_is_shown_as_text(cluster):
    store, name = cluster.process(), b"n\xff"
    lock, queue, barrier = store.lock(name, timeout=0), store.queue(name), store.barrier(name)
    schedule, values = store.schedule(name, every=600), store.map(name, int)
    rounds = store.double_barrier(name, 2, "a", timeout=0)
    others = store.counter(name), store.election(name), store.group(name), values.mirror()
    for recipe in (lock, queue, queue.take(), barrier, schedule, values, rounds, *others):
        assert repr(recipe) == f"<{type(recipe).__name__} 'n\ufffd'>"
    await barrier.raise_()
    holder = await started(hold(store.lock(name)))
    for block in (lock, rounds, queue.take(timeout=0), schedule.claim(timeout=0), None):
        with pytest.raises(WaitTimeoutError, match=r"'n\ufffd' .*within 0 s"):
            await (hold(block) if block else barrier.wait(timeout=0))
    await stop(holder)


@in_virtual_time
async def test_foreign_key_that_is_not_utf8_does_not_break_a_listing(cluster):
    store = cluster.process()
    for prefix in (b"group/n/", b"map/n/", b"queue/n/dead/"):
        await store.put(prefix + b"\xff", "1")
    assert await store.group("n").members() == {"\\xff": b"1"}
    assert await store.map("n", int).mirror() == {"\udcff": 1}
    [letter] = await store.queue("n").dead_letters()
    assert await store.queue("n").discard(letter.id) == 1


@in_virtual_time
async def test_page_stays_within_its_prefix_whatever_precedes_it(cluster):
    store = cluster.process()
    for key in ("a", "b1", "b2", "c"):
        await store.put(key, "")
    for after, count in [("", 2), ("b1", 1), ("b2", 0), ("c", 0), (b"\xff" * MAX_KEY_BYTES, 0)]:
        page = await store.range("b", after=after, revision=4)
        assert (len(page.kvs), page.revision) == (count, 4)


@in_virtual_time
async def test_subclasses_of_text_and_dates_keep_their_type_in_a_map(cluster):
    class Markup(str):
        __slots__ = ()

    class Day(date):
        pass

    for value, base in [(Markup("text"), str), (Day(2030, 1, 2), date)]:
        for kind in (type(value), base):
            values = cluster.process().map("m", kind)
            await values.set("key", value)
            found = await values.get("key")
            assert (found, type(found)) == (value, kind)


def test_error_of_a_dead_letter_is_valid_text_of_at_most_1000_characters():
    class BrokenError(Exception):
        __str__ = None

    fitting = "x" * (1000 - len("OSError: "))
    assert describe(OSError(fitting)) == f"OSError: {fitting}"
    assert describe(OSError(fitting + "y")) == f"OSError: {fitting[:-3]}..."
    assert describe(OSError("\udcff")) == "OSError: \\udcff"
    assert describe(BrokenError()) == "BrokenError: (str() of the exception failed)"


def test_latest_tick_is_found_for_each_end_of_a_span():
    table = timetable(2, None, None)
    for end in range(10, 60):
        assert table.latest(10, end) == (end - end % 2 if end >= 12 else None)
    assert timetable(0.25, None, None).after(1.8e9) == 1.8e9 + 0.25


def test_rule_keeps_the_text_by_which_all_versions_identify_it():
    assert timetable(1.5, None, None).rule == "every 1.5s"
    for zone in (None, "UTC", UTC, ZoneInfo("Asia/Tokyo")):
        assert timetable(None, "5-5 1-9/2 L * *", zone).rule == f"5-5 1-9/2 L * * {zone or UTC}"
    assert timetable(None, "0 0 12 * * 2-6", None).rule == "0 0 12 * * 2-6 UTC"
    for cron, text in [
        ("0 0 1 13 *", "1 to 12 or jan to dec, .* a step$"),
        ("x-1 * * * *", "bad minute"),
        ("1-x * * * *", "bad minute"),
        ("0 0 1 ? *", "is in the month"),
    ]:
        with pytest.raises(ValueError, match=text):
            timetable(None, cron, None)
