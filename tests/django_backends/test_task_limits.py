"""``STOP_AT_LIMIT``, ``BACKOFF`` and ``PER_TASK``, in this process."""

import itertools
import threading
import time
from types import SimpleNamespace

import pytest
from django.db import connections
from django.db.models.sql.compiler import cursor_iter

from clusterconsensus.jobs import time_limit
from tests.django_backends import task_app
from tests.django_backends.task_app import MODULE, backend, configured, refreshed, work
from tests.jobs.blocking_call import BlockingCall
from tests.jobs.overtime import set_overtime
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

app, own_settings, signalled = task_app.app, task_app.own_settings, task_app.signalled

CHECK_INTERVAL = "client_connection_check_interval"
HOOK = f"{MODULE}.call_hook"
STOP = {"TIME_LIMIT": 0.05, "STOP_AT_LIMIT": True}


def fail(context):
    raise ValueError("no luck")


@pytest.mark.slow
def test_slow_task_stops_in_each_attempt_before_the_next_begins(app, signalled, monkeypatch):
    # Only the task advances the clock, or a busy machine could reach the limit before it begins.
    now = [time_limit.steady_seconds()]
    monkeypatch.setattr(time_limit, "steady_seconds", lambda: now[0])

    def newsletter(context):
        try:
            now[0] += STOP["TIME_LIMIT"]
            while True:
                time.sleep(0.002)
        finally:
            events.append(context.attempt)

    app.hook, events = newsletter, []
    with configured(**STOP, MAX_ATTEMPTS=3, BACKOFF=0):
        result = app.call_hook.enqueue()
        work(app)
    assert (refreshed(result).status, events) == ("FAILED", [1, 2, 3])
    assert [each.exception_class for each in result.errors] == [TimeoutError] * 3
    assert "in newsletter" in result.errors[0].traceback
    assert [each for _, each in signalled] == ["READY", *["RUNNING"] * 3, "FAILED"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Accessing the database during app initialization")
@pytest.mark.parametrize("read", ["execute", "iterator"])
def test_endless_query_is_cancelled_at_the_limit(app, caplog, monkeypatch, tmp_path, read):
    database = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}}
    sqlite = connections.configure_settings(database)["default"]
    monkeypatch.setitem(connections.settings, "numbers", sqlite)
    numbers = "with recursive n(id) as (select 1 union all select id + 1 from n) select id from n"

    def export(context):
        with connections["numbers"].cursor() as cursor:
            if read == "execute":
                cursor.execute(f"{numbers} where id < 0")
            cursor.execute(f"{numbers} where id <= 10")
            list(cursor_iter(cursor, [], None, 100))  # which ``iterator()`` reads

    app.hook = export
    with configured(TIME_LIMIT=0.2, STOP_AT_LIMIT=True):
        result = app.call_hook.enqueue()
        work(app)
    assert [each.exception_class for each in refreshed(result).errors] == [TimeoutError]
    assert "hangs" not in caplog.text


def test_task_runs_although_an_unused_database_has_no_driver(app, monkeypatch):
    with configured(TIME_LIMIT=3600, STOP_AT_LIMIT=True), monkeypatch.context() as patch:
        patch.setitem(connections.settings, "legacy", {"ENGINE": "missing_driver"})
        result = app.echo.enqueue()
        work(app)
    assert refreshed(result).status == "SUCCESSFUL"


@pytest.mark.slow
def test_async_task_is_cancelled_at_a_limit_that_stops(app):
    with configured(**STOP, MAX_ATTEMPTS=2):
        result = app.wait_for_ever.enqueue()
        work(app)
    assert (refreshed(result).status, app.calls) == ("FAILED", ["waiting", "cancelled"] * 2)


@pytest.mark.slow
def test_slow_receivers_are_neither_stopped_nor_counted(app):
    def receive(**kwargs):
        time.sleep(1)
        received.append(True)

    received, signals = [], app.framework.signals
    for signal in (signals.task_started, signals.task_finished):
        signal.connect(receive)
    with configured(TIME_LIMIT=0.5, STOP_AT_LIMIT=True):
        result = app.echo.enqueue()
        work(app)
    for signal in (signals.task_started, signals.task_finished):
        signal.disconnect(receive)
    assert (refreshed(result).status, received) == ("SUCCESSFUL", [True, True])


@pytest.mark.slow
def test_task_whose_thread_stays_has_its_error_but_no_retry_until_it_ends(app, monkeypatch):
    monkeypatch.setattr("clusterconsensus.jobs.time_limit.HANG_SECONDS", 0.05)
    app.hook, call = lambda context: call.block_once(), BlockingCall(monkeypatch)
    limits = {HOOK: {**STOP, "MAX_ATTEMPTS": 1000, "BACKOFF": 0}}
    with configured(PER_TASK=limits), backend(app).jobs(["default"]):
        stuck, later = app.call_hook.enqueue(), app.echo.enqueue()
        until(lambda: refreshed(later).is_finished and refreshed(stuck).errors)
        assert stuck.attempts == 1
        call.wake()
        until(lambda: refreshed(stuck).status == "SUCCESSFUL")


