"""``manage.py clusterconsensus_worker``, with real processes and Django's default logging."""

import json
import re
import signal
import sys
from unittest import mock

import django
import pytest

from clusterconsensus.store.model.layout import CONSUMER_LOST, Deliveries
from tests.jobs.processes import Site
from tests.manual.pages import as_program, stated_output
from tests.support.documents import example, tabs
from tests.support.patience import BUSY, PATIENCE
from tests.sync.helpers import served, until
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked

IS_BACKPORT = django.VERSION < (6,)
FRAMEWORK = "django_tasks" if IS_BACKPORT else "django.tasks"
APPS = ["django_tasks"] * IS_BACKPORT

SETTINGS = """
INSTALLED_APPS = {apps} + ["clusterconsensus.django"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}}}
TASKS = {{
    "default": {{
        "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
        "QUEUES": {queues},
        "OPTIONS": {{"STORE": "stores.store", **{options}}},
    }},
    "now": {{"BACKEND": "{framework}.backends.immediate.ImmediateBackend"}},
}}
"""

TASKS = f"""
import asyncio, os, re, time
from django.db import connection, transaction
from {FRAMEWORK} import task

def note(text):
    with open("began", "a") as file:
        file.write(f"{{text}}\\n")

@task(takes_context=True)
def hold(context):
    note(context.attempt)
    while not os.path.exists("release"):
        time.sleep(0.005)
    return context.attempt

@task(takes_context=True)
async def hold_async(context):
    note(context.attempt)
    while not os.path.exists("release"):
        await asyncio.sleep(0.005)
    return context.attempt

@task
def fail():
    raise ValueError("no luck")

@task
def crash():
    os._exit(9)

@task(takes_context=True)
def newsletter(context):
    for reader in range(10_000):
        time.sleep(0.05)
        note(context.attempt)

@task
def render():
    note("render")
    re.fullmatch("(a+)+", "a" * 60 + "!")

@task
async def render_async():
    render.call()

@task(takes_context=True)
def charge(context):
    with transaction.atomic():
        connection.cursor().execute("update orders set paid = paid + 1")
        if context.attempt == 1:
            time.sleep(1000)
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.store = store
        site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
        client = f"from clusterconsensus import sync\nstore = sync.StoreClient([{address!r}])"
        site.write("stores.py", client)
        site.write("shop.py", TASKS)
        configure(site)
        yield site


def configure(site, queues=("default",), **options):
    text = SETTINGS.format(apps=APPS, queues=queues, options=options, framework=FRAMEWORK)
    site.write("settings.py", text)


def worker(site, *arguments):
    return site.python("-m", "django", "clusterconsensus_worker", *arguments)


def run(site, code):
    program = f"import django\ndjango.setup()\nfrom shop import *\n{code}"
    assert site.python("-c", program).wait(PATIENCE) == 0


def records(site):
    return [json.loads(kv.value) for kv in site.store.range("django-tasks:default/results/").kvs]


def statuses(site):
    return sorted(record.get("status", "READY") for record in records(site))


@pytest.mark.slow
def test_task_of_a_killed_worker_runs_again(site):
    configure(site, CLAIM_TTL=2 * BUSY)
    first = worker(site)
    run(site, "hold.enqueue()")
    until(lambda: site.lines("began"))
    first.kill()
    first.wait()
    site.write("release", "")
    worker(site)
    until(lambda: statuses(site) == ["SUCCESSFUL"])
    [record] = records(site)
    assert record["return_value"] == len(record["worker_ids"])
    assert len(set(record["worker_ids"])) == 2


@pytest.mark.slow
def test_signal_drains_all_threads_of_all_queues_and_failures_are_logged(site):
    configure(site, queues=[])
    process = worker(site, "--threads", "2")
    run(site, "fail.enqueue()\nfor name in 'aab': hold.using(queue_name=name).enqueue()")
    until(lambda: len(site.lines("began")) == 3 and site.logged("ValueError: no luck"))
    process.send_signal(signal.SIGTERM)
    until(lambda: not site.store.range(".consumers/").kvs)
    site.write("release", "")
    assert process.wait(PATIENCE) == 0
    assert statuses(site) == ["FAILED", *["SUCCESSFUL"] * 3]
    assert not [kv for kv in site.store.range("queue/").kvs if b"/entries/" in kv.key]


@pytest.mark.slow
def test_second_signal_interrupts_the_task_of_a_queue_that_was_found_later(site):
    configure(site, queues=[])
    process = worker(site, "--grace", "1h")
    run(site, "hold_async.using(queue_name='other').enqueue()")
    until(lambda: site.lines("began"))
    process.send_signal(signal.SIGTERM)
    until(lambda: site.logged("for the running jobs"))
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE) == 0
    assert site.logged("a stop interrupted")


@pytest.mark.slow
@pytest.mark.parametrize("task", ["hold", "hold_async"])
def test_task_that_outlasts_the_grace_period_runs_again_without_losing_a_try(site, task):
    configure(site, CLAIM_TTL=2 * BUSY, MAX_TRIES=1)
    process = worker(site, "--grace", "0.1s")
    run(site, f"{task}.enqueue()")
    until(lambda: site.lines("began"))
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE) == 0
    site.write("release", "")
    worker(site)
    until(lambda: statuses(site) == ["SUCCESSFUL"])
    assert site.lines("began") == ["1", "2"]


@pytest.mark.slow
def test_task_that_keeps_killing_its_worker_fails_with_the_reason(site):
    configure(site, CLAIM_TTL=2 * BUSY, MAX_TRIES=2)
    run(site, "crash.enqueue()")
    assert [worker(site).wait(PATIENCE) for _ in range(2)] == [9, 9]
    dead, third = site.store.queue("django-tasks:default:default").dead, worker(site)
    until(lambda: dead() or third.poll())
    if not dead():  # a queue may run the entry once more, alone, before it blames it
        worker(site)
        until(dead)
    run(site, f"assert crash.get_result({records(site)[0]['id']!r}).status == 'FAILED'")
    assert "the consumer died" in records(site)[0]["errors"][0]["traceback"]


@pytest.mark.slow
@pytest.mark.parametrize(("culprits", "status"), [(0, "FAILED"), (1, "SUCCESSFUL")])
def test_task_with_retries_is_not_abandoned_for_the_deaths_of_a_culprit(site, culprits, status):
    configure(site, CLAIM_TTL=2 * BUSY, MAX_TRIES=3, MAX_ATTEMPTS=10)
    run(site, "hold.enqueue()")
    killed = worker(site)
    until(lambda: site.lines("began"))
    killed.end()
    [record] = site.store.range("queue/django-tasks:default:default/tries/").kvs
    site.store.put(record.key, Deliveries(6, 0).encode())
    for _ in range(culprits):
        site.store.put(record.key + b"0", json.dumps({"tries": 5, "error": CONSUMER_LOST}))
    site.write("release", "")
    worker(site)
    until(lambda: statuses(site) in (["FAILED"], ["SUCCESSFUL"]))
    assert statuses(site) == [status]


@pytest.mark.slow
def test_task_with_one_try_fails_instead_of_running_again_after_a_death(site):
    configure(site, CLAIM_TTL=2 * BUSY, MAX_TRIES=1)
    run(site, "crash.enqueue()")
    assert worker(site).wait(PATIENCE) == 9
    successor = worker(site)
    until(site.store.queue("django-tasks:default:default").dead)
    run(site, f"assert crash.get_result({records(site)[0]['id']!r}).status == 'FAILED'")
    assert (successor.poll(), len(records(site)[0]["worker_ids"])) == (None, 1)


@pytest.mark.slow
def test_worker_serves_only_its_queues_and_transactions_delay_only_on_commit(site):
    configure(site, queues=["default", "mails"])
    site.write("release", "")
    run(
        site,
        """
