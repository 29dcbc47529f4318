"""Workers and senders of the previous release and of this version share one queue."""

import sys

import pytest

from tests.celery_adapter.broker_site import Site
from tests.celery_adapter.released import released_variables
from tests.harness.commands import run_process
from tests.harness.processes import Process
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.children import SOURCE

APP = """
import os
import sys

from celery import Celery, signals

import clusterconsensus

assert clusterconsensus.__file__.startswith(os.environ["PYTHONPATH"])
AGE = os.environ["AGE"]
app = Celery(broker="clusterconsensus://localhost:6379/0")
app.conf.update(broker_transport="clusterconsensus.celery:Transport", task_acks_late=True)


def write(text):
    with open("notes", "a") as file:
        file.write(f"{text}@{AGE}\\n")


note = app.task(name="note")(write)
signals.worker_ready.connect(lambda **_: write("ready"), weak=False)
signals.task_revoked.connect(lambda request, **_: write(f"skipped-{request.id}"), weak=False)

if __name__ == "__main__":
    for word in sys.argv[1:]:
        action, id = word.split(":")
        if action == "revoke":
            app.control.revoke(id)
        else:
            note.apply_async([id], task_id=id, countdown=1 if action == "delay" else None)
"""


@pytest.mark.slow
@pytest.mark.parametrize("ages", [("old", "new"), ("new", "old")], ids="-".join)
def test_versions_share_plain_delayed_and_revoked_tasks(tmp_path, tmp_path_factory, ages):
    def options(age):
        variables = sources[age] | {"AGE": age}
        return {"cwd": tmp_path, "env": site.environment | variables}

    def send(age, *words):
        run_process([sys.executable, "shop.py", *words], check=True, **options(age))

    def start_worker(age):
        command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-P", "threads"]
        process = Process([*command, "-n", age], tmp_path / "log", is_group=True, **options(age))
        site.enter_context(process)
        site.wait_for(f"ready@{age}")

    sources = {"old": released_variables(tmp_path_factory), "new": {"PYTHONPATH": str(SOURCE)}}
    first, second = ages
    (tmp_path / "shop.py").write_text(APP)
    with Site(tmp_path) as site:
        send(second, "send:a", "delay:b", "send:c", "delay:d", "delay:e", "revoke:c", "revoke:d")
        send(first, "revoke:e")
        start_worker(first)
        expected = ["a", "b", "skipped-c", "skipped-d", "skipped-e"]
        site.wait_for(*(f"{each}@{first}" for each in expected))

        start_worker(second)
        assert len(site.app.control.ping(limit=2, timeout=PATIENCE)) == 2
        for age in sources:
            words = [f"{how}:{age}-{how}-{n}" for how in ("send", "delay") for n in range(10)]
            send(age, *words)
            expected += [word.partition(":")[2] for word in words]
        site.until(lambda: len(site.notes()) >= len(expected) + 2)
        site.wait_until_empty()
        runs = [note.split("@") for note in site.notes() if not note.startswith("ready")]
        assert sorted(task for task, _ in runs) == sorted(expected)
        assert {age for _, age in runs} == set(ages)
        assert not site.store.range("celery/delayed/").kvs
