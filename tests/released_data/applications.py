"""Tasks, Django and Celery on a store: a release leaves work behind, and this version finishes it.

``write`` runs with a release's source, and prints the ids that ``check`` needs. The variable
``CLUSTERCONSENSUS_ADDRESS`` names the store.
"""

import asyncio
import dataclasses
import decimal
import importlib
import json
import os
import sys
import threading
import time
import traceback
from datetime import UTC, datetime

import django
from django.conf import settings
from django.core.cache import cache
from django.core.management import call_command

from tests.harness.waiting import until

MODULE = "tests.released_data.applications"
SECONDS = 120
TASKS_APP = [] if django.VERSION >= (6, 0) else ["django_tasks"]

if not settings.configured:
    settings.configure(
        INSTALLED_APPS=[*TASKS_APP, "clusterconsensus.django"],
        CACHES={"default": {"BACKEND": "clusterconsensus.django.cache.Cache"}},
        TASKS={
            "default": {
                "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
                "QUEUES": ["default", "later"],
            }
        },
    )
    django.setup()

django_tasks = importlib.import_module(TASKS_APP[0] if TASKS_APP else "django.tasks")


@django_tasks.task
def double(number):
    return 2 * number


def django_value(id):
    until(lambda: double.get_result(id).is_finished, seconds=SECONDS, pause=0.05)
    return double.get_result(id).return_value


def write_django():
    cache.set("basket", {"tea": 2}, timeout=3600)
    cache.set("visits", 7, timeout=None)
    done = double.enqueue(1).id
    django_value(done)
    return {"done": done, "waiting": double.using(queue_name="later").enqueue(2).id}


def check_django(ids):
    assert (cache.get("basket"), cache.incr("visits")) == ({"tea": 2}, 8)
    assert [django_value(ids[name]) for name in ("done", "waiting")] == [2, 4]


@dataclasses.dataclass
class Invoice:
    total: decimal.Decimal
    currency: str = "EUR"


def jobs_of(store):
    from clusterconsensus.jobs import Jobs

    jobs = Jobs(store)

    @jobs.task(name="bill", max_tries=1)
    async def bill(invoice: Invoice, copies: int = 1) -> str:
        return f"{invoice.total / copies} {invoice.currency}"

    return jobs, bill


async def write_tasks():
    from clusterconsensus.store import Store

    invoice = Invoice(decimal.Decimal("1.50"))
    jobs, bill = jobs_of(Store.from_env(lazy=True))
    async with jobs.lifespan(None):
        results = {"done": await bill.enqueue(invoice), "failed": await bill.enqueue(invoice, 0)}
        for result in results.values():
            while result.status not in ("succeeded", "failed"):
                await asyncio.sleep(0.05)
                await result.refresh()
    async with Store.from_env() as store:
        _, bill = jobs_of(store)
        results["waiting"] = await bill.enqueue(invoice, copies=3)
    return {name: result.id for name, result in results.items()}


async def check_tasks(ids):
    from clusterconsensus.store import Store

    jobs, _ = jobs_of(Store.from_env(lazy=True))
    async with jobs.lifespan(None):
        results = {name: await jobs.get_result(id) for name, id in ids.items()}
        await results["waiting"].wait(SECONDS)
        assert (results["done"].value, results["waiting"].value) == ("1.50 EUR", "0.50 EUR")
        assert results["failed"].status == "failed"
        assert "DivisionByZero" in results["failed"].error


def edit_task(jobs):
    from tests.released_data.bank import Patch, given

    @jobs.task(name="edit", queue="models")
    async def edit(patch: Patch, others: frozenset[Patch]) -> Patch:
        assert (given(patch), given(*others)) == ([{"name": "ada"}], [{"city": "Rome"}, {}])
        return patch

    return edit


async def write_models():
    from clusterconsensus.jobs import Jobs
    from clusterconsensus.store import Store
    from tests.released_data.bank import MOVE, RENAMING, Patch

    arguments = RENAMING, frozenset([MOVE, Patch()])
    jobs = Jobs(Store.from_env(lazy=True))
    edit = edit_task(jobs)
    async with jobs.lifespan(None):
        done = await edit.enqueue(*arguments)
        await done.wait(SECONDS)
    async with Store.from_env() as store:
        waiting = await edit_task(Jobs(store)).enqueue(*arguments)
    return [done.id, waiting.id]


