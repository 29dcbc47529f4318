"""Alerts and findings for queues and schedules begin and end with their causes."""

import asyncio
from itertools import batched

import pytest

from clusterconsensus.monitoring import job_health, queue_metrics
from clusterconsensus.monitoring.job_health import REQUEUE, START_RUNNER
from clusterconsensus.store.model.operations import Put
from clusterconsensus.testing import TemporaryStore
from tests.monitoring.alerts import problems
from tests.store.virtual import stop
from tests.support.patience import PATIENCE


@pytest.mark.slow
@pytest.mark.parametrize("queue_names", [True, False])
def test_an_entry_that_stays_ready_raises_an_alert(queue_names):
    async def main():
        async with TemporaryStore() as store:
            queues = [store.queue(name) for name in "abcd"]
            for queue in queues:
                await queue.put("", delay=1000)
            await store.advance(1200)
            assert await problems(store, queue_names) == ([], [])
            await store.advance(200)
            assert await problems(store, queue_names) == (
                ["QueueEntriesWait"],
                [
                    "entries have waited for over 5 minutes in queues 'a', 'b', 'c' and 1 more. "
                    "Start more consumers"
                ],
            )
            for queue in queues:
                await store.run_until_empty(queue, repr)
            assert await problems(store, queue_names) == ([], [])

    asyncio.run(main())


@pytest.mark.slow
def test_a_failed_or_overdue_schedule_raises_an_alert():
    async def job(tick):
        if tick.previous is None:
            raise KeyError

    async def main():
        async with TemporaryStore() as store:
            schedule = store.schedule("report", cron="@yearly")
            year = (await store.advance(0)).replace(month=1, day=1, hour=0, minute=0, second=0)
            runner = asyncio.create_task(schedule.run(job))
            await store.advance(0)
            assert await problems(store) == ([], [])
            await store.advance(year.replace(year=year.year + 1))
            text = (
                "the latest run of schedule 'report' did not succeed. Check the log of its runner"
            )
            assert await problems(store) == (["ScheduleFailed"], [text])
            await store.advance(year.replace(year=year.year + 2))
            await stop(runner)
            await store.advance(year.replace(year=year.year + 3, minute=3))
            assert await problems(store) == ([], [])
            await store.advance(180)
            text = f"a tick of schedule 'report' is overdue by more than 5 minutes. {START_RUNNER}"
            assert await problems(store) == (["ScheduleOverdue"], [text])
            async with schedule.claim():
                assert await problems(store) == ([], [])

    asyncio.run(main())


@pytest.mark.essential
def test_problems_beyond_the_first_queues_and_schedules_are_found(monkeypatch):
    async def put(store, keys, value):
        for some in batched(keys, 100, strict=False):
            await store.transaction([], [Put(key, value) for key in some])

    async def main():
        async with TemporaryStore() as store:
            monkeypatch.setattr(job_health, "SCAN_SECONDS", PATIENCE)
            monkeypatch.setattr(job_health, "MAX_ROWS", 200)
            await put(store, [b"queue/a%d/entries/1" % n for n in range(520)], b"")
            await put(store, [b".schedules/a%d" % n for n in range(520)], b"{}")
            assert await problems(store) == (["JobMetricsIncomplete"], [])

            await put(store, [b"queue/z%02d/dead/1" % n for n in range(24)], b"")
            await put(store, [b".schedules/z"], b'{"outcome": "failed"}')
            assert (await problems(store))[1] == [
                f"dead letters in queues 'z00', 'z01', 'z02' and 21 more. {REQUEUE}",
                "the latest run of schedule 'z' did not succeed. Check the log of its runner",
            ]

            monkeypatch.setattr(job_health, "SCAN_SECONDS", 0)
            await put(store, [b"queue/a/dead/1"], b"")
            _, [dead, queues, schedules] = await problems(store)
            assert "dead letters in queue 'a'" in dead
            assert "too many queues to check them all" in queues
            assert "too many schedules to check them all" in schedules

    asyncio.run(main())


@pytest.mark.parametrize(("factor", "is_shared"), [(0, False), (1e9, True)])
def test_viewers_share_a_long_scan_until_the_next_one_is_due(monkeypatch, factor, is_shared):
    async def main():
        async with TemporaryStore() as store:
            await store.transaction([], [Put(b"queue/%d/entries/1" % n) for n in range(99)])
            await store.put("queue/z/dead/1", "")
            status = store.participant.status()
            health = job_health.JobHealth(store.participant)
            first, second = await asyncio.gather(health.findings(status), health.findings(status))
            assert "dead letters" in first[0].text
            assert (first is second) == is_shared
            await store.delete("queue/z/dead/1")
            assert await health.findings(status) == (first if is_shared else [])

    monkeypatch.setattr(queue_metrics, "MAX_SCANNED", 1)
    monkeypatch.setattr(job_health, "SCAN_SECONDS", PATIENCE)
    monkeypatch.setattr(job_health, "SCAN_INTERVAL_FACTOR", factor)
    asyncio.run(main())
