"""Retries, time limits and schedules of tasks, and the command that reruns the failed ones."""

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from importlib import import_module

import pytest
from django.core.management import CommandError
from django.test import override_settings

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.jobs.tasks.store_calls import drive
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from tests.django_backends import task_app
from tests.django_backends.task_app import (
    DAILY,
    MODULE,
    QUEUE,
    backend,
    configured,
    failed_command,
    failing,
    next_night,
    refreshed,
    registered,
    work,
)
from tests.jobs.overtime import set_overtime
from tests.support.patience import BUSY, PATIENCE
from tests.sync.helpers import until

app, own_settings, signalled = task_app.app, task_app.own_settings, task_app.signalled

TASKS = "clusterconsensus.django.tasks"


# -- MAX_ATTEMPTS


@pytest.mark.slow
@pytest.mark.parametrize(("failures", "status"), [(3, "SUCCESSFUL"), (4, "FAILED")])
@pytest.mark.parametrize("max_tries", [1, 8])
def test_task_gets_all_its_attempts_whatever_max_tries_is(
    app, signalled, max_tries, failures, status
):
    with configured(MAX_ATTEMPTS=4, MAX_TRIES=max_tries):
        result = failing(app, failures)
        work(app)
    assert (refreshed(result).status, result.attempts, len(result.errors)) == (status, 4, failures)
    assert [each for _, each in signalled] == ["READY", *["RUNNING"] * 4, status]
    queue = app.store.queue(QUEUE)
    assert (queue.size(), len(queue.dead())) == (0, status == "FAILED")


def test_failed_attempt_shows_its_error_during_the_backoff(app, caplog):
    with configured(MAX_ATTEMPTS=2), backend(app).jobs(["default"]):
        result = failing(app, 1)
        until(lambda: "no luck 1" in caplog.text)
        assert "no luck 1" in refreshed(result).errors[0].traceback
        assert result.status != "FAILED"
        app.store.advance(2)
        until(lambda: refreshed(result).status == "SUCCESSFUL")


@pytest.mark.slow
def test_tries_of_a_worker_that_lacks_the_task_use_up_no_attempt(app, monkeypatch, caplog):
    def import_task(path):
        if next(lacks, False):
            raise ImportError(path)
        return app.call_hook

    with configured(MAX_ATTEMPTS=2, MAX_TRIES=3):
        result, lacks = failing(app, 1), iter([True, True])
        monkeypatch.setattr(f"{TASKS}.results.import_task", import_task)
        work(app)
    assert refreshed(result).return_value == 2
    name = f"task {result.id} ('{MODULE}.call_hook')"
    assert caplog.text.count(f"{name} was not imported: ImportError") == 2
    assert caplog.text.count(f"{name} will be retried after ValueError('no luck 1')") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("max_tries", "deaths", "status"),
    [(1, 1, "FAILED"), (2, 2, "SUCCESSFUL"), (4, 3, "SUCCESSFUL"), (4, 4, "FAILED")],
)
def test_deaths_count_towards_max_tries_and_not_towards_the_attempts(
    app, signalled, max_tries, deaths, status
):
    def hook(context):
        if 1 < context.attempt <= 1 + deaths:
            app.store.expire_leases()
        if context.attempt <= 1 + deaths:
            raise ValueError("no luck")

    app.hook = hook
    with configured(MAX_ATTEMPTS=100, MAX_TRIES=max_tries), backend(app).jobs(["default"]):
        result = app.call_hook.enqueue()
        until(lambda: not app.store.queue(QUEUE).size())
    assert (refreshed(result).status, signalled[-1][1]) == (status, status)
    assert result.attempts == 1 + deaths + (status == "SUCCESSFUL")
    assert ("TaskAbandonedError" in result.errors[-1].traceback) == (status == "FAILED")