@pytest.mark.slow
@pytest.mark.parametrize(("common", "own"), [(1, 4), (4, 1), (2, 3)])
def test_attempts_differ_by_task(app, common, own):
    app.hook = fail
    per_task = {HOOK: {"MAX_ATTEMPTS": own}}
    with configured(MAX_ATTEMPTS=common, MAX_TRIES=1, PER_TASK=per_task):
        special, ordinary = app.call_hook.enqueue(), app.needs_argument.enqueue()
        work(app)
    assert (refreshed(special).attempts, refreshed(ordinary).attempts) == (own, common)
    assert (special.status, ordinary.status) == ("FAILED", "FAILED")
    assert not app.store.queue("django-tasks:default:default").size()


@pytest.mark.parametrize("stops", [False, True])
@pytest.mark.parametrize("own", [None, 3600])
def test_task_with_a_longer_limit_outlasts_the_common_one(app, monkeypatch, stops, own):
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.MARGIN_SECONDS", 0.05)
    app.hook = lambda context: time.sleep(0.3)
    with configured(TIME_LIMIT=0.05, STOP_AT_LIMIT=stops, PER_TASK={HOOK: {"TIME_LIMIT": own}}):
        result = app.call_hook.enqueue()
        work(app)
    assert (refreshed(result).status, result.attempts) == ("SUCCESSFUL", 1)


@pytest.mark.slow
def test_task_with_its_own_limit_frees_its_queue(app, monkeypatch):
    set_overtime(monkeypatch)
    app.hook, woken = lambda context: woken.wait(PATIENCE), threading.Event()
    with configured(PER_TASK={HOOK: {"TIME_LIMIT": 0.05}}), backend(app).jobs(["default"]):
        stuck, later = app.call_hook.enqueue(), app.echo.enqueue()
        until(lambda: refreshed(later).is_finished and refreshed(stuck).status == "FAILED")
        woken.set()


@pytest.mark.slow
@pytest.mark.parametrize("is_own", [False, True])
def test_backoff_doubles_up_to_its_limit(app, is_own):
    def note_time(context):
        times.append(app.store.advance(0))
        fail(context)

    app.hook, times = note_time, []
    options = {"MAX_ATTEMPTS": 5, "BACKOFF": 1000, "MAX_BACKOFF": 5000}
    with configured(**({"PER_TASK": {HOOK: options}} if is_own else options)):
        app.call_hook.enqueue()
        [job] = backend(app).jobs(["default"]).internals.queue_jobs
        app.store.run_until_empty(job, timeout=PATIENCE)
    delays = [round((b - a).total_seconds(), -3) for a, b in itertools.pairwise(times)]
    assert delays == [1000, 2000, 4000, 5000]


@pytest.mark.parametrize(
    ("options", "subjects"),
    [
        ({"TIME_LIMIT": 60, "MAX_ATTEMPTS": 2}, ["a task"]),
        ({"TIME_LIMIT": 60, "PER_TASK": {HOOK: {"MAX_ATTEMPTS": 2}}}, [HOOK]),
        ({"TIME_LIMIT": 60, "MAX_ATTEMPTS": 2, "STOP_AT_LIMIT": True}, []),
        ({"TIME_LIMIT": 60}, []),
        ({"MAX_ATTEMPTS": 2}, []),
    ],
)
def test_check_warns_of_a_limit_with_retries_that_does_not_stop(app, options, subjects):
    with configured(**options):
        found = backend(app).check()
    assert [each.msg.partition(" can be retried")[0] for each in found] == subjects
    assert all("STOP_AT_LIMIT" in each.msg and not each.is_serious() for each in found)


@pytest.mark.parametrize(
    ("engine", "options", "is_mentioned"),
    [
        ("django.db.backends.postgresql", {}, True),
        ("django.contrib.gis.db.backends.postgis", {"options": "-c search_path=shop"}, True),
        ("django.db.backends.postgresql", {"options": f"-c {CHECK_INTERVAL}=1s"}, False),
        ("django.db.backends.sqlite3", {}, False),
    ],
)
def test_hint_names_the_connection_check_only_if_postgresql_lacks_it(
    app, monkeypatch, engine, options, is_mentioned
):
    settings = SimpleNamespace(DATABASES={"other": {"ENGINE": engine, "OPTIONS": options}})
    monkeypatch.setattr("clusterconsensus.django.tasks.limits.settings", settings)
    with configured(TIME_LIMIT=60, MAX_ATTEMPTS=2):
        [warning] = backend(app).check()
    assert "--processes" in warning.hint
    assert (CHECK_INTERVAL in warning.hint) == is_mentioned
    with configured(TIME_LIMIT=60, MAX_ATTEMPTS=2, STOP_AT_LIMIT=True):
        assert backend(app).check() == []
