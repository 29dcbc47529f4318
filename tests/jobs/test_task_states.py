"""The state transitions of a task's record, also when a write fails or comes too late."""

import asyncio
import contextlib
import itertools
import json
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from clusterconsensus import (
    NoMasterError,
    OutcomeUnknownError,
    ParticipantClosedError,
    SettingsError,
)
from clusterconsensus.errors import SessionExpiredError
from clusterconsensus.jobs import Jobs, PermanentError, RetryLater, TaskFailedError, current_task
from clusterconsensus.jobs.orphaned_claims import JobReport
from clusterconsensus.jobs.running_job import HANG_SECONDS
from clusterconsensus.jobs.tasks import execution, listing, registered, store_calls
from clusterconsensus.jobs.tasks.execution import MARGIN_SECONDS, Limits, TaskTry
from clusterconsensus.jobs.tasks.records import Records, checked_json
from clusterconsensus.store import QuotaExceededError, WaitTimeoutError
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.recipes import consumer
from clusterconsensus.store.task_record import Record
from clusterconsensus.testing import BlockingTemporaryStore
from tests.jobs.virtual_tasks import app, bury, end_of, fail, keys, now, work
from tests.store.virtual import in_virtual_time, started
from tests.support.error_table import example

TIME = datetime(2030, 1, 1, tzinfo=UTC)
NEW = Record("0" * 32, "t", "default", 0, None, [1], {"key": 2}, TIME, result_ttl=60)
ERRORS = [{"cause": "OSError"}]
FAILED = replace(NEW, status="FAILED", finished_at=TIME, errors=ERRORS)


async def sleep(seconds: float):
    await asyncio.sleep(seconds)


def before_first(monkeypatch, method, action):
    """Await ``action`` before the first call of a method of ``Records``."""

    async def call(*arguments, **options):
        monkeypatch.setattr(Records, method, real)
        await action()
        return await real(*arguments, **options)

    real = getattr(Records, method)
    monkeypatch.setattr(Records, method, call)


async def rewrite(task, id, **fields):
    """Change a record as another process would."""
    records = task.internals.execution().records
    record, _ = await records.load(id)
    await records.store.put(records.key(id), replace(record, **fields).padded())


# -- records


def test_reopened_record_keeps_only_its_call_and_its_errors():
    counts = {"retries": 2, "misses": 3, "is_cancelled": True, "progress": 4}
    dead = replace(FAILED, is_abandoned=True, dead_letter="entry", **counts)
    assert dead.reopened() == replace(NEW, errors=ERRORS)
    assert replace(NEW, **counts).reopened() == replace(NEW, **counts)


def test_record_is_new_only_until_something_happens():
    changes = [{}, {"status": "CANCELLED"}, {"token": 1}, {"errors": ERRORS}]
    assert [replace(NEW, **each).is_new for each in changes] == [True, False, False, False]


def test_failed_task_can_run_again_unless_its_dead_letter_is_gone():
    changes = [{}, {"dead_letter": "entry", "is_abandoned": True}, {"dead_letter": "entry"}]
    assert [replace(FAILED, **each).can_run_again for each in changes] == [True, True, False]


def test_cause_is_the_end_of_the_last_traceback_or_its_class():
    for text, cause in [("E: x", "E: x"), ("E: old\nE: new\n", "E: new"), ("E\n", "E")]:
        error = {"traceback": text, "exception_class_path": "app.errors.E"}
        assert replace(NEW, errors=[*ERRORS, error]).cause() == cause


def test_padding_covers_a_start_and_a_brief_error_whatever_the_size_of_the_record():
    start = {"status": "RUNNING", "started_at": TIME, "worker_ids": ["host:1"], "token": 10**9}
    long = "x" * 3000
    for fields in ({}, {"args": [long]}, {"kwargs": {"key": long}}, {"errors": [{"cause": long}]}):
        record = replace(NEW, **fields)
        running = replace(record, errors=record.errors or ERRORS, **start)
        assert len(running.padded()) == len(record.padded()) < len(record.encode()) + 1500


def test_value_can_have_exactly_the_limit():
    assert checked_json("the value", "abc", 5) == '"abc"'
    with pytest.raises(ValueError, match="6 bytes of JSON exceed the limit of 5"):
        checked_json("the value", "abcd", 5)


