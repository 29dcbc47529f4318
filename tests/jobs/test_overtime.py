"""A job that passes its time limit keeps its claim during an overtime, and can still succeed."""

import asyncio
import sys
import threading

import pytest

from clusterconsensus.jobs import Jobs, TaskFailedError, functions
from clusterconsensus.jobs.tasks import execution
from clusterconsensus.store import Entry
from clusterconsensus.store.running.executor import overtime_after
from clusterconsensus.testing import BlockingTemporaryStore
from tests.jobs.overtime import set_overtime
from tests.jobs.processes import Site
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

LIMIT = 0.5
"""It must not pass before a function has begun, even on a loaded machine."""


@pytest.fixture
def jobs(monkeypatch):
    monkeypatch.setattr(execution, "MARGIN_SECONDS", 0.01)
    monkeypatch.setattr(functions, "HELD_CHECK_SECONDS", 0.005)
    with BlockingTemporaryStore() as store:
        yield Jobs(store, grace=PATIENCE)


@pytest.fixture
def release():
    yield (event := threading.Event())
    event.set()


def test_overtime_is_four_limits_and_at_least_30_seconds():
    assert [overtime_after(limit) for limit in (1, 60)] == [30, 240]


@pytest.mark.essential
@pytest.mark.parametrize("is_async", [False, True])
def test_slow_task_succeeds_in_its_first_try_and_delays_no_other(jobs, release, caplog, is_async):
    def slow():
        tries.append(1)
        return release.wait(PATIENCE)

    async def blocks_its_loop():
        return slow()

    tries = []
    task = jobs.task(time_limit=LIMIT, backoff=0)(blocks_its_loop if is_async else slow)
    other = jobs.task(name="other")(lambda: None)
    result = task.enqueue()
    with jobs:
        for _ in range(2):  # a retry would come before the second one
            other.enqueue().wait(PATIENCE)
        result.refresh()
        assert result.status == "running"
        release.set()
        assert (result.wait(PATIENCE), result.tries, tries) == (True, 1, [1])
        runner = jobs.internals.runner
        until(lambda: len(runner.group.loops) == 2)  # one for the queue, and one for the sweep
    assert is_async or "in slow" in caplog.text


@pytest.mark.essential
def test_task_that_outlasts_its_overtime_is_retried(jobs, release, monkeypatch):
    set_overtime(monkeypatch, 0.05)

    @jobs.task(time_limit=LIMIT, backoff=0)
    def hangs_once():
        tries.append(1)
        return len(tries) > 1 or release.wait(PATIENCE)

    tries = []
    result = hangs_once.enqueue()
    with jobs:
        assert (result.wait(PATIENCE), result.tries) == (True, 2)


@pytest.mark.essential
@pytest.mark.parametrize("finishes", [False, True])
@pytest.mark.parametrize(("reads_held", "expected"), [(False, [1]), (True, [1, 2])])
def test_late_job_succeeds_unless_it_has_seen_that_it_must_stop(
    jobs, caplog, reads_held, expected, finishes
):
    @jobs.queue("imports", time_limit=LIMIT, backoff=0)
    def work(name: str, entry: Entry[str]):
        tries.append(entry.tries)
        if entry.tries == 1:
            until(lambda: "is overdue" in caplog.text)
            seen.append(reads_held and entry.held)
            if finishes:
                work.queue.finish(entry, "done", "", revision=0)

    tries = []
    seen = []
    work.put("prices")
    with jobs:
        until(lambda: not work.queue.size())
    assert (tries, seen) == (expected, [False])
    assert (jobs.store.get("done") is not None) == (finishes and not reads_held)


@pytest.mark.essential
def test_overdue_tick_excludes_later_ticks_of_all_runners(jobs, release, caplog):
    def report():
        runs.append(release.is_set())
        release.wait(PATIENCE)

    runs = []
    other = Jobs(jobs.store)
    clock = []
    for each in (jobs, other):
        each.schedule("report", every=0.01, time_limit=LIMIT)(report)
    jobs.schedule("clock", every=0.01)(lambda: clock.append(1))
    with jobs, other:
        until(lambda: "is overdue" in caplog.text)
        clock.clear()
        until(lambda: len(clock) > 5)
        release.set()
        until(lambda: len(runs) > 1)
    assert runs[:2] == [False, True]


