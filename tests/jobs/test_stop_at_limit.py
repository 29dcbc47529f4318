"""``stop_at_limit`` in a process that is no worker command, and so never exits."""

import asyncio
import functools
import io
import itertools
import logging
import socket
import sys
import threading
import time

import pytest
import sentry_sdk

from clusterconsensus.jobs import Jobs, runner, thread_stop, time_limit
from clusterconsensus.jobs.running_job import current_job
from clusterconsensus.jobs.thread_stop import JobStopped
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.jobs.blocking_call import BlockingCall
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

STOP = {"time_limit": 0.05, "stop_at_limit": True}


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def soon_hanging(monkeypatch):
    monkeypatch.setattr(time_limit, "HANG_SECONDS", 0.1)


@pytest.fixture
def pass_time(monkeypatch):
    """Only calls of this advance the limit's clock, so no job is stopped before it has begun."""
    now = [time_limit.steady_seconds()]
    monkeypatch.setattr(time_limit, "steady_seconds", lambda: now[0])

    def advance():
        now[0] += 0.002

    return advance


def endless(ended, pass_time=lambda: None):
    try:
        while True:
            pass_time()
            try:  # noqa: SIM105
                time.sleep(0.002)
            except Exception:
                pass
    except BaseException as error:
        ended.append(error)
        raise


def dead_errors(job, count=1):
    until(lambda: len(job.queue.dead()) == count)
    return [each.error for each in job.queue.dead_letters()]


@pytest.mark.slow
def test_each_try_is_ended_by_an_exception_that_is_no_exception(store, caplog, pass_time):
    jobs, ended = Jobs(store, concurrency=3), []

    @jobs.queue("x", max_tries=3, backoff=0, **STOP)
    def job(value, entry):
        assert len(ended) == entry.tries - 1, "a retry has started beside its predecessor"
        endless(ended, pass_time)

    with jobs:
        job.put("a")
        assert dead_errors(job) == ["TimeoutError: the job exceeded its time limit of 0.05 s"]
        until(lambda: caplog.text.count("in endless") == 3)
    assert [isinstance(each, Exception) for each in ended] == [False] * 3
    assert "beside its predecessor" not in caplog.text


def test_tick_is_ended_and_the_next_one_runs(store, caplog):
    jobs, ended = Jobs(store), []
    jobs.schedule("x", every=1, **STOP)(lambda: endless(ended))
    with jobs:
        until(lambda: store.advance(1) and len(ended) >= 2)
    assert "exceeded its time limit of 0.05 s" in caplog.text


@pytest.mark.parametrize("is_blocking", [False, True])
def test_async_job_of_a_blocking_store_is_ended(store, monkeypatch, request, is_blocking):
    pass_time = request.getfixturevalue("pass_time") if is_blocking else None
    monkeypatch.setattr(time_limit, "HANG_SECONDS", 0.1 if is_blocking else PATIENCE)
    jobs, ended = Jobs(store), []

    @jobs.queue("x", max_tries=1, **STOP)
    async def job(value):
        if is_blocking:
            endless(ended, pass_time)
        try:
            await asyncio.Event().wait()
        except BaseException as error:
            ended.append(error)
            raise

    with jobs:
        job.put("a")
        assert "exceeded its time limit" in dead_errors(job)[0]
    expected = JobStopped if is_blocking else asyncio.CancelledError
    assert [type(each) for each in ended] == [expected]


def test_job_that_suppresses_the_exception_has_failed(store):
    jobs = Jobs(store)

    @jobs.queue("x", max_tries=1, **STOP)
    def job(value):
        with pytest.raises(JobStopped):
            endless([])

    with jobs:
        job.put("a")
        assert "exceeded its time limit" in dead_errors(job)[0]


def test_exception_is_not_lost_in_a_finalizer(store):
    class Slow:
        def __del__(self):
            time.sleep(0.2)

    jobs, ended = Jobs(store), []

    @jobs.queue("x", max_tries=1, **STOP)
    def job(value):
        Slow()
        endless(ended)

    with jobs:
        job.put("a")
        assert "exceeded its time limit" in dead_errors(job)[0]


def test_job_that_loses_its_entry_is_ended_before_its_limit(store, caplog):
    jobs, began, ended = Jobs(store), threading.Event(), []

    @jobs.queue("x", time_limit=3600, stop_at_limit=True)
    def job(value, entry):
        if entry.tries == 1:
            began.set()
            endless(ended)

    with jobs:
        job.put("a")
        assert began.wait(PATIENCE)
        store.expire_leases()
        until(lambda: ended and not job.queue.size())
    assert "hangs" not in caplog.text


