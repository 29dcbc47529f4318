"""The state of a scheduled task's schedule, a reset of the clock, and workers of an old release."""

import ast
import json
import re
from datetime import timedelta
from pathlib import Path

import pytest
from django.conf import settings

import clusterconsensus
from tests.django_backends import task_app
from tests.django_backends.hosts import Host
from tests.django_backends.task_app import (
    MODULE,
    QUEUE,
    backend,
    configured,
    failed_command,
    in_store,
    registered,
    work,
)
from tests.harness.ports import Ports
from tests.harness.waiting import until
from tests.monitoring.alerts import problems
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import ALL_RELEASES, unpacked

app, own_settings = task_app.app, task_app.own_settings

HOOK = f"{MODULE}.call_hook"
NAME = f"django-tasks:default:{MODULE}.call_hook"
DAY = 86400
WORKER = "python manage.py clusterconsensus_worker"


@pytest.fixture
def daily(app):
    """A worker that enqueues ``call_hook`` each night, and runs no tasks."""
    with configured(SCHEDULES={f"{MODULE}.call_hook": "0 3 * * *"}), backend(app).jobs([]) as jobs:
        registered(app)
        yield jobs


def state(app):
    rows = in_store(app, lambda store: store.participant.client_access.listings.first_schedules(9))
    return next(row.state for row in rows[0] if row.name == NAME)


def run_next(app, hook):
    from clusterconsensus.django.tasks.execution import Execution

    app.hook, records = hook, backend(app)._records()
    with records.queue("default").take() as entry:
        Execution(backend(app), records).run(entry.value, entry)


def fail(context):
    raise OSError("the disk is full")


def succeed(context):
    pass


@pytest.mark.slow
def test_schedule_shows_the_outcome_of_its_task(app, daily):
    app.store.advance(DAY)
    assert state(app) == "enqueued"
    app.hook = fail
    work(app)
    assert state(app) == "failed"
    assert in_store(app, problems)[0] == ["QueueHasDeadLetters", "ScheduleFailed"]
    failed_command("--retry-all")
    run_next(app, succeed)
    assert (state(app), in_store(app, problems)) == ("done", ([], []))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"SKIP_OVERLAPS": True}, {"PER_TASK": {HOOK: {"SKIP_OVERLAPS": True}}}]
)
def test_tick_is_skipped_while_an_earlier_task_waits_or_runs(app, options):
    def slow(context):
        app.store.advance(DAY)
        app.calls.append(queue.size())

    queue = app.store.queue(QUEUE)
    with configured(SCHEDULES={HOOK: "0 3 * * *"}, **options), backend(app).jobs([]):
        registered(app)
        for _ in range(3):
            app.store.advance(DAY)
        run_next(app, slow)
        app.store.advance(60)  # the sweep does not make up for skipped ticks
        assert (app.calls, queue.size()) == ([1], 0)
        for end in (lambda: run_next(app, fail), queue.clear, lambda: run_next(app, succeed)):
            app.store.advance(DAY)
            assert queue.size() == 1
            end()


@pytest.mark.slow
def test_scheduled_task_shows_how_long_it_has_waited(app, daily):
    app.store.advance(task_app.next_night(app, settings.TIME_ZONE) + timedelta(seconds=100))
    [row], *_ = in_store(
        app, lambda store: store.participant.client_access.listings.first_queues(9)
    )
    assert 99 < row.oldest_ready_seconds < 100 + PATIENCE


@pytest.mark.slow
def test_earlier_task_counts_only_if_it_fails(app, daily):
    for _ in range(3):
        app.store.advance(DAY)
    for hook, expected in [(succeed, "enqueued"), (fail, "failed"), (succeed, "done")]:
        run_next(app, hook)
        assert state(app) == expected


@pytest.mark.slow
def test_failure_before_the_end_of_the_ticks_job_stays(app, daily):
    def run_at_once(**details):
        run_next(app, fail)

    app.framework.signals.task_enqueued.connect(run_at_once)
    app.store.advance(DAY)
    app.framework.signals.task_enqueued.disconnect(run_at_once)
    assert state(app) == "failed"


@pytest.mark.slow
def test_removed_schedule_stays_removed_although_its_task_ends_later(app, daily):
    app.store.advance(DAY)
    daily.stop()
    with configured(), backend(app).jobs([]):
        app.store.advance(2 * DAY)
        assert "ScheduleOverdue" in in_store(app, problems)[0]
        assert app.store.delete(f".schedules/{NAME}")
        run_next(app, fail)
        app.store.advance(2 * DAY)
        assert in_store(app, problems)[0] == ["QueueHasDeadLetters"]


