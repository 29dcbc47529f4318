"""Schedules in virtual time: missed ticks, overlap, dead runners, clocks and outages."""

import asyncio
from datetime import UTC, datetime

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.store import InvalidOperationError, Transaction
from clusterconsensus.store.caller.waiting import Deadline
from clusterconsensus.store.model.schedule_record import parse_record
from tests.store.virtual import EPOCH, hold, in_virtual_time, started, stop


def due(tick):
    return tick.time.timestamp() - EPOCH


def now():
    return asyncio.get_running_loop().time()


async def at(time):
    await asyncio.sleep(time - now())


class Runners:
    """Processes that run one schedule until their stores close. ``runs`` has (due, started)."""

    def __init__(self, cluster, count=3, seconds=0, **options):
        self.runs, self.ticks, self.latest = [], [], None
        self.stores = [cluster.process() for _ in range(count)]
        options = {"every": 60} | options
        self.tasks = [
            asyncio.create_task(self._run(each, seconds, options)) for each in self.stores
        ]

    async def _run(self, store, seconds, options):
        async for tick in store.schedule("x", **options):
            self.runs.append((due(tick), int(now())))
            self.ticks.append(tick)
            self.latest = store
            await asyncio.sleep(seconds)


@pytest.mark.essential
@in_virtual_time
async def test_each_tick_runs_once_and_on_time(cluster):
    runners = Runners(cluster, every=None, cron="*/2 * * * *", timezone="Asia/Tokyo")
    await at(400)
    assert runners.runs == [(120, 120), (240, 240), (360, 360)]
    first, second, third = runners.ticks
    assert first.token < second.token < third.token
    assert (first.previous, second.previous, first.time.tzname()) == (None, first.time, "JST")
    assert not cluster.state.leases


@in_virtual_time
async def test_tick_that_was_missed_in_a_suspend_runs_soon_after_it(cluster):
    runners = Runners(cluster, 1, every=3600)
    await at(5)
    cluster.reset_counts()
    await at(100)
    assert cluster.reads == 0
    cluster.epoch += 7200  # all clocks have run, but no timer
    runners.stores[0].now = lambda: now() + 7200
    await at(116)
    assert [due for due, _ in runners.runs] == [7200]


@pytest.mark.slow
@in_virtual_time
async def test_most_of_a_thousand_runners_write_nothing_for_a_tick(cluster):
    runners = Runners(cluster, 1000)
    await at(50)
    cluster.reset_counts()
    await at(70)
    assert runners.runs == [(60, 60)]
    assert len(cluster.changes) < 100


@pytest.mark.essential
@in_virtual_time
async def test_a_long_job_delays_the_next_and_ticks_coalesce(cluster):
    runners = Runners(cluster, seconds=130)
    await at(330)
    assert runners.runs == [(60, 60), (180, 190), (300, 320)]
    await stop(*runners.tasks)


@in_virtual_time
async def test_breaking_a_stuck_job_starts_the_latest_tick(cluster):
    runners = Runners(cluster, seconds=1000)
    await at(250)
    await runners.latest.delete(b"schedule/x/%016x" % runners.ticks[0]._lease.id)
    await at(260)
    assert runners.runs == [(60, 60), (240, 250)]
    await stop(*runners.tasks)


@pytest.mark.parametrize(("lateness", "late"), [(None, [(240, 270)]), (31, [(240, 270)]), (29, [])])
@in_virtual_time
async def test_only_the_latest_missed_tick_runs(cluster, lateness, late):
    before = Runners(cluster)
    await at(10)
    await stop(*before.tasks)
    await at(270)
    after = Runners(cluster, max_lateness=lateness)
    await at(310)
    assert after.runs == [*late, (300, 300)]


