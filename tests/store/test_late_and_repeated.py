"""A late response lowers nothing that may only rise, and a second use differs from the first."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus import NoMasterError, OutcomeUnknownError
from clusterconsensus.store import CompactedError, Event, KeyValue, Put, Range
from clusterconsensus.store.caller.lag import LAG_SECONDS, LagDetector
from clusterconsensus.store.client.watches import Cursor, Subscriptions
from clusterconsensus.store.member import housekeeping
from clusterconsensus.store.model.atomic_operations import RenewLeases
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from clusterconsensus.store.recipes.map_replica import MapReplica
from tests.store import states
from tests.store.client.rig import simulate
from tests.store.virtual import in_virtual_time, started, stop

EVENTS = (Event(KeyValue(b"k")),)


def test_remote_watch_ignores_repeated_revisions_and_older_heartbeats():
    """Another member may lag behind the one whose stream it continues."""
    subscriptions, cursor = Subscriptions(Mock()), Cursor(Range(b"k", revision=1))
    subscriptions.add(cursor)
    for revision in (5, 5, 3):
        subscriptions.deliver(cursor.id, revision, EVENTS)
    subscriptions.advance(2, cursor.id)
    assert ([revision for (revision, _), _ in cursor.unread], cursor.next) == ([5], 6)


def test_watch_that_falls_behind_twice_resumes_at_the_first_revision():
    store = states.Store()
    watch = store.state.watches.open(b"k", b"l", 0)
    store.state.watches.max_waiting = 1
    revisions = [store(Put(b"k")).revision for _ in range(3)]
    watch.fall_behind(revisions[-1])
    polled = filter(None, (watch.poll() for _ in range(10)))
    assert [revision for revision, _ in polled] == revisions


def test_watch_reports_its_first_error():
    watch = states.Store().state.watches.open(b"k", b"l", 0)
    watch.fail(NoMasterError("first"))
    watch.fail(CompactedError("second"))
    with pytest.raises(NoMasterError):
        watch.poll()


def test_member_is_lagging_only_after_a_whole_period():
    lag, seen = LagDetector(), []
    for now in (0, LAG_SECONDS / 2, LAG_SECONDS):
        lag.observe(9, 1, now)
        seen.append(lag.is_lagging)
    assert seen == [False, False, True]


def test_late_result_does_not_lower_the_known_revision():
    async def main(rig):
        [store] = await rig.cluster("a")
        for revision in (100, 50):
            store._acknowledged(Mock(revision=revision))
        assert store.known_revision == 100

    simulate(main)


@in_virtual_time
async def test_late_response_to_an_earlier_renewal_does_not_shorten_a_lease(cluster):
    async def change(request, **options):
        result = await send(request, **options)
        if isinstance(request, RenewLeases):
            renewals.append(request)
            if len(renewals) == 1:
                await may_respond.wait()
        return result

    store, renewals, may_respond = cluster.process(), [], asyncio.Event()
    send, store.change = store.change, change
    async with store.lock("x", ttl=30):
        [lease] = store.internals.keeper.granted.values()
        while len(renewals) < 2:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.1)
        deadline = lease.deadline
        may_respond.set()
        await asyncio.sleep(0.1)
        assert lease.deadline == deadline


@in_virtual_time
async def test_new_leases_do_not_postpone_the_renewal_of_an_older_one(cluster):
    store = cluster.process()
    async with store.lock("old", ttl=3) as lock:
        for number in range(100):
            async with store.lock(f"new{number}", ttl=3):
                await asyncio.sleep(0.1)
        assert lock.held


@in_virtual_time
async def test_lease_that_is_ended_twice_is_released_once(cluster):
    store = cluster.process()
    assert await store.lock("x").acquire()
    [lease] = store.internals.keeper.granted.values()
    cluster.reset_counts()
    assert await asyncio.gather(lease.end(), lease.end()) == [True, True]
    assert len(cluster.changes) == 1


@in_virtual_time
async def test_older_confirmation_does_not_make_a_mirror_staler(cluster):
    store = cluster.process()
    await store.map("m", int).set("k", 1)
    mirror = await store.map("m", int).mirror().refresh()
    replica: MapReplica = mirror.internals.readable()
    before = replica.confirmed_at, replica.revision, dict(mirror)
    replica.replace({}, replica.revision - 1, replica.confirmed_at - 5)
    assert (replica.confirmed_at, replica.revision, dict(mirror)) == before
    replica._heartbeats_trusted_until = store.now() + 100
    replica._on_heartbeat(lambda: True, replica.revision, replica.confirmed_at - 5)
    assert replica.confirmed_at == before[0]
    await mirror.aclose()


@in_virtual_time
async def test_mirror_checks_its_history_by_the_newest_write(cluster):
    """A restore takes the newest write away first."""
    store = cluster.process()
    for key in "bac":
        await store.map("m", int).set(key, 1)
    revision = await store.map("m", int).set("a", 2)
    mirror = await store.map("m", int).mirror().refresh()
    assert mirror.internals.readable()._last_write == (revision, b"map/m/a")
    await mirror.aclose()


@pytest.mark.parametrize("kind", ["take", "join", "claim", "double barrier"])
@in_virtual_time
async def test_block_cannot_be_entered_twice_at_once_but_again_later(cluster, kind):
    store = cluster.process()
    for _ in range(3):
        await store.queue("x").put("")
    block = {
        "take": store.queue("x").take(),
        "join": store.group("x").join("a"),
        "claim": store.schedule("x", every=1).claim(),
        "double barrier": store.double_barrier("x", 1, "a"),
    }[kind]
    for _ in range(2):
        async with block:
            with pytest.raises(RuntimeError, match="already"):
                await asyncio.wait_for(block.__aenter__(), 5)


@in_virtual_time
async def test_result_of_holding_cannot_be_entered_again(cluster):
    lock = cluster.process().lock("x")
    assert await lock.acquire()
    async with (held := lock.holding()):
        pass
    with pytest.raises(RuntimeError, match="only once"):
        await held.__aenter__()


@in_virtual_time
async def test_second_stop_does_not_extend_the_grace_period(cluster):
    queue, now = cluster.process().queue("x"), asyncio.get_running_loop().time
    await queue.put("")
    loop = await started(queue.run(lambda entry: asyncio.sleep(1000), grace=10))
    began, first = now(), await started(queue.stop())
    await asyncio.sleep(8)
    await asyncio.gather(queue.stop(), first, loop)
    assert now() - began < 11


@in_virtual_time
async def test_runners_of_two_rules_register_each_only_once(cluster):
    async def run(seconds):
        async for _ in cluster.process().schedule("x", every=seconds):
            pass

    tasks = [await started(run(7))]
    await asyncio.sleep(10)
    tasks.append(await started(run(11)))
    records, store = set(), cluster.process()
    for _ in range(60):
        record = parse_record(await store.entry(SCHEDULES + b"x"))
        records.add(record.since)
        await asyncio.sleep(1)
    await stop(*tasks)
    assert len(records) == 1


@in_virtual_time
async def test_refusals_of_a_full_store_are_logged_once_in_a_period(cluster, caplog):
    for _ in range(int(1.5 * housekeeping.QUOTA_LOG_SECONDS)):
        cluster.state.quota_refusal = "the store is full"
        await asyncio.sleep(1)
    assert caplog.text.count("a change was refused") == 2


def test_every_error_of_a_repeated_write_leads_to_its_one_result():
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client("a")
        await client.put("k", "")
        client.disturb(lambda exchange: "unanswered")
        with pytest.raises(OutcomeUnknownError) as first:
            await client.put("k", "", timeout=1)
        with pytest.raises(OutcomeUnknownError) as second:
            await client.retry(first.value, timeout=1)
        client.disturb(lambda exchange: None)
        results = [await client.retry(each.value) for each in (second, first, second)]
        client.sent.clear()
        assert results == [await client.retry(first.value)] * 3
        assert ((await client.entry("k")).version, client.sent["submit"]) == (2, 0)

    simulate(main)