@in_virtual_time
async def test_endings_keep_only_what_a_result_shows(cluster):
    steps, later = app(cluster)[1].internals.execution(), TIME + timedelta(seconds=5)
    steps.now = lambda: later
    cancelled = steps.cancelled(replace(FAILED, return_value=1, dead_letter="entry"))
    assert cancelled == replace(NEW, status="CANCELLED", finished_at=later, args=[], kwargs={})
    run = TaskTry(
        replace(NEW, started_at=TIME, result_ttl=0),
        1,
        steps.resolve(replace(NEW, kwargs={})),
        Mock(),
    )
    succeeded = steps.succeeded(run, object())
    assert (succeeded.first_start, succeeded.return_value) == (TIME, None)
    assert steps.started(replace(NEW, misses=3, worker_ids=["a"]), "b") == replace(
        NEW, worker_ids=["b"]
    )
    for error, is_brief in [(OSError, False), (registered.TaskAbandonedError, True)]:
        size = len(json.dumps(steps.failed(NEW, error("x" * 400)).cause()))
        assert (registered.BRIEF_BYTES // 2 < size <= registered.BRIEF_BYTES) == is_brief


@in_virtual_time
@pytest.mark.parametrize(
    ("status", "retries", "kept"), [("READY", 0, 0), ("READY", 1, 0), ("RUNNING", 1, 1)]
)
async def test_ending_counts_only_the_retries_that_have_started(cluster, status, retries, kept):
    steps = app(cluster)[1].internals.execution()
    record = replace(NEW, status=status, retries=retries)
    assert steps.cancelled(record).retries == steps.failed(record, OSError()).retries == kept


@in_virtual_time
@pytest.mark.parametrize(
    ("status", "misses", "tries"), [("RUNNING", 0, 1), ("RUNNING", 1, 2), ("READY", 1, 1)]
)
async def test_lost_try_counts_once_also_after_a_postponement(cluster, status, misses, tries):
    steps = app(cluster, max_tries=3)[1].internals.execution()
    assert steps.tries_of(replace(NEW, status=status, misses=misses), 1) == (tries, 3)


@in_virtual_time
async def test_last_try_has_no_backoff(cluster):
    steps = app(cluster, max_tries=2, backoff=60)[1].internals.execution()
    for retries, has_backoff in [(0, True), (1, False)]:
        record = replace(NEW, kwargs={}, retries=retries)
        steps.begin(run := TaskTry(record, 1, steps.resolve(record), Mock()))
        assert (run.task.delay >= 30) == has_backoff


# -- limits


def test_entry_is_released_only_after_a_limit_that_does_not_stop():
    limits = [Limits(*each, 1, 0, 0) for each in itertools.product((None, 5), (False, True))]
    assert [each.stops for each in limits] == [False, False, False, True]
    assert [each.overdue_after() for each in limits] == [None, None, 5 + MARGIN_SECONDS, None]


@in_virtual_time
@pytest.mark.parametrize(
    ("stops", "delay", "overtime"), [(False, 0, 32), (False, 9, 23), (False, 40, 0), (True, 9, 0)]
)
async def test_slow_start_shortens_only_the_overtime(cluster, monkeypatch, stops, delay, overtime):
    monkeypatch.setattr(execution, "steady_seconds", lambda: 100 + delay)
    monkeypatch.setattr(execution, "TimeLimit", limit := Mock())
    _, task = app(cluster, time_limit=8, stop_at_limit=stops)
    steps = task.internals.execution()
    run = TaskTry(NEW, 1, None, None, 100)
    steps._call(run, print, steps._limit_of(run), is_async=False)
    assert (limit.call_args.args[0], limit.call_args.kwargs["overtime"]) == (8, overtime)


@in_virtual_time
@pytest.mark.parametrize("kind", ["queue", "task"])
@pytest.mark.parametrize("seconds", [1, 3, 6])
async def test_async_job_is_reported_only_once_it_hangs(cluster, caplog, kind, seconds):
    async def stubborn(until: int):
        while now() < until:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.5)

    jobs, options = (
        Jobs(cluster.process()),
        {"time_limit": 2, "stop_at_limit": True, "max_tries": 1},
    )
    if kind == "task":
        await jobs.task(**options)(stubborn).enqueue(seconds)
    else:
        await jobs.queue("q", **options)(stubborn).put(seconds)
    await work(jobs, 7)
    hangs = [each for each in caplog.records if "hangs after its time limit" in each.message]
    assert [each.exc_info[0] for each in hangs] == [TimeoutError] * (seconds > 2 + HANG_SECONDS)
    assert all(each.message.startswith("task ") == (kind == "task") for each in hangs)