from django.db import transaction
with transaction.atomic():
    hold.enqueue()
    transaction.on_commit(fail.using(queue_name="mails").enqueue)
    transaction.set_rollback(True)
with transaction.atomic():
    transaction.on_commit(hold.using(queue_name="mails").enqueue)
""",
    )
    worker(site, "--queue", "mails")
    until(lambda: statuses(site) == ["READY", "SUCCESSFUL"])
    assert not site.logged("default:default")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        (["--backend", "now"], {}, "TASKS['now'] must use"),
        (["--backend", "missing"], {}, "TASKS['missing'] must use"),
        (["--queue", "other"], {}, "'other' is not among the QUEUES"),
        (["--threads", "0"], {}, "1000"),
        ([], {"RESULT_TTL": -1}, "clusterconsensus.E002"),
    ],
)
def test_wrong_option_is_explained(site, arguments, options, message):
    configure(site, **options)
    assert worker(site, *arguments).wait(PATIENCE) != 0
    assert site.logged(message)
    assert not site.logged("Traceback")


STOP = {"TIME_LIMIT": 1, "STOP_AT_LIMIT": True, "MAX_ATTEMPTS": 2, "BACKOFF": 0, "CLAIM_TTL": 600}


def errors(record):
    return [each["exception_class_path"] for each in record.get("errors", [])]


@pytest.mark.slow
def test_worker_with_a_parent_starts_although_its_script_changes_the_directory(site):
    configure(site, **STOP)
    (site.directory / "data").mkdir()
    program = """