@in_virtual_time
async def test_the_tick_of_a_dead_runner_is_not_repeated(cluster):
    runners = Runners(cluster, seconds=100)
    await at(115)
    runners.latest.is_partitioned = True
    while len(runners.runs) < 2:  # noqa: ASYNC110 (virtual time)
        await asyncio.sleep(0.01)
    assert [(due(tick), tick.held) for tick in runners.ticks] == [(60, False), (120, True)]
    assert now() < 126
    await stop(*runners.tasks)


@pytest.mark.slow
@in_virtual_time
async def test_the_loop_survives_an_outage_during_its_job(cluster):
    runners = Runners(cluster, 1, seconds=20)
    await at(65)
    runners.latest.is_partitioned = True
    await at(790)
    runners.latest.is_partitioned = False
    await at(870)
    assert [time for time, _ in runners.runs] == [60, 780, 840]


@pytest.mark.slow
@in_virtual_time
async def test_ticks_follow_the_cluster_clock_when_it_is_set(cluster):
    cluster.epoch += 3000  # the runners' own clocks are behind
    runners = Runners(cluster, every=3600)
    await at(10)
    cluster.epoch -= 100
    await at(750)
    assert runners.runs == [(3600, 700)]
    cluster.epoch += 3600
    await at(1360)
    assert [time for time, _ in runners.runs] == [3600, 7200]


@in_virtual_time
async def test_a_new_rule_has_no_missed_ticks_and_coexists_with_the_old(cluster):
    old = Runners(cluster, every=100)
    await at(130)
    new = Runners(cluster, every=60)
    await at(310)
    assert sorted(time for time, _ in old.runs + new.runs) == [100, 180, 200, 240, 300]


@in_virtual_time
async def test_a_new_rule_keeps_its_tick_during_the_job_of_the_old_one(cluster):
    async def run_old_job():
        await hold(cluster.process().schedule("x", every=10).claim(), 100)

    old = asyncio.create_task(run_old_job())
    await at(20)
    first = Runners(cluster, 1, every=90)
    await at(30)
    await stop(*first.tasks)  # the record remembers the rule
    await at(100)
    new = Runners(cluster, 1, every=90, seconds=5)
    new.stores[0].response_seconds = 0.2
    await old
    assert parse_record(cluster.state.space.keys.get(b".schedules/x")).outcome == "done"
    await at(130)
    assert new.runs == [(90, 110)]


@pytest.mark.parametrize(("every", "runs"), [(50, [(100, 110)]), (60, [(120, 120)])])
@in_virtual_time
async def test_a_new_rule_takes_over_an_overdue_tick_that_it_shares(cluster, every, runs, caplog):
    old = Runners(cluster, every=100)
    await at(90)
    await stop(*old.tasks)
    await at(110)
    new = Runners(cluster, every=every)
    await at(130)
    assert new.runs == runs
    assert len(caplog.messages) == (every == 60)


@in_virtual_time
async def test_a_starting_runner_does_not_drop_the_due_tick_of_another_rule(cluster):
    old = Runners(cluster, 1, every=100, seconds=30)
    new = Runners(cluster, 1, every=120)
    await at(125)
    third = Runners(cluster, 1, every=1000)
    await at(140)
    assert (old.runs, new.runs, third.runs) == ([(100, 100)], [(120, 130)], [])


@pytest.mark.parametrize(
    ("start", "lateness", "skipped"),
    [
        (70, None, None),
        (130, None, "tick {60}: a later tick"),
        (250, None, "ticks from {60} to {180}: a later tick"),
        (90, 20, "tick {60}: max_lateness is 20 s"),
        (210, 20, "ticks from {60} to {180}: max_lateness"),
    ],
)
@in_virtual_time
async def test_skipped_ticks_are_logged_at_once_by_one_runner(
    cluster, start, lateness, skipped, caplog
):
    before = Runners(cluster)
    await at(10)
    await stop(*before.tasks)
    await at(start)
    Runners(cluster, max_lateness=lateness)
    await at(start + 1)
    messages = list(caplog.messages)
    await at(400)
    assert caplog.messages == messages
    assert len(messages) == bool(skipped)
    if skipped:
        times = [datetime.fromtimestamp(EPOCH + each, UTC) for each in range(181)]
        assert messages[0].startswith(f"schedule 'x' skipped the {skipped.format(*times)}")