def test_async_job_that_loses_its_entry_and_blocks_is_ended(store, monkeypatch):
    looks = []  # each look of the watcher takes a tenth of a second
    monkeypatch.setattr(time_limit, "steady_seconds", lambda: looks.append(0) or len(looks) / 10)
    monkeypatch.setattr(time_limit, "HELD_CHECK_SECONDS", 0.001)
    jobs, began, ended = Jobs(store), threading.Event(), []

    @jobs.queue("x", max_tries=1, time_limit=1e6, stop_at_limit=True)
    async def job(value, entry):
        try:
            began.set()
            while entry.held:
                time.sleep(0.002)  # noqa: ASYNC251
            enough = len(looks) + 1000
            while len(looks) < enough:
                time.sleep(0.002)  # noqa: ASYNC251
        finally:
            ended.append(sys.exception())

    with jobs:
        job.put("a")
        assert began.wait(PATIENCE)
        store.expire_leases()
        until(lambda: ended)
    assert isinstance(ended[0], JobStopped)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("slow", ["enter", "job", "exit"])
def test_context_is_left_wherever_the_limit_passes(store, monkeypatch, slow, is_async):
    monkeypatch.setattr(time_limit, "HANG_SECONDS", 0.02)
    monkeypatch.setattr(thread_stop, "PATIENCE_SECONDS", 0)
    events = []

    def step(name):
        events.append(name)
        if name == slow:
            attempt = current_job.get()
            until(lambda: attempt.hangs)

    class Context:
        def __enter__(self):
            step("enter")

        def __exit__(self, *details):
            step("exit")
            events.append("left")

    def work(value):
        if slow == "job":
            silent.recv(1)  # raises by itself while the stop is under way

    async def async_work(value):
        work(value)

    jobs = Jobs(store, context=Context)
    job = jobs.queue("x", max_tries=1, **STOP)(async_work if is_async else work)
    silent, other = socket.socketpair()
    with silent, other, jobs:
        silent.settimeout(0.2)
        job.put("a")
        assert "exceeded its time limit" in dead_errors(job)[0]
    assert events == ["enter", "exit", "left"]


def test_finally_clause_that_runs_at_the_limit_is_completed(store, soon_hanging, monkeypatch):
    # The clause starts the clock, or a busy machine could reach the limit before it begins.
    steady, has_begun = time_limit.steady_seconds, threading.Event()
    start = steady()
    monkeypatch.setattr(
        time_limit, "steady_seconds", lambda: steady() if has_begun.is_set() else start
    )
    monkeypatch.setattr(thread_stop, "PATIENCE_SECONDS", PATIENCE)
    jobs, ended = Jobs(store), []

    @jobs.queue("x", max_tries=1, **STOP)
    def job(value):
        try:
            attempt = current_job.get()
        finally:
            has_begun.set()
            until(lambda: attempt.hangs)
            ended.append("cleaned")
        endless(ended)

    with jobs:
        job.put("a")
        dead_errors(job)
    assert ended[0] == "cleaned"


def test_loop_that_mostly_waits_in_a_finally_clause_is_stopped(store, monkeypatch):
    monkeypatch.setattr(thread_stop, "PATIENCE_SECONDS", 0.05)
    jobs, never = Jobs(store), threading.Event()

    @jobs.queue("x", max_tries=1, **STOP)
    def job(value):
        while True:
            try:
                len(value)
            finally:
                never.wait(0.02)

    with jobs:
        job.put("a")
        assert "TimeoutError" in str(dead_errors(job))


def test_job_that_loses_its_tick_finishes_because_nothing_retries_it(store, monkeypatch):
    monkeypatch.setattr(time_limit, "HELD_CHECK_SECONDS", 0.001)
    jobs, began, finished = Jobs(store), threading.Event(), threading.Event()

    @jobs.schedule("x", every=1, time_limit=3600, stop_at_limit=True)
    def job(tick):
        if not began.is_set():
            began.set()
            until(lambda: not tick.held)
            for _ in range(100):
                time.sleep(0.001)
            finished.set()

    with jobs:
        assert began.wait(PATIENCE)
        store.expire_leases()
        assert finished.wait(PATIENCE)


def test_thread_that_stays_keeps_its_entry_while_the_queue_goes_on(
    store, soon_hanging, caplog, monkeypatch
):
    jobs, call, tries = Jobs(store), BlockingCall(monkeypatch), []

    @jobs.queue("x", backoff=0, **STOP)
    def job(value, entry):
        tries.append(value)
        if value == b"stuck" and entry.tries == 1:
            call.block_once()
            tries.append(b"went on")

    with jobs:
        stuck, later = job.put("stuck"), job.put("later")
        until(lambda: job.queue.status(later) is None)
        assert (job.queue.status(stuck), tries.count(b"stuck")) == ("taken", 1)
        assert "hangs after its time limit; it is not retried" in caplog.text
        assert "call.block_once()" in caplog.text
        call.wake()
        until(lambda: not job.queue.size())
        until(lambda: len(jobs.internals.runner.group.loops) == 1)
    assert (tries.count(b"stuck") > 1, b"went on" in tries) == (True, False)


def test_hang_after_the_store_has_closed_is_only_logged(caplog):
    attempts = []
    with BlockingTemporaryStore() as store:
        jobs = Jobs(store)
        register = jobs.queue("x", time_limit=3600, stop_at_limit=True)
        register(lambda value: attempts.append(current_job.get())).put("a")
        with jobs:
            until(lambda: attempts)
    attempts[0].report_hang(TimeoutError())
    assert "hangs after its time limit" in caplog.text


