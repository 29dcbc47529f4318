"""Results and open chords survive an upgrade, also among workers of both releases."""

import sys

import pytest
from celery import chord

from tests.celery_adapter.broker_site import Site
from tests.celery_adapter.released import released_variables
from tests.harness.processes import Process
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.slow

OLD_APP = """
import os

import clusterconsensus
from celery import Celery, chord

assert clusterconsensus.__file__.startswith(os.environ["PYTHONPATH"])
app = Celery(broker="clusterconsensus://", backend="clusterconsensus://")
app.conf.update(broker_transport="clusterconsensus.celery:Transport", task_acks_late=True)

@app.task(name="echo")
def echo(value):
    return value
"""

DEDUPLICATING_WORKER = """
app.conf.worker_deduplicate_successful_tasks = True
app.worker_main(["worker", "-P", "solo"])
"""

CHORDS_AND_WORKER = """
app.backend.mark_as_failure("failed", KeyError("old"))
app.GroupResult("saved", [app.AsyncResult("old-old-0")]).save()
for last in ("old", "new"):
    queues = ["old", "new", f"last-{last}"]
    parts = [echo.s(n).set(queue=name, task_id=f"old-{last}-{n}") for n, name in enumerate(queues)]
    chord(parts, echo.s().set(queue="new", task_id=f"old-{last}")).delay()
app.worker_main(["worker", "-P", "solo", "-Q", "old", "-n", "old@test"])
"""


def test_chords_of_each_version_are_ended_by_workers_of_each(tmp_path, tmp_path_factory):
    settings = {"task_acks_late": True, "imports": ["tests.celery_adapter.backend_app"]}
    with Site(tmp_path, result_backend="clusterconsensus://", **settings) as site:
        app = site.app

        def echo(id, queue, *arguments):
            return app.signature("echo", arguments, queue=queue, task_id=id)

        def results(suffix):
            ids = ["old-old", "old-new", "new-old", "new-new"]  # the opener and the last worker
            return [app.AsyncResult(id + suffix).get(2 * PATIENCE) for id in ids]

        for last in ("old", "new"):
            queues = ["old", "new", f"last-{last}"]
            parts = [echo(f"new-{last}-{n}", queue, n) for n, queue in enumerate(queues)]
            chord(parts, echo(f"new-{last}", "old"), app=app).delay()
        old = site.environment | released_variables(tmp_path_factory)
        command = [sys.executable, "-c", OLD_APP + CHORDS_AND_WORKER]
        site.enter_context(Process(command, tmp_path / "log", cwd=tmp_path, env=old))
        assert results("-0") == [0] * 4
        assert app.AsyncResult("failed").result.args == ("old",)
        assert app.GroupResult.restore("saved").get(PATIENCE) == [0]

        site.worker("-Q", "new", concurrency=1)
        assert results("-1") == [1] * 4
        app.control.add_consumer("last-old", destination=["old@test"])
        app.control.add_consumer("last-new", destination=["w0@test"])
        assert results("") == [[0, 1, 2]] * 4
        site.until(lambda: not site.store.range("celery/chords/", limit=1).kvs)


def test_old_worker_that_deduplicates_ends_the_chord_of_a_killed_one(tmp_path, tmp_path_factory):
    settings = {
        "result_backend": "clusterconsensus://",
        "task_acks_late": True,
        "worker_deduplicate_successful_tasks": True,
        "imports": ["tests.celery_adapter.backend_app"],
    }
    with Site(tmp_path, lease_seconds=8, **settings) as site:
        (tmp_path / "kill-worker").touch()
        new = site.worker()
        part = site.app.signature("echo", [1], task_id="part")
        callback = site.app.signature("count", ["end"], queue="callbacks")
        chord([part], callback, app=site.app).delay()
        site.until(lambda: new.poll() is not None)
        assert site.app.AsyncResult("part").get(PATIENCE) == 1

        old = site.environment | released_variables(tmp_path_factory)
        command = [sys.executable, "-c", OLD_APP + DEDUPLICATING_WORKER]
        site.enter_context(Process(command, tmp_path / "log", cwd=tmp_path, env=old))
        site.wait_until_empty()
        assert site.store.queue("celery:callbacks").size() == 1
