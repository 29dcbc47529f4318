"""Scheduled tasks on three hosts, whose master and workers die."""

import pytest

from tests.django_backends.hosts import three_hosts
from tests.harness.waiting import until

SETTINGS = """
TASKS["default"].setdefault("OPTIONS", {})["SCHEDULES"] = {"shop.periodic.beat": "* * * * * *"}
"""

PERIODIC = """
import os

from clusterconsensus.django.tasks.records import Records
from shop.views import task


@task
def beat():
    with open("started", "a") as file:
        file.write("beat\\n")


def add_tick(records, *arguments, add=Records.add_tick):
    if os.path.exists("die-before"):
        os._exit(9)
    if (is_added := add(records, *arguments)) and os.path.exists("die-after"):
        os._exit(9)
    return is_added


Records.add_tick = add_tick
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
tasks = store.range("django-tasks:default/results/", revision=latest.mod_revision).count
assert tasks == len(ticks) > 3, (tasks, ticks)
"""


@pytest.mark.slow
def test_each_claimed_tick_enqueues_once_although_workers_and_the_master_die(tmp_path):
    worker = "python manage.py clusterconsensus_worker"
    with three_hosts(tmp_path) as hosts:
        master, *others = hosts
        for host in hosts:
            (host.home / "shop/periodic.py").write_text(PERIODIC)
            with (host.home / "shop/settings.py").open("a") as file:
                file.write(SETTINGS)
            host.start("clusterconsensus serve")
        for moment in ("die-after", "die-before"):
            (master.home / moment).touch()
            assert until(master.start(worker).poll, "the worker dies") == 9
            (master.home / moment).unlink()
            master.processes.pop()
        master.start(worker)
        master.make_master(master.name)
        until(lambda: len(master.started_tasks()) > 3, "the schedule runs again")
        others[0].start(worker)
        until(others[0].started_tasks, "the second worker runs tasks")
        master.kill()
        count = len(others[0].started_tasks())
        until(lambda: len(others[0].started_tasks()) > count + 2, "the schedule continues")
        others[0].shell(COMPARE)