@pytest.mark.slow
@pytest.mark.parametrize("days_ahead", [1, 30])
def test_each_tick_enqueues_once_although_its_time_has_a_receipt(app, daily, days_ahead):
    """A reset of the clock rewinds the schedule's record, but not the receipt."""
    app.store.advance(DAY)
    receipt = f"django-tasks:default/ticks/{MODULE}.call_hook"
    app.store.put(receipt, str(int(app.store.get(receipt)) + days_ahead * DAY))
    for count in (1, 2, 3):
        app.store.advance(60)
        assert app.store.queue(QUEUE).size() == count
        app.store.advance(DAY - 60)


def test_django_modules_know_no_keys_of_recipes():
    prefix = re.compile(r"(queue|schedule|lock|\.schedules|\.consumers)/|.*/(entries|claims|dead)/")
    found = []
    for path in (Path(clusterconsensus.__file__).parent / "django").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                if re.search(r"\b(layout|schedule_record|tick_claimer)\b", ast.unparse(node)):
                    found.append((path.name, node.lineno))
            elif isinstance(node, ast.Constant) and isinstance(node.value, (str, bytes)):
                if prefix.match(ascii(node.value).removeprefix("b")[1:]):
                    found.append((path.name, node.lineno))
            elif isinstance(node, ast.Attribute) and node.attr in ("entries", "claims", "graves"):
                found.append((path.name, node.lineno))
    assert found == []


# -- real processes

PERIODIC = """
import os

from shop.views import task


@task
def beat():
    with open("started", "a") as file:
        file.write("beat\\n")


@task
def fragile():
    os.stat("repaired")
    open("ran", "w").close()
"""

SERVE = """
import runpy, time

real = time.time
time.time = lambda: real() + 30 * 86400
runpy.run_module("clusterconsensus", run_name="__main__")
"""

COMPARE = """
import json

from clusterconsensus.django import store_of

store = store_of()
latest = store.entry("django-tasks:default/ticks/shop.periodic.beat")
claims = ".schedules/django-tasks:default:shop.periodic.beat"
history = [store.range(claims, revision=n + 1).kvs for n in range(latest.mod_revision)]
ticks = {json.loads(kv.value)["tick"] for kvs in history for kv in kvs}
ticks = {tick for tick in ticks if 0 < tick <= int(latest.value)}
tasks = store.range("django-tasks:default/results/", revision=latest.mod_revision).kvs
assert sum(b"periodic.beat" in kv.value for kv in tasks) == len(ticks) > 8, (tasks, ticks)
"""


@pytest.fixture
def hosts(tmp_path):
    """The host of a member, and that of its client, whose project has a task for each second."""
    with Ports() as ports:
        variables = {"NAME": "a", "MEMBERS": f"a={ports.take()}", "CLIENT": ports.take()}
        with (
            Host(tmp_path / "member", **variables) as member,
            Host(tmp_path / "client", ADDRESS=variables["CLIENT"]) as client,
        ):
            del client.environment["CLUSTERCONSENSUS_DIRECTORY"]
            (client.home / "shop/periodic.py").write_text(PERIODIC)
            with (client.home / "shop/settings.py").open("a") as file:
                options = {"SCHEDULES": {"shop.periodic.beat": "* * * * * *"}}
                file.write(f"\nTASKS['default']['OPTIONS'] = {options}\n")
            yield member, client


def await_ticks(host, count):
    count += len(host.started_tasks())
    until(lambda: len(host.started_tasks()) >= count, "the schedule runs", pause=0.05)


def stop(process):
    process.terminate()
    assert process.wait(PATIENCE) == 0


@pytest.mark.slow
def test_schedule_continues_after_a_reset_of_the_clock(hosts):
    member, client = hosts
    (member.home / "ahead.py").write_text(SERVE)
    processes = member.start("python ahead.py serve"), client.start(WORKER)
    await_ticks(client, 1)
    for process in reversed(processes):
        stop(process)
    member.start("clusterconsensus serve")
    reset = "clusterconsensus master reset-clock"
    until(lambda: client.run(reset), "the clock is reset", ignoring=AssertionError)
    client.start(WORKER)
    await_ticks(client, 4)


@pytest.mark.slow
def test_released_worker_shares_the_ticks_and_runs_a_requeued_failure(hosts, tmp_path_factory):
    def dead_letters():
        return json.loads(client.run(f"clusterconsensus store dead-letters {QUEUE} --json"))["rows"]

    member, client = hosts
    released = {"PYTHONPATH": str(unpacked(ALL_RELEASES[-1].commit, tmp_path_factory))}
    member.start("clusterconsensus serve")
    old = client.start(WORKER, **released)
    await_ticks(client, 2)
    new = client.start(WORKER)
    await_ticks(client, 5)
    stop(old)
    client.shell("from shop.periodic import fragile; fragile.enqueue()")
    until(dead_letters, "the task has failed")
    await_ticks(client, 2)
    stop(new)
    (client.home / "repaired").touch()
    client.start(WORKER, **released)
    client.run(f"clusterconsensus store requeue {QUEUE}")
    until((client.home / "ran").exists, "the task runs again")
    await_ticks(client, 2)
    client.shell(COMPARE)