@pytest.mark.slow
def test_tick_that_a_stop_interrupts_is_not_repeated(jobs, release):
    jobs, ticks = Jobs(jobs.store, grace=0), []

    @jobs.schedule("salaries", every=0.05, ttl=1)
    def pay(tick):
        ticks.append(tick.time)
        release.wait(PATIENCE)

    with jobs:
        until(lambda: ticks)
    release.set()
    with jobs:
        until(lambda: len(ticks) > 2)
    assert ticks == sorted(set(ticks))


@pytest.mark.essential
@pytest.mark.parametrize("is_task", [False, True])
def test_only_try_that_a_stop_interrupts_in_its_overtime_is_not_repeated(jobs, release, is_task):
    def pay(order: str):
        payments.append(order)
        if order == "first":
            release.wait(PATIENCE)

    payments = []
    jobs = Jobs(jobs.store, grace=0)
    options = {"time_limit": LIMIT, "max_tries": 1}
    job = jobs.task(**options)(pay) if is_task else jobs.queue("payments", **options)(pay)
    send = job.enqueue if is_task else job.put
    with jobs:
        for order in ("first", "second"):  # a second loop starts when the overtime begins
            send(order)
        until(lambda: len(payments) == 2 and job.queue.size() == 1)
    jobs.store.run_until_empty(job)
    assert (payments, len(job.queue.dead_letters())) == (["first", "second"], 1)


def test_async_task_in_a_thread_is_cancelled_at_its_limit(jobs):
    @jobs.task(time_limit=LIMIT, max_tries=1)
    async def sleep():
        await asyncio.sleep(1000)

    with jobs, pytest.raises(TaskFailedError, match=r"exceeded its time limit of 0\.5 s"):
        sleep.enqueue().wait(PATIENCE)


PROGRAM = """
import os, time
from clusterconsensus.jobs import Jobs, current_task
from clusterconsensus.sync import StoreClient

jobs = Jobs(StoreClient([{address!r}]), grace={grace})

@jobs.task(name="slow", time_limit=0.1, max_tries=2, backoff=0)
def slow():
    with open("tries", "a") as file:
        print(os.getpid(), file=file)
    while not os.path.exists("release"):
        with open("steps", "a") as file:
            print(current_task().tries, file=file)
        time.sleep(0.02)

@jobs.task(name="other")
def other(): ...
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.address = address
        site.slow, site.other = (
            Jobs(store).task(name=name)(lambda: None) for name in ("slow", "other")
        )
        yield site


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs --processes")
@pytest.mark.parametrize("options", [("--threads", "1"), ("--processes", "2")])
def test_worker_lets_a_slow_task_succeed_and_keeps_running(site, options):
    site.write("shop.py", PROGRAM.format(address=site.address, grace=60))
    result = site.slow.enqueue()
    site.worker("shop", *options)
    until(lambda: len(site.lines("steps")) > 75)  # beyond the limit and its margin
    site.other.enqueue().wait(PATIENCE)
    site.write("release", "")
    result.wait(PATIENCE)
    assert (result.tries, len(site.lines("tries"))) == (1, 1)
    site.other.enqueue().wait(PATIENCE)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs --processes")
def test_process_of_a_hung_task_is_killed_before_the_retry(site):
    site.write("shop.py", PROGRAM.format(address=site.address, grace=0.5))
    result = site.slow.enqueue()
    site.worker("shop", "--processes", "2")
    with pytest.raises(TaskFailedError, match=r"the task exceeded its time limit of 0\.1 s"):
        result.wait(2 * PATIENCE)
    steps = site.lines("steps")
    assert (steps, set(steps), result.tries) == (sorted(steps), {"1", "2"}, 2)
