"""The records and log messages that the runners of a schedule write."""

import asyncio
import contextlib
from unittest.mock import Mock

import msgspec
import pytest

from clusterconsensus import DeniedError, NoMasterError
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.model.operations import Transaction
from clusterconsensus.store.model.schedule_record import ScheduleRecord, parse_record
from clusterconsensus.store.recipes.tick_claimer import UnfinishedTicks, unfinished
from tests.store.recorded import Requests
from tests.store.virtual import EPOCH, hold, in_virtual_time, started, stop

KEY = ".schedules/s"


async def record_of(store):
    return parse_record(await store.entry(KEY))


async def edit(store, **fields):
    record = await record_of(store) if await store.get(KEY) else ScheduleRecord()
    await store.put(KEY, msgspec.json.encode(msgspec.structs.replace(record, **fields)))


def seconds(*times):
    return [round(each - EPOCH) for each in times]


@in_virtual_time
async def test_record_has_the_times_the_owner_and_the_outcome_of_each_tick(cluster, caplog):
    store, previous = cluster.process(), None
    schedule, requests = store.schedule("s", every=4, ttl=60), Requests(store)
    endings = [(None, "done"), (KeyError, "failed"), (asyncio.CancelledError, "")]
    for due, (error, outcome) in zip((4, 8, 12), endings, strict=True):
        with contextlib.suppress(KeyError, asyncio.CancelledError):
            async with schedule.claim() as tick:
                assert (tick.held, tick.previous) == (True, previous)
                await asyncio.sleep(1)
                if error:
                    raise error
        record, previous = await record_of(store), tick.time
        assert seconds(record.since, record.tick, record.started) == [0, due, due]
        assert seconds(record.next, record.finished) == [due + 4, due + 1 if outcome else -EPOCH]
        assert (record.outcome, record.token, tick.held) == (outcome, tick.token, False)
        assert record.owner == store.internals.owner_name
    # A write that hangs must leave time for another attempt within the lease.
    assert {timeout for each, timeout, _ in requests if isinstance(each, Transaction)} == {30}
    assert not caplog.records
    await asyncio.sleep(3)
    running = await started(schedule.run(lambda tick: asyncio.sleep(0)))
    await asyncio.sleep(5)
    await schedule.stop()
    await running
    [message] = caplog.messages
    assert "08:00:12+00:00 did not finish" in message


@in_virtual_time
async def test_outcome_respects_what_others_wrote_during_the_job(cluster):
    store = cluster.process()
    claimer = store.schedule("s", every=1).internals
    for fields, outcome, expected in [
        ({"owner": "edited"}, "done", "done"),
        ({"outcome": "enqueued"}, "done", "enqueued"),
        ({"outcome": "enqueued"}, "failed", "failed"),
        ({"token": 1}, "done", ""),
    ]:
        tick = await claimer.claim_next(Deadline(None))
        await edit(store, **fields)
        await claimer.finish(tick, outcome)
        found = msgspec.structs.asdict(await record_of(store))
        assert found.items() >= (fields | {"outcome": expected}).items()
        assert not cluster.state.leases


@in_virtual_time
async def test_only_an_unrecorded_success_is_logged_as_unacknowledged(cluster, caplog):
    for outcome in ("failed", "done"):
        store = cluster.process()
        claimer = store.schedule("s", every=1).internals
        tick = await claimer.claim_next(Deadline(None))
        store.transaction = Mock(side_effect=NoMasterError("outage"))
        await claimer.finish(tick, outcome)
        assert ("not acknowledged: outage" in caplog.text) == (outcome == "done")


@in_virtual_time
async def test_iterator_records_a_finished_tick_and_logs_a_lost_one(cluster, caplog):
    store, outcomes = cluster.process(), []
    ticks = aiter(store.schedule("s", every=1))
    await anext(ticks)
    for prefix in ("other/", "schedule/"):
        await store.delete_range(prefix)
        await asyncio.sleep(0.1)
        following = await started(anext(ticks))
        outcomes.append((await record_of(store)).outcome)
        await following
    await store.aclose()
    assert (outcomes, await anext(ticks, None)) == (["done", ""], None)
    [message] = caplog.messages
    assert "08:00:02+00:00 lost its lease" in message