import os
from django.core.management import execute_from_command_line
os.chdir(os.path.join(os.path.dirname(__file__), "data"))
execute_from_command_line()
"""
    site.write("manage.py", program)
    process = site.python("manage.py", "clusterconsensus_worker")
    until(lambda: site.logged("running queue") or process.poll() is not None)
    assert process.poll() is None


@pytest.mark.slow
def test_slow_task_never_runs_beside_its_retry(site):
    configure(site, **STOP)
    worker(site, "--threads", "4")
    run(site, "newsletter.enqueue()")
    until(lambda: statuses(site) == ["FAILED"] and site.logged("try 2 of"))
    mails = site.lines("began")
    assert (mails == sorted(mails), set(mails)) == (True, {"1", "2"})
    assert len(mails) <= 2 * 30
    assert len(set(records(site)[0]["worker_ids"])) == 1


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [[], ["--reload"]])
def test_task_that_hangs_in_a_transaction_loses_its_locks_with_its_process(site, arguments):
    configure(site, **STOP)
    run(site, "connection.cursor().execute('create table orders as select 0 paid')")
    process = worker(site, "--threads", "4", *arguments)
    run(site, "charge.enqueue()")
    until(lambda: statuses(site) == ["SUCCESSFUL"])
    run(site, "assert connection.cursor().execute('select paid from orders').fetchone() == (1,)")
    [record] = records(site)
    assert (errors(record), len(set(record["worker_ids"]))) == (["builtins.TimeoutError"], 2)
    assert site.logged("time.sleep(1000)")
    process.terminate()
    assert process.wait(PATIENCE) == 0


@pytest.mark.slow
def test_regular_expression_blocks_a_worker_once_for_each_attempt(site):
    configure(site, **STOP)
    site.write("release", "")
    workers = [worker(site) for _ in range(2)]
    run(site, "render.enqueue()")
    until(lambda: statuses(site) == ["FAILED"], seconds=2 * PATIENCE)
    assert errors(records(site)[0]) == ["builtins.TimeoutError"] * 2
    run(site, "hold.enqueue()")
    until(
        lambda: (
            statuses(site) == ["FAILED", "SUCCESSFUL"]
            and not site.store.queue("django-tasks:default:default").size()
        )
    )
    assert site.lines("began") == ["render", "render", "1"]
    assert [each.poll() for each in workers] == [None, None]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows which thread is running")
def test_async_task_that_blocks_its_worker_uses_no_try_of_its_neighbour(site):
    limits = {"shop.render_async": {"TIME_LIMIT": 1, "STOP_AT_LIMIT": True}}
    configure(site, PER_TASK=limits, MAX_TRIES=1, CLAIM_TTL=600)
    worker(site, "--threads", "2")
    run(site, "hold.enqueue()")
    until(lambda: site.lines("began"))
    run(site, "render_async.enqueue()")
    until(lambda: site.logged("has blocked the worker"))
    assert not site.logged(" or try 1 of")
    site.write("release", "")
    until(lambda: statuses(site) == ["FAILED", "SUCCESSFUL"])
    assert sorted(map(errors, records(site))) == [[], ["builtins.TimeoutError"]]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"TIME_LIMIT": 3600, "STOP_AT_LIMIT": True}])
def test_reload_finishes_the_running_task_survives_an_error_and_loads_the_new_code(site, options):
    def save(path, text):
        site.write("draft", text)
        (site.directory / "draft").replace(site.directory / path)

    configure(site, **options)
    process = worker(site, "--reload", "--grace", "1h")
    settings = (site.directory / "settings.py").read_text()
    run(site, "hold.enqueue()")
    until(lambda: site.lines("began"))
    # The watcher may not have seen the file yet.
    until(lambda: site.logged("keeping the old code") or save("settings.py", "syntax error"))
    save("shop.py", TASKS.replace("no luck", "new code"))
    save("settings.py", settings)
    until(lambda: site.logged("for the running jobs"))
    run(site, "fail.enqueue()")
    site.write("release", "")
    until(lambda: statuses(site) == ["FAILED", "SUCCESSFUL"])
    until(lambda: site.logged("ValueError: new code"))
    assert site.lines("began") == ["1"]
    process.terminate()
    assert process.wait(PATIENCE) == 0


@pytest.mark.slow
def test_released_worker_runs_scheduled_and_rerun_tasks(site, tmp_path_factory):
    def old_worker():
        with mock.patch.dict(site.environment, PYTHONPATH=str(released)):
            return worker(site)

    released = unpacked(PREVIOUS.commit, tmp_path_factory)
    configure(site, ["default", "idle"], SCHEDULES={"shop.fail": "* * * * * *"})
    scheduler = worker(site, "--queue", "idle")
    until(lambda: records(site))
    scheduler.terminate()
    assert scheduler.wait(PATIENCE) == 0
    configure(site)
    old_worker()
    until(lambda: set(statuses(site)) == {"FAILED"})
    assert site.python("-m", "django", "clusterconsensus_failed", "--retry-all").wait(PATIENCE) == 0
    until(lambda: {len(each["errors"]) for each in records(site)} == {2})


@pytest.mark.slow
def test_documented_project_runs_on_the_store_of_the_environment(site, capfd):
    settings, tasks = example("django-tasks/settings"), example("django-tasks/tasks")
    site.write("settings.py", f"INSTALLED_APPS = {APPS}\n{settings}")
    site.write("shop.py", tasks.replace("django.tasks", FRAMEWORK))
    site.environment["CLUSTERCONSENSUS_DIRECTORY"] = str(site.directory / "data")
    command = re.search(r"python manage.py (.*)", example("django-tasks/worker"))[1]
    process = site.python("-m", "django", *command.split())
    blocking, asynchronous = tabs("django-tasks")
    for source, get_result, wrap in (
        (blocking, "add.get_result", str),
        (asynchronous, "await add.aget_result", as_program),
    ):
        wait = f"import time\nwhile not ({get_result}(result.id)).is_finished: time.sleep(0.02)"
        run(site, wrap(source.replace("# Later", f"{wait}\n# Later")))
        assert capfd.readouterr().out == stated_output(source) == "SUCCESSFUL 5\n"
    process.terminate()
    assert process.wait(PATIENCE) == 0


@pytest.mark.slow
@pytest.mark.parametrize("attempts", [1, 3])
def test_crash_with_processes_uses_one_try_of_its_task_in_a_discovered_queue(site, attempts):
    configure(site, queues=[], MAX_TRIES=2, MAX_ATTEMPTS=attempts, BACKOFF=0)
    process = worker(site, "--processes", "2")
    run(site, "hold.enqueue()\ncrash.using(queue_name='later').enqueue()")
    until(lambda: site.lines("began") and site.logged("has crashed") == 2)
    until(lambda: site.logged("is a dead letter") or "FAILED" in statuses(site))
    site.write("release", "")
    until(lambda: "SUCCESSFUL" in statuses(site))
    assert sorted(len(each["worker_ids"]) for each in records(site)) == [1, 2]
    assert site.logged("has crashed: its process exited with status 9") == 2
    process.terminate()
    assert process.wait(PATIENCE) == 0


@pytest.mark.slow
def test_discovered_queue_gets_its_turn_although_each_process_runs_one_task(site):
    configure(site, queues=[])
    site.write("shop.py", TASKS + "@task\ndef name(text): note(f'{text} {os.getpid()}')")
    run(site, "for x in ('default', 'default', 'later'): name.using(queue_name=x).enqueue(x)")
    process = worker(site, "--processes", "1", "--max-jobs", "1")
    until(lambda: statuses(site) == ["SUCCESSFUL"] * 3)
    names, pids = zip(*map(str.split, site.lines("began")), strict=True)
    assert (names, len(set(pids))) == (("default", "later", "default"), 3)
    until(lambda: site.store.range(".schedules/").kvs)  # the sweep, which has no process
    process.terminate()
    assert process.wait(PATIENCE) == 0
    assert site.logged("running schedule") == site.logged("ERROR") == 0


MANAGE_UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
from django.core.management import execute_from_command_line
execute_from_command_line()
"""