async def check_models(ids):
    from clusterconsensus.jobs import Jobs
    from clusterconsensus.store import Store

    jobs = Jobs(Store.from_env(lazy=True))
    edit_task(jobs)
    async with jobs.lifespan(None):
        for id in ids:
            result = await jobs.get_result(id)
            await result.wait(SECONDS)
            assert result.value.model_dump(exclude_unset=True) == {"name": "ada"}


def celery_with_worker(queues):
    from celery import Celery
    from celery.contrib.testing.worker import start_worker

    app = Celery(broker="clusterconsensus://", backend="clusterconsensus.celery.backend:Backend")
    app.conf.update(
        broker_transport="clusterconsensus.celery:Transport",
        task_acks_late=True,
        beat_schedule={"tick": {"task": "echo", "schedule": 1, "args": ["tick"]}},
    )
    app.now = lambda: datetime.fromtimestamp(time.time(), UTC)  # ``time.time`` may be moved
    app.set_default()

    @app.task(name="echo")
    def echo(value):
        return value

    return app, echo, start_worker(app, perform_ping_check=False, queues=queues)


def run_beat(app):
    """Run a beat until it has sent a task."""
    from celery.signals import after_task_publish

    from clusterconsensus.celery.beat import Scheduler

    sent = threading.Event()
    scheduler = Scheduler(app)
    after_task_publish.connect(lambda **_: sent.set(), weak=False)
    until(lambda: (scheduler.tick(), sent.is_set())[1], seconds=SECONDS, pause=0.1)
    scheduler.close()


def write_celery():
    from celery import chord

    app, echo, worker = celery_with_worker(["now"])
    with worker:
        echo.apply_async([1], task_id="done", queue="now").get(SECONDS)
        parts = [
            echo.s(2).set(queue="now", task_id="part"),
            echo.s(3).set(queue="later"),
        ]
        chord(parts, echo.s().set(queue="later", task_id="chord")).delay()
        app.AsyncResult("part").get(SECONDS)
    app.backend.mark_as_failure("failed", KeyError("old"))
    echo.apply_async([4], task_id="waiting", queue="later")
    run_beat(app)


def check_celery():
    app, _, worker = celery_with_worker(["later"])
    with worker:
        values = [app.AsyncResult(id).get(SECONDS) for id in ("done", "waiting", "chord")]
    assert values == [1, 4, [2, 3]]
    assert app.AsyncResult("failed").result.args == ("old",)
    run_beat(app)


def write(minor):
    ids = {"django": write_django()}
    if minor >= 9:
        ids["tasks"] = asyncio.run(write_tasks())
    if minor >= 10:
        write_celery()
    if minor >= 17:
        ids["models"] = asyncio.run(write_models())
    os.write(1, json.dumps(ids).encode())


def check(minor, ids):
    check_django(ids["django"])
    if minor >= 9:
        asyncio.run(check_tasks(ids["tasks"]))
    if minor >= 10:
        check_celery()
    if minor >= 17:
        asyncio.run(check_models(ids["models"]))


def main(action, order):
    """Run an action in a thread, because Django's worker needs the main one."""

    def perform():
        try:
            {"write": write, "check": check}[action](**order)
        except BaseException:
            traceback.print_exc(file=sys.__stderr__)
            os._exit(1)
        os._exit(0)

    threading.Thread(target=perform).start()
    queue = "default" if action == "write" else "later"
    call_command("clusterconsensus_worker", "--queue", queue, stdout=sys.stderr)


if __name__ == "__main__":
    order = json.loads(sys.argv[2])
    if "time" in order:  # continue at the time of the recording
        system_time = time.time
        offset = order.pop("time") - time.time()
        time.time = lambda: system_time() + offset
    importlib.import_module(MODULE).main(sys.argv[1], order)  # tasks have this module's name