@in_virtual_time
async def test_runner_logs_each_outage_once_and_raises_a_lasting_error(cluster, caplog):
    store = cluster.process()
    schedule, change = store.schedule("s", every=1), store.change
    store.change = Mock(side_effect=NoMasterError("outage"))
    with pytest.raises(NoMasterError):
        await hold(schedule.claim(timeout=2))
    assert caplog.messages == ["schedule 's' is waiting for the store: outage"]
    assert store.change.call_count < 30
    store.change, store.transaction = change, Mock(side_effect=DeniedError("denied"))
    with pytest.raises(DeniedError):
        await hold(schedule.claim())


@in_virtual_time
@pytest.mark.parametrize(
    ("rule", "pending", "lateness", "text"),
    [
        ("every 60s", -60, None, "tick 07:59:00: a later tick was due"),
        ("every 60s", -180, None, "ticks from 07:57:00 to 07:59:00: a later tick was due"),
        ("every 60s", 0, 1, "tick 08:00:00: max_lateness is 1 s"),
        ("every 60s", -60, 1, "ticks from 07:59:00 to 08:00:00: max_lateness is 1 s"),
        ("every 1s", 1, None, "leaves its overdue tick 08:00:01"),
        ("every 1s", 0, None, None),
        ("every 9s", 9, None, None),
    ],
)
async def test_log_names_exactly_the_skipped_ticks(cluster, rule, pending, lateness, text, caplog):
    store = cluster.process()
    await edit(store, rule=rule, since=EPOCH - 600, next=EPOCH + pending)
    await asyncio.sleep(2)
    with contextlib.suppress(WaitTimeoutError):
        await hold(store.schedule("s", every=60, max_lateness=lateness).claim(timeout=1), 0)
    logged = [each.replace("2027-01-15 ", "").replace("+00:00", "") for each in caplog.messages]
    assert [text in each for each in logged] == [True] * bool(text)
    assert (await record_of(store)).next == EPOCH + 60


@in_virtual_time
async def test_runner_keeps_its_due_tick_if_its_rule_is_registered_again_later(cluster):
    store = cluster.process()
    schedule = store.schedule("s", every=4)
    await hold(schedule.claim(), 5)
    await edit(store, since=EPOCH + 9)
    async with schedule.claim(timeout=0) as tick:
        assert tick.time.timestamp() == EPOCH + 8
    await store.delete(KEY)
    async with schedule.claim() as tick:  # a deleted record repeats no tick
        assert (tick.time.timestamp(), tick.previous) == (EPOCH + 12, None)


@in_virtual_time
async def test_current_period_is_the_next_one_only_shortly_before_its_tick(cluster, caplog):
    store = cluster.process()
    for every, early, due in [(50, 4.9, 0), (50, 5.1, -50), (600, 9.9, 0), (600, 10.1, -600)]:
        await store.delete(KEY)
        cluster.epoch = EPOCH - early - store.now()
        claimer = store.schedule("s", every=every).internals
        tick = await claimer.claim_current(Deadline(None))
        await claimer.finish(tick, "done")
        assert tick.time.timestamp() == EPOCH + due
    assert not caplog.records


@in_virtual_time
@pytest.mark.parametrize(
    ("fields", "lateness", "is_repeated"),
    [
        ({}, 2, True),
        ({}, 0.5, False),
        ({"outcome": "done"}, None, False),
        ({"outcome": "done", "token": 99}, None, True),
    ],
)
async def test_unfinished_tick_is_repeated_unless_it_ended_or_is_late(
    cluster, fields, lateness, is_repeated
):
    first, second = cluster.process(), cluster.process()
    await hold(first.schedule("s", every=3).claim(), 0)
    old = await first.schedule("s", every=3).internals.claim_next(Deadline(None))
    left = second.internals.singleton(UnfinishedTicks)[KEY.encode()] = unfinished(old)
    await edit(first, **fields)
    await asyncio.sleep(1)
    async with second.schedule("s", every=3, max_lateness=lateness).claim(timeout=3) as tick:
        found = tick.time, tick.previous, tick.token
        assert (found == (old.time, old.previous, old.token)) == is_repeated
        assert (left.is_pending, len(cluster.state.leases)) == (False, 1)


@in_virtual_time
async def test_claim_behind_a_running_job_times_out_and_a_stop_logs_that_job(cluster, caplog):
    schedule = cluster.process().schedule("s", every=1)
    running = await started(schedule.run(lambda tick: asyncio.sleep(60), grace=0))
    await asyncio.sleep(2)
    with pytest.raises(WaitTimeoutError):
        await hold(cluster.process().schedule("s", every=1).claim(timeout=0))
    await schedule.stop()
    await stop(running)
    assert "a stop interrupted the job of schedule 's'" in caplog.text