@pytest.mark.parametrize("max_tries", [1, 3])
def test_task_that_no_worker_imports_gets_max_tries_whatever_its_attempts_are(
    app, monkeypatch, max_tries
):
    with configured(MAX_ATTEMPTS=20, MAX_TRIES=max_tries):
        result = app.echo.enqueue()
        with monkeypatch.context() as old_version:
            old_version.setattr(app, "echo", app.plain)
            work(app)
    [error] = refreshed(result).errors
    assert f"in {max_tries} tries: ImportError" in error.traceback


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [True, False])
def test_task_is_abandoned_once_despite_a_timeout_and_can_be_rerun(app, monkeypatch, is_applied):
    async def time_out(*arguments, **options):
        monkeypatch.setattr(kind, "acknowledge", write)
        if is_applied:
            await write(*arguments, **options)
        raise OutcomeUnknownError("timed out")

    def die(context):
        if context.attempt == 1:
            app.store.expire_leases()
            raise ValueError("interrupted")

    kind = type(backend(app)._records())
    app.hook, write = die, kind.acknowledge
    monkeypatch.setattr(kind, "acknowledge", time_out)
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.RETRY_SECONDS", 0.01)
    with configured(MAX_ATTEMPTS=3, MAX_TRIES=1), backend(app).jobs(["default"]):
        result = app.call_hook.enqueue()
        until(lambda: not app.store.queue(QUEUE).size())
        assert (refreshed(result).status, len(result.errors)) == ("FAILED", 1)
        failed_command("--retry-all")
        until(lambda: refreshed(result).status == "SUCCESSFUL")


def test_invalid_return_value_is_not_retried(app):
    app.hook = lambda context: {1}
    with configured(MAX_ATTEMPTS=3):
        result = app.call_hook.enqueue()
        work(app)
    assert (refreshed(result).status, result.attempts) == ("FAILED", 1)


@pytest.mark.slow
def test_oldest_errors_make_room_in_the_record(app):
    with configured(MAX_ATTEMPTS=8):
        result = failing(app, 8, "😀" * 30_000)
        work(app)
    [error] = refreshed(result).errors
    assert (result.attempts, error.traceback[-4:]) == (8, "😀 8\n")


# -- TIME_LIMIT


@pytest.mark.slow
@pytest.mark.parametrize(("attempts", "has_old_member"), [(1, False), (2, False), (1, True)])
def test_hung_task_fails_each_attempt_frees_its_queue_and_changes_nothing_later(
    app, signalled, caplog, monkeypatch, attempts, has_old_member
):
    def call_supplier(context):
        return woken.wait(PATIENCE)

    if has_old_member:
        monkeypatch.setattr(f"{TASKS}.records.Records.acknowledge", task_app.refuse)
    set_overtime(monkeypatch)
    app.hook, woken = call_supplier, threading.Event()
    with configured(TIME_LIMIT=0.2 * BUSY, MAX_ATTEMPTS=attempts), backend(app).jobs(["default"]):
        hung, later = app.call_hook.enqueue(), app.echo.enqueue()
        until(lambda: refreshed(later).is_finished and refreshed(hung).is_finished)
        until(lambda: caplog.text.count("its thread is still running") == attempts)
        before = app.store.range("django-tasks:default/results/").kvs
        woken.set()
        until(lambda: caplog.text.count("a job ended after") == attempts)
        assert app.store.range("django-tasks:default/results/").kvs == before
        until(lambda: not app.store.queue(QUEUE).size())
    assert (hung.status, hung.attempts, later.status) == ("FAILED", attempts, "SUCCESSFUL")
    assert [each.exception_class for each in hung.errors] == [TimeoutError] * attempts
    assert "in call_supplier" in hung.errors[0].traceback
    assert [each for _, each in signalled].count("FAILED") == 1