@in_virtual_time
async def test_async_task_that_ignores_a_limit_without_a_stop_loses_its_entry(cluster, caplog):
    async def stubborn():
        while now() < 45:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    jobs, task = app(cluster, stubborn, time_limit=1, ttl=2, backoff=100)
    jobs.task(time_limit=1, stop_at_limit=True)(sleep)
    result = await task.enqueue()
    async with jobs:
        await asyncio.sleep(30)
        await result.refresh()
        assert result.status == "running"
        await asyncio.sleep(14)
        await result.refresh()
        await asyncio.sleep(2)
    assert (result.status, "hangs after" in caplog.text) == ("waiting", False)


# -- failed and late writes


@in_virtual_time
@pytest.mark.parametrize("error", [NoMasterError, SessionExpiredError, QuotaExceededError])
@pytest.mark.parametrize("method", ["start", "acknowledge"])
async def test_write_is_repeated_each_second_with_one_warning(
    cluster, monkeypatch, caplog, method, error
):
    def write(*arguments, **options):
        if now() < 1.5:
            raise example(error)
        return real(*arguments, **options)

    (jobs, task), real = app(cluster, max_tries=1), getattr(Records, method)
    monkeypatch.setattr(Records, method, write)
    async with jobs:
        assert (await end_of(await task.enqueue()), round(now())) == ("succeeded", 2)
    assert caplog.text.count("is waiting for the store") == 1


@in_virtual_time
@pytest.mark.parametrize(("error", "is_held"), [(NoMasterError, False), (SettingsError, True)])
async def test_write_is_not_repeated_after_a_lost_entry_or_a_lasting_error(cluster, error, is_held):
    steps = app(cluster)[1].internals.execution()
    with pytest.raises(error):
        await steps._while_held(Mock(held=is_held), Mock(side_effect=[example(error)]))


@in_virtual_time
@pytest.mark.parametrize("fields", [{"token": 10**6}, {"status": "READY"}, None], ids=str)
@pytest.mark.parametrize("fails", [False, True])
async def test_try_writes_nothing_after_its_record_was_taken_over(cluster, caplog, fields, fails):
    async def slow():
        await asyncio.sleep(1)
        current_task().report("stale")
        await asyncio.sleep(1)
        if fails:
            raise OSError

    jobs, task = app(cluster, slow, backoff=60)
    id = (await task.enqueue()).id
    async with jobs:
        await asyncio.sleep(0.5)
        await (
            rewrite(task, id, **fields) if fields else jobs.store.delete(f"jobs-tasks/results/{id}")
        )
        before = (await jobs.store.range("jobs-tasks/")).kvs
        await asyncio.sleep(2)
    assert (await jobs.store.range("jobs-tasks/")).kvs == before
    assert ("is dropped: its entry was lost" in caplog.text) != fails


@in_virtual_time
@pytest.mark.parametrize(
    "fields",
    [{"token": 10**6}, {"status": "SUCCESSFUL", "finished_at": TIME}],
    ids=["newer", "ended"],
)
async def test_task_is_not_started_if_a_newer_try_or_an_end_comes_first(
    cluster, monkeypatch, fields
):
    jobs, task = app(cluster, sleep)
    id = (await task.enqueue(60)).id
    before_first(monkeypatch, "start", lambda: rewrite(task, id, **fields))
    await work(jobs)
    assert await task.queue.size() == 0


@in_virtual_time
async def test_cancelled_task_does_not_start_although_its_first_end_is_refused(
    cluster, monkeypatch
):
    jobs, task = app(cluster)
    await rewrite(task, id := (await task.enqueue()).id, is_cancelled=True)
    before_first(monkeypatch, "acknowledge", lambda: rewrite(task, id))
    await work(jobs)
    assert (await jobs.get_result(id)).status == "cancelled"


@in_virtual_time
@pytest.mark.parametrize(("method", "delay"), [("finish", 60), ("write", 0)])
async def test_cancel_is_repeated_if_the_record_changes(cluster, monkeypatch, method, delay):
    async def attentive():
        current_task().report("old")
        await asyncio.sleep(2)
        current_task().report(current_task().is_cancelled)
        await asyncio.sleep(2)

    jobs, task = app(cluster, attentive)
    result = await task.using(delay=delay).enqueue()
    async with jobs:
        await asyncio.sleep(1)
        before_first(monkeypatch, method, lambda: rewrite(task, result.id))
        assert (await result.cancel(), result.status) == (
            (True, "cancelled") if delay else (False, "running")
        )
        cluster.reset_counts()
        assert (await result.cancel(), cluster.changes) == (bool(delay), [])
        await asyncio.sleep(2)
        assert (await jobs.get_result(result.id)).progress is (None if delay else True)
        with pytest.raises(TaskFailedError, match="was cancelled"):
            await result.wait()
    assert (await keys(jobs), await task.queue.size()) == (["results"], 0)
    await jobs.store.delete_range("jobs-tasks/")
    assert await result.cancel() is False