@pytest.mark.slow
def test_only_a_limited_number_of_loops_is_replaced(store, soon_hanging, monkeypatch, caplog):
    monkeypatch.setattr(runner, "MAX_HANGING", 2)
    jobs, woken = Jobs(store), threading.Event()
    # A try that is stopped before it blocks is repeated.
    job = jobs.queue("x", max_tries=1000, backoff=0, **STOP)(lambda value: woken.wait(PATIENCE))
    with jobs:
        ids = [job.put("a") for _ in range(4)]
        until(lambda: caplog.text.count("hangs after") == 3)
        assert [job.queue.status(id) for id in ids] == ["taken"] * 3 + ["waiting"]
        assert len(jobs.internals.runner.group.loops) == 3
        woken.set()
        until(lambda: not job.queue.size())


@pytest.mark.anyio
async def test_async_job_that_ignores_its_cancellation_keeps_its_entry(
    soon_hanging, monkeypatch, caplog
):
    monkeypatch.setattr("clusterconsensus.store.running.executor.CANCEL_SECONDS", 0)
    async with TemporaryStore() as store:
        jobs, woken, has_run = Jobs(store), asyncio.Event(), asyncio.Event()

        @jobs.queue("x", max_tries=1, **STOP)
        async def job(value):
            if value == b"later":
                return has_run.set()
            try:
                await woken.wait()
            except asyncio.CancelledError:
                await asyncio.shield(woken.wait())

        async with jobs, asyncio.timeout(PATIENCE):
            stuck = await job.put("stuck")
            await job.put("later")
            await has_run.wait()
            assert await job.queue.status(stuck) == "taken"
            assert "asyncio.shield(woken.wait())" in caplog.text
            woken.set()
            await store.run_until_empty(job.queue)
            assert await job.queue.status(stuck) == "dead"


@pytest.mark.anyio
async def test_loop_that_replaces_a_hanging_one_has_nothing_of_its_job(soon_hanging):
    async with TemporaryStore() as store:
        jobs, woken, users = Jobs(store), asyncio.Event(), asyncio.Queue()

        @jobs.queue("x", max_tries=1, **STOP)
        async def job(value):
            scope = sentry_sdk.get_isolation_scope()
            if value == b"later":
                return users.put_nowait(scope.apply_to_event({}, {}).get("user"))
            scope.set_user({"id": "stuck"})
            try:
                await woken.wait()
            except asyncio.CancelledError:
                await woken.wait()

        async with jobs, asyncio.timeout(PATIENCE):
            await job.put("stuck")
            await job.put("later")
            user = await users.get()
            woken.set()
    assert user is None


@pytest.mark.slow
def test_exception_harms_no_lock_log_or_later_job(store, caplog, request):
    request.addfinalizer(functools.partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(1e-4)
    caplog.set_level(logging.CRITICAL, "clusterconsensus")
    log, handler = logging.Logger("busy"), logging.StreamHandler(io.StringIO())
    log.addHandler(handler)
    jobs, numbers = Jobs(store, concurrency=4), itertools.count()

    def use_lock(number):
        with store.lock(f"lock-{number}"):
            store.put("key", "value")

    steps = [use_lock, lambda number: log.error("text"), lambda number: store.get("key")]

    @jobs.queue("x", max_tries=1, time_limit=0.02, stop_at_limit=True)
    def job(value):
        began, number = time.monotonic(), next(numbers)
        # Half of them end by themselves, at about the moment of the exception.
        while value == b"endless" or time.monotonic() < began + 0.018 + number % 5 / 1000:
            steps[number // 2 % 3](number)

    with jobs:
        for value in ["endless", "brief"] * 60:
            job.put(value)
        until(lambda: not job.queue.size())
        letters = job.queue.dead_letters(limit=1000)
        assert len(jobs.internals.runner.group.loops) >= 4
    assert len(letters) >= 60
    assert {each.error for each in letters} == {
        "TimeoutError: the job exceeded its time limit of 0.02 s"
    }
    assert handler.lock.acquire(blocking=False)
    handler.lock.release()
    for number in range(120):
        with store.lock(f"lock-{number}", timeout=PATIENCE):
            pass


def test_job_within_its_limit_leaves_no_thread(store):
    jobs = Jobs(store)
    job = jobs.queue("x", time_limit=3600, stop_at_limit=True)(lambda value: None)
    with jobs:
        job.put("a")
        until(lambda: not job.queue.size())
        until(lambda: all("limit" not in each.name for each in threading.enumerate()))
    assert not job.queue.dead()


def test_option_needs_a_limit_and_a_boolean(store):
    with pytest.raises(ValueError, match="needs a time_limit"):
        Jobs(store).queue("x", stop_at_limit=True)
    with pytest.raises(TypeError, match="True or False"):
        Jobs(store).schedule("x", every=1, time_limit=1, stop_at_limit="no")