@pytest.mark.slow
def test_async_task_is_cancelled_at_the_limit_of_each_attempt(app, caplog):
    with configured(TIME_LIMIT=0.05, MAX_ATTEMPTS=2):
        result = app.wait_for_ever.enqueue()
        work(app)
    until(lambda: app.calls == ["waiting", "cancelled"] * 2)
    assert (refreshed(result).status, len(result.errors)) == ("FAILED", 2)
    assert result.errors[1].traceback.endswith("exceeded its TIME_LIMIT of 0.05 s\n")
    assert f"{result.id} ('{MODULE}.wait_for_ever') will be retried after Timeout" in caplog.text


@pytest.mark.slow
def test_task_that_returns_in_its_overtime_has_succeeded(app, caplog):
    app.hook = lambda context: until(lambda: "is overdue" in caplog.text)
    with configured(TIME_LIMIT=0.05, MAX_ATTEMPTS=2):
        result = app.call_hook.enqueue()
        work(app)
    assert (refreshed(result).status, result.attempts, result.errors) == ("SUCCESSFUL", 1, [])


@pytest.mark.slow
def test_task_that_returns_just_after_its_overtime_has_failed_that_attempt(app, monkeypatch):
    set_overtime(monkeypatch)

    def hook(context):
        until(lambda: refreshed(context.task_result).errors or context.attempt > 1)
        return context.attempt

    app.hook = hook
    with configured(TIME_LIMIT=0.2 * BUSY, MAX_ATTEMPTS=2):
        result = app.call_hook.enqueue()
        work(app)
    assert (refreshed(result).return_value, len(result.errors)) == (2, 1)


@pytest.mark.slow
def test_hang_after_a_slow_start_is_recorded_before_the_entry_is_released(app, monkeypatch):
    set_overtime(monkeypatch, 2 * BUSY)

    def start_slowly(**kwargs):
        woken.wait(1.5 * BUSY)

    app.hook, woken = lambda context: woken.wait(PATIENCE), threading.Event()
    app.framework.signals.task_started.connect(start_slowly)
    with configured(TIME_LIMIT=0.5, MAX_TRIES=1), backend(app).jobs(["default"]):
        result = app.call_hook.enqueue()
        until(lambda: refreshed(result).is_finished)
        woken.set()
    app.framework.signals.task_started.disconnect(start_slowly)
    assert [each.exception_class for each in result.errors] == [TimeoutError]


def test_task_within_its_limit_leaves_no_timer(app):
    with configured(TIME_LIMIT=3600):
        result = app.echo.enqueue()
        work(app)
    assert refreshed(result).status == "SUCCESSFUL"
    until(lambda: all(getattr(each, "interval", 0) != 3600 for each in threading.enumerate()))


# -- SCHEDULES


@pytest.mark.slow
def test_each_tick_in_the_projects_time_zone_enqueues_once_with_two_workers(app, signalled):
    queue = app.store.queue(QUEUE)
    app.store.advance(next_night(app, "Asia/Kolkata") + timedelta(hours=1))
    with (
        override_settings(TIME_ZONE="Asia/Kolkata"),
        configured(SCHEDULES=DAILY),
        backend(app).jobs([]),
        backend(app).jobs([]),
    ):
        registered(app)
        for count in range(2):
            app.store.advance(next_night(app, "Asia/Kolkata") - timedelta(minutes=10))
            assert queue.size() == count
            app.store.advance(1200)
            assert queue.size() == count + 1
    work(app)
    assert app.calls == [[], []]
    assert [each for _, each in signalled].count("READY") == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize(("sweep_seconds", "wait", "count"), [(60, 120, 1), (10**9, 86400, 2)])