@in_virtual_time
async def test_failure_becomes_a_dead_letter_only_after_its_entry_has_left(cluster):
    _, task = app(cluster)
    id = (await task.enqueue()).id
    await rewrite(task, id, status="FAILED", finished_at=TIME, errors=ERRORS)
    await task.internals.execution().records.close("default", id)
    assert not await task.queue.dead_letters()


@in_virtual_time
async def test_outcome_whose_response_was_lost_is_closed_and_logged(cluster, monkeypatch, caplog):
    async def unanswered(records, record, revision, entry):
        if await records.finish(record, revision):
            raise example(OutcomeUnknownError)

    caplog.set_level("INFO", "clusterconsensus.jobs.finished")
    monkeypatch.setattr(Records, "acknowledge", unanswered)
    jobs, task = app(cluster)
    await task.enqueue()
    await work(jobs, 2)
    assert (await keys(jobs), caplog.text.count("succeeded in")) == (["results"], 1)


@in_virtual_time
async def test_task_that_an_old_client_requeued_is_waiting_and_can_be_cancelled(cluster):
    jobs, task = app(cluster)
    result = await task.enqueue()
    await jobs.store.delete_range("jobs-tasks/unfinished/")
    with contextlib.suppress(OSError):
        async with task.queue.take() as entry:
            ending = {"status": "FAILED", "finished_at": TIME, "is_abandoned": True}
            await rewrite(task, result.id, dead_letter=entry.id, **ending)
            await result.refresh()
            raise OSError
    assert (result.status, await result.cancel(), await task.queue.size()) == ("waiting", True, 0)


@in_virtual_time
async def test_read_that_misses_the_progress_of_an_ending_task_gets_its_end(cluster):
    async def get(key):
        if b"/progress/" in key:
            await asyncio.sleep(2)
        return await cluster.process().get(key)

    (jobs, task), (reader, _) = app(cluster, sleep), app(cluster)
    reader.store.get, result = get, await task.enqueue(2)
    async with jobs:
        await asyncio.sleep(1)
        assert (await reader.get_result(result.id)).status == "succeeded"


def test_crash_of_a_task_whose_record_has_expired_is_left_to_its_queue():
    with BlockingTemporaryStore() as store:
        steps = Jobs(store).task(sleep).internals.execution()
        assert steps.fail_blocked(JobReport("task", "", id=NEW.id), TimeoutError()) is False


@in_virtual_time
async def test_error_that_follows_the_loss_of_its_entry_does_not_fail_a_task(cluster):
    async def interrupted():
        try:
            await asyncio.sleep(3)
        except asyncio.CancelledError:
            raise PermanentError("interrupted") from None

    jobs, task = app(cluster, interrupted, ttl=2, concurrency=1)
    result = await task.enqueue()
    async with jobs:
        await asyncio.sleep(0.5)
        [claim] = (await jobs.store.range(task.queue.claims)).kvs
        await cluster.apply(RevokeLease(claim.lease))
        assert await end_of(result) == "succeeded"


@in_virtual_time
async def test_task_that_ends_during_a_stop_logs_no_error(cluster, caplog):
    jobs = Jobs(cluster.process(), grace=5)
    result = await jobs.task(sleep).enqueue(2)
    await work(jobs)
    assert (await end_of(result), caplog.messages) == ("succeeded", [])


@in_virtual_time
@pytest.mark.parametrize("unique", [None, "key"])
async def test_urgent_task_precedes_one_that_was_claimed_ahead(cluster, monkeypatch, unique):
    monkeypatch.setattr(consumer, "PAUSE_SECONDS", 1)
    _, task = app(cluster)
    await task.enqueue_many([()] * (consumer.LOOP_LENGTH + 3))
    for _ in range(consumer.LOOP_LENGTH + 2):
        async with task.queue.take():
            pass
    urgent = await task.using(priority=0, unique=unique).enqueue()
    async with task.queue.take() as entry:
        assert entry.value.id == urgent.id


@in_virtual_time
@pytest.mark.parametrize("record", ["no JSON", "7"])
async def test_task_with_a_corrupt_record_can_be_cleared(cluster, record):
    jobs, task = app(cluster)
    await jobs.store.put(f"jobs-tasks/results/{(await task.enqueue()).id}", record)
    assert await task.queue.clear() == 1


