"""Alerts and findings for queues and schedules begin and end with their causes."""

import asyncio

import pytest

from clusterconsensus.monitoring.job_health import START_RUNNER
from clusterconsensus.testing import TemporaryStore
from tests.monitoring.alerts import problems
from tests.store.virtual import stop


@pytest.mark.slow
@pytest.mark.parametrize("queue_names", [True, False])
def test_an_entry_that_stays_ready_raises_an_alert(queue_names):
    async def main():
        async with TemporaryStore() as store:
            queues = [store.queue(name) for name in "abcd"]
            for queue in queues:
                await queue.put("", delay=1000)
            await store.advance(1200)
            assert problems(store, queue_names) == ([], [])
            await store.advance(200)
            assert problems(store, queue_names) == (
                ["QueueEntriesWait"],
                [
                    "entries have waited for over 5 minutes in queues 'a', 'b', 'c' and 1 more. "
                    "Start more consumers"
                ],
            )
            for queue in queues:
                await store.run_until_empty(queue, repr)
            assert problems(store, queue_names) == ([], [])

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
            assert problems(store) == ([], [])
            await store.advance(year.replace(year=year.year + 1))
            text = (
                "the latest run of schedule 'report' did not succeed. Check the log of its runner"
            )
            assert problems(store) == (["ScheduleFailed"], [text])
            await store.advance(year.replace(year=year.year + 2))
            await stop(runner)
            await store.advance(year.replace(year=year.year + 3, minute=3))
            assert problems(store) == ([], [])
            await store.advance(180)
            text = f"a tick of schedule 'report' is overdue by more than 5 minutes. {START_RUNNER}"
            assert problems(store) == (["ScheduleOverdue"], [text])
            async with schedule.claim():
                assert problems(store) == ([], [])

    asyncio.run(main())