def test_tick_whose_runner_failed_is_enqueued_once_by_the_next_sweep_or_tick(
    app, monkeypatch, is_applied, sweep_seconds, wait, count
):
    def time_out(*arguments):
        if is_applied:
            write(*arguments)
        requests.append(arguments)
        raise OutcomeUnknownError("timed out")

    write, requests = app.store.transaction, []
    monkeypatch.setattr(f"{TASKS}.backend.SWEEP_SECONDS", sweep_seconds)
    with configured(SCHEDULES=DAILY), backend(app).jobs([]):
        registered(app)
        monkeypatch.setattr(app.store, "transaction", time_out)
        app.store.advance(86400)
        monkeypatch.setattr(app.store, "transaction", write)
        app.store.advance(wait)
    assert not write(*requests[0]).succeeded  # a request that arrives late
    assert app.store.queue(QUEUE).size() == count


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"ON_COMMIT": "yes"}, "ON_COMMIT"),
        ({"TIME_LIMIT": 0}, "TIME_LIMIT"),
        ({"TIME_LIMIT": float("nan")}, "TIME_LIMIT"),
        ({"MAX_ATTEMPTS": 1001}, "1000"),
        ({"TIMELIMIT": 60}, "`TIMELIMIT`; the options are ['TIME_LIMIT', 'STOP_AT_LIMIT',"),
        ({"BACKOFF": -1}, "BACKOFF"),
        ({"PER_TASK": {f"{MODULE}.echo": 60}}, "the form is {'shop.tasks.report': {'TIME_LIMIT'"),
        ({"PER_TASK": {f"{MODULE}.echo": {"STORE": "a.b"}}}, "a task's options are ['TIME_LIMIT'"),
        ({"PER_TASK": {f"{MODULE}.echo": {"MAX_ATTEMPTS": 0}}}, "MAX_ATTEMPTS"),
        ({"PER_TASK": {f"{MODULE}.plain": {}}}, "is not a Task"),
        ({"SCHEDULES": {"nightly": {"task": "a.b"}}}, "the form is {'shop.tasks.report': '0 3"),
        ({"SCHEDULES": ["a.b"]}, "SCHEDULES"),
        ({"SCHEDULES": {"a.b": 60}}, "SCHEDULES"),
        ({"SCHEDULES": {"missing.task": "@daily"}}, "No module named 'missing'"),
        ({"SCHEDULES": {f"{MODULE}.plain": "@daily"}}, "is not a Task"),
        ({"SCHEDULES": {f"{MODULE}.needs_argument": "@daily"}}, "required argument: 'name'"),
        ({"SCHEDULES": {f"{MODULE}.echo": "61 * * * *"}}, "bad minute '61'"),
        ({"STORE": "missing.module.store"}, "STORE"),
    ],
)
def test_check_names_a_bad_option_without_a_store(app, monkeypatch, options, text):
    monkeypatch.setattr("clusterconsensus.sync.Store.from_env", pytest.fail)
    with configured(STORE=None, SCHEDULES={f"{MODULE}.call_hook": "CRON_TZ=UTC 0 3 * * *"}):
        assert backend(app).check() == []
    with configured(**{"STORE": None, **options}):
        [error] = backend(app).check()
    assert text in error.msg


@pytest.mark.parametrize("key", ["ENQUEUE_ON_COMMIT", "TIME_LIMIT", "SCHEDULES"])
def test_key_beside_the_options_is_a_warning(app, key):
    with override_settings(TASKS={"default": {"BACKEND": f"{TASKS}.TaskBackend", key: True}}):
        [message] = backend(app).check()
    assert (message.obj, message.is_serious()) == ("TASKS['default']", False)
    assert message.msg.startswith(f"{key!r} is ignored")
    assert "'ON_COMMIT'" in message.msg


def test_check_does_not_import_the_module_of_the_store(app, monkeypatch, tmp_path):
    (tmp_path / "starts_a_member.py").write_text("raise AssertionError")
    monkeypatch.syspath_prepend(tmp_path)
    with configured(STORE="starts_a_member.store"):
        assert backend(app).check() == []


# -- clusterconsensus_failed