# -- what users are told


@in_virtual_time
async def test_listing_shows_the_reason_of_a_postponement_and_of_a_timeout(cluster, caplog):
    (jobs, task), older = app(cluster, sleep, time_limit=1, max_tries=1), Jobs(cluster.process())
    older.task(fail)
    await task.enqueue(seconds=60)
    await work(older, 0.5)
    [waiting] = await older.results("waiting")
    assert (waiting.args, waiting.kwargs) == ((), {"seconds": 60})
    assert ("has no task 't'" in waiting.error, "is postponed" in caplog.text) == (True, True)
    await work(jobs, 3)
    [failed] = await older.results("failed")
    assert failed.error == "TimeoutError: the task exceeded its time limit of 1 s"


@in_virtual_time
async def test_wait_ends_at_once_when_a_new_task_is_cancelled(cluster):
    _, task = app(cluster)
    waiting = await started(end_of(result := await task.enqueue()))
    await rewrite(task, result.id, status="CANCELLED", finished_at=TIME)
    assert await asyncio.wait_for(waiting, 1) == "cancelled"


@in_virtual_time
async def test_each_failed_try_is_logged_with_its_number_and_traceback(cluster, caplog):
    async def broken():
        raise errors.pop(0)

    errors = [
        OSError("first"),
        RetryLater(timedelta(seconds=1)),
        OSError("second"),
        OSError("last"),
    ]
    jobs, task = app(cluster, broken, max_tries=3, backoff=1)
    result = await task.enqueue()
    await work(jobs, 6)
    await result.refresh()
    found = [(x.message[:5], str(x.exc_info[1])) for x in caplog.records if x.levelname == "ERROR"]
    assert found == [("try 1", "first"), ("try 2", "second"), ("task ", "last")]
    [letter] = await task.queue.dead_letters()
    assert (letter.tries, letter.error, letter.time) == (3, "OSError: last", result.finished_at)
    assert letter.host


@in_virtual_time
async def test_task_without_an_entry_gets_its_own_reason_and_is_logged_once(cluster, caplog):
    jobs, task = app(cluster)
    cleared = await task.enqueue()
    await jobs.store.delete_range(task.queue.entries)
    buried = await task.enqueue()
    await bury(task)
    [listed] = await jobs.results("failed")
    assert ("crashed" in listed.error, listed.finished_at.year > 2020) == (True, True)
    for result, reason in [(cleared, "cancelled, cleared or discarded"), (buried, "after 1 tries")]:
        caplog.clear()
        await asyncio.gather(result.refresh(), result.refresh())
        assert (reason in result.error, caplog.text.count("has failed")) == (True, 1)
    assert (cleared.args, buried.args) == (None, ())


@in_virtual_time
async def test_timeout_of_a_wait_names_an_outage(cluster):
    jobs, task = app(cluster)
    result = await task.using(delay=60).enqueue()
    jobs.store.is_partitioned, jobs.store.ask_all = True, Mock(wraps=jobs.store.ask_all)
    with pytest.raises(WaitTimeoutError, match="seen waiting; the store had failed: partitioned"):
        await result.wait(3)
    assert jobs.store.ask_all.call_count < 10


@in_virtual_time
async def test_running_task_is_listed_behind_a_whole_batch_of_backoffs(cluster, monkeypatch):
    monkeypatch.setattr(listing, "CLAIMS_BATCH", 2)
    jobs, task = app(cluster, sleep)
    await task.using(priority=0).enqueue(0)
    await bury(task)
    await task.using(priority=1, delay=60).enqueue_many([(0,)] * 3)
    running = await task.enqueue(60)
    async with jobs:
        await asyncio.sleep(1)
        assert [each.id for each in await jobs.results("running")] == [running.id]


@pytest.mark.parametrize("loop", [None, Mock(is_running=lambda: False)])
def test_thread_that_outlives_the_event_loop_gets_an_error(loop):
    with pytest.raises(ParticipantClosedError, match="event loop of the store has ended"):
        store_calls.drive(store_calls.StoreCalls(object(), loop).done(call := fail()))
    assert call.cr_frame is None


def test_thread_pauses_without_an_event_loop_and_cannot_await(monkeypatch):
    monkeypatch.setattr(store_calls, "time", clock := Mock())
    store_calls.drive(store_calls.StoreCalls(object()).pause(3))
    clock.sleep.assert_called_once_with(3)
    with pytest.raises(RuntimeError, match="suspended outside an event loop"):
        store_calls.drive(asyncio.sleep(0))