@in_virtual_time
async def test_a_tick_that_becomes_too_late_during_a_job_is_logged(cluster, caplog):
    runners = Runners(cluster, 1, seconds=90, max_lateness=10)
    await at(151)
    assert runners.runs == [(60, 60)]
    [message] = caplog.messages
    assert f"skipped the tick {datetime.fromtimestamp(EPOCH + 120, UTC)}" in message
    await stop(*runners.tasks)


@pytest.mark.parametrize("delay", [0, 0.103, 5])
@in_virtual_time
async def test_a_claim_with_an_unknown_outcome_runs_once(cluster, delay):
    runners = Runners(cluster, 1)
    await at(10)
    [store] = runners.stores
    deliver = store.change

    async def late(change):
        await asyncio.sleep(delay)
        await deliver(change)

    async def lose_response(change, **options):
        if not isinstance(change, Transaction):
            return await deliver(change, **options)
        store.change = deliver
        store.spawn(late(change))
        raise OutcomeUnknownError("timed out")

    store.change = lose_response
    await at(130)
    assert runners.runs == [(60, 60), (120, 120)]
    assert store.change == deliver


@in_virtual_time
async def test_run_continues_after_a_failed_or_cancelled_job(cluster, caplog):
    store, outcomes = cluster.process(), []

    async def job(tick):
        if due(tick) == 60:
            raise KeyError("broken")
        if due(tick) == 120:
            await store.delete_range("schedule/")
            await asyncio.sleep(1000)

    task = await started(store.schedule("x", every=60).run(job))
    for time in (70, 130, 190):
        await at(time)
        outcomes.append(parse_record(await store.entry(".schedules/x")).outcome)
    await store.aclose()
    await task
    assert outcomes == ["failed", "", "done"]
    assert "broken" in caplog.text


@in_virtual_time
async def test_closing_does_not_release_a_running_job(cluster):
    runners = Runners(cluster, 1, seconds=5)
    await at(61)
    await runners.latest.aclose()
    assert cluster.state.leases
    assert not runners.ticks[0].held
    await runners.tasks[0]


@pytest.mark.essential
@in_virtual_time
async def test_callers_with_skewed_clocks_share_a_period(cluster):
    async def call(time, seconds=0, wait=0):
        await at(time)
        claimer = cluster.process().schedule("x", every=60).internals
        if tick := await claimer.claim_current(Deadline(wait)):
            await asyncio.sleep(seconds)
            await claimer.finish(tick, "done")
        return tick and due(tick)

    assert await call(30) == 0
    assert await call(52) is None
    assert await asyncio.gather(call(57), call(58), call(62)) == [60, None, None]
    assert await asyncio.gather(call(119), call(123)) == [120, None]
    long = asyncio.create_task(call(180, seconds=70))
    assert await call(181, wait=None) is None
    with pytest.raises(TimeoutError):
        await call(240)
    assert await call(245, wait=None) == 240
    assert now() > 250
    await long


@in_virtual_time
async def test_misuse_is_reported(cluster):
    store = cluster.process()
    with pytest.raises(ValueError, match="max_lateness"):
        store.schedule("x", every=1, max_lateness=0)
    with pytest.raises(InvalidOperationError, match="65536"):
        await hold(store.schedule("x" * 70_000, every=1).claim())
    claim = store.schedule("x", every=1).claim()
    async with claim:
        with pytest.raises(RuntimeError, match="already in use"):
            await hold(claim)
    for value in (b"\xff", b'{"tick": 1e300}', b'{"rule": "\xff"}'):
        await store.put(".schedules/x", value)
        with pytest.raises(InvalidOperationError, match="not a schedule's record"):
            await hold(claim)