@pytest.mark.slow
def test_failed_tasks_are_listed_oldest_first_with_escaped_errors(app, monkeypatch, request):
    logging.disable()  # pytest-xdist cannot send a captured log that has a surrogate
    request.addfinalizer(lambda: logging.disable(logging.NOTSET))
    monkeypatch.setattr(f"{TASKS}.records.RECORDS_PAGE", 2)
    results = [failing(app, 1, "a\x1b[2J\nb\u202e\ud800") for _ in range(5)]
    app.echo.enqueue("FAILED")
    work(app)
    lines, verbose = failed_command(), failed_command("-v", "2")
    assert [line.split("  ")[1:] for line in lines] == [
        [each.id, f"{MODULE}.call_hook", r"ValueError: a\x1b[2J\nb\u202e\ud800 1"]
        for each in results
    ]
    assert datetime.fromisoformat(lines[0].split("  ")[0]) <= refreshed(results[0]).finished_at
    assert [line for line in verbose if not line.startswith("    ")] == lines
    assert sum("in hook" in line for line in verbose) == 5
    assert all(map(str.isprintable, verbose))


@pytest.mark.slow
def test_rerun_keeps_the_id_restores_the_attempts_and_does_not_expire(app):
    with configured(MAX_ATTEMPTS=2, RESULT_TTL=600):
        first, second, fine = failing(app, 3), failing(app, 3), app.echo.enqueue()
        work(app)
        with pytest.raises(CommandError, match=rf"has the id {fine.id}, \\udc80$"):
            failed_command("--retry", first.id, fine.id, first.id, "\udc80")
        assert (refreshed(first).status, refreshed(second).status) == ("READY", "FAILED")
        assert failed_command("--retry-all") == ["Tasks enqueued again: 1"]
        app.store.advance(1000)
        work(app)
        assert [refreshed(each).return_value for each in (first, second)] == [4, 4]
        assert (len(first.errors), failed_command()) == (3, [])


def test_concurrent_reruns_enqueue_once(app, monkeypatch):
    def write_together(*arguments, **options):
        barrier.wait(PATIENCE)
        return write(*arguments, **options)

    kind = type(backend(app)._records())
    result, write, barrier = failing(app, 1), kind.add_if, threading.Barrier(4)
    work(app)
    monkeypatch.setattr(kind, "add_if", write_together)
    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(backend(app)._records().rerun, [result.id] * 4)) == 1
    assert app.store.queue(QUEUE).size() == 1


@pytest.mark.slow
def test_abandoned_task_is_listed_and_its_rerun_replaces_the_dead_letter(app, monkeypatch):
    result = app.echo.enqueue()
    with monkeypatch.context() as old_version:
        old_version.setattr(app, "echo", app.plain)
        work(app)
        [line] = failed_command()
    assert "TaskAbandonedError: its entry is a dead letter" in line
    failed_command("--retry", result.id)
    work(app)
    assert (refreshed(result).status, app.store.queue(QUEUE).dead()) == ("SUCCESSFUL", [])


def test_earlier_entry_of_a_rerun_task_does_not_run_it(app):
    result = failing(app, 1)
    task_app.deliver(app, result, token=1)  # its acknowledgement is lost
    failed_command("--retry-all")
    records = backend(app)._records()
    with records.queue("default").take() as earlier:
        assert earlier.id != drive(records.entry_id("default", result.id))
        import_module(f"{TASKS}.execution").Execution(backend(app), records).run(result, earlier)
    assert refreshed(result).attempts == 1
    work(app)
    assert refreshed(result).return_value == 2


@pytest.mark.slow
def test_task_with_a_long_error_runs_again_in_a_full_store(app):
    result = failing(app, 1, "x" * 5000)
    work(app)
    failed_command("--retry-all")
    bridge_of(app.store).call(lambda: wrapped(app.store).change(SetQuota(1000)))
    with backend(app).jobs(["default"], grace=0):
        until(lambda: refreshed(result).status == "SUCCESSFUL")