@pytest.mark.slow
def test_worker_under_gevent_is_refused(site):
    site.write("manage.py", MANAGE_UNDER_GEVENT)
    process = site.python("manage.py", "clusterconsensus_worker", "--processes", "2")
    assert process.wait(PATIENCE) == 1
    assert site.logged("skip patch_all() in the worker") == 1


NO_SWEEP = """
from clusterconsensus.django.tasks.execution import Execution
Execution.sweep = lambda self: None  # it would hide a late outcome
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "cause"),
    [
        ("crash", {"MAX_TRIES": 1}, "status 9"),
        ("crash", {"MAX_TRIES": 1, "MAX_ATTEMPTS": 3}, "status 9"),
        ("render", {"TIME_LIMIT": 2 * BUSY, "STOP_AT_LIMIT": True}, "TIME_LIMIT"),
    ],
)
def test_task_whose_process_dies_in_its_last_try_fails_at_once(site, name, options, cause):
    configure(site, BACKOFF=3600, CLAIM_TTL=600, **options)
    site.write("stores.py", "\n".join([*site.lines("stores.py"), NO_SWEEP]))
    worker(site, "--processes", "1")
    run(site, f"{name}.enqueue()")
    queue = site.store.queue("django-tasks:default:default")
    [letter] = until(queue.dead_letters)
    assert (statuses(site), queue.size(), letter.tries) == (["FAILED"], 0, 1)
    assert cause in letter.error
    event = "has crashed" if name == "crash" else "was ended"
    assert site.logged(f"task {letter.task_id} ('shop.{name}') {event}: its process") == 1


STUCK_HANDLER = f"""
import logging, threading
from clusterconsensus.sync import log_relay

log_relay.FLUSH_SECONDS = 0

def hang_at_error(record):
    if record.levelno >= logging.ERROR:
        note("logging")
        threading.Event().wait()

logging.getLogger("{FRAMEWORK}").addFilter(hang_at_error)
"""


@pytest.mark.slow
def test_stop_prints_a_failure_that_logging_does_not_deliver(site):
    site.write("shop.py", TASKS + STUCK_HANDLER)
    process = worker(site, "--grace", "0")
    run(site, "fail.enqueue()")
    until(lambda: site.lines("began"))
    process.send_signal(signal.SIGTERM)
    assert process.wait(PATIENCE) == 0
    assert site.logged("ValueError: no luck") == 1
    assert not site.logged("will run again")
