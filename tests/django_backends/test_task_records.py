"""The ids, listings and requeues of Django's tasks, which share their code with ``Jobs.task``."""

import json
import logging
import uuid

import pytest

from clusterconsensus.cli import main as cli
from clusterconsensus.jobs import Jobs
from clusterconsensus.monitoring.health import findings
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from tests.django_backends import task_app
from tests.django_backends.task_app import (
    DAILY,
    QUEUE,
    backend,
    configured,
    failed_command,
    failing,
    in_store,
    keys,
    refreshed,
    registered,
    work,
)
from tests.sync.helpers import served

app, own_settings = task_app.app, task_app.own_settings

DAY = 86400


def test_discarded_task_frees_its_allowance_and_is_retried_by_its_uuid(app, caplog):
    caplog.set_level(logging.INFO, "clusterconsensus.jobs.finished")
    column = uuid.UUID(failing(app, 1).id)
    work(app)
    assert (app.store.queue(QUEUE).discard(str(column)), len(keys(app))) == (1, 1)
    failed_command("--retry", str(column).upper(), column.hex)
    work(app)
    assert backend(app).get_result(column).return_value == 2
    for end in ("failed", "succeeded"):
        assert f"task {column.hex} ('{app.call_hook.module_path}') {end} in " in caplog.text


@pytest.mark.slow
def test_requeued_task_outlasts_the_week_of_its_failure(app):
    result = failing(app, 1)
    work(app)
    app.store.queue(QUEUE).revive()
    app.store.advance(8 * DAY)
    work(app)
    assert refreshed(result).return_value == 2


@pytest.mark.slow
def test_task_in_a_former_queue_does_not_make_its_schedule_skip(app, monkeypatch):
    for name in ("default", "new"):
        monkeypatch.setattr(app, "echo", app.echo.using(queue_name=name))
        with configured(SCHEDULES=DAILY, SKIP_OVERLAPS=True), backend(app).jobs([]):
            registered(app)
            for _ in range(3):
                app.store.advance(DAY)
        assert app.store.queue(f"django-tasks:default:{name}").size() == 1


@pytest.mark.slow
def test_command_lists_and_cancels_a_task_which_can_still_be_retried(app, tmp_path, capsys):
    with served(tmp_path) as (app.store, address):
        result = app.echo.enqueue("secret")
        assert cli(["store", "tasks", "--json", "--address", address]) == 0
        [row] = json.loads(capsys.readouterr().out)["rows"]
        assert (row["id"], row["queue"], "secret" in str(row)) == (result.id, QUEUE, False)
        assert cli(["store", "cancel", QUEUE, str(uuid.UUID(result.id)), "--address", address]) == 0
        assert refreshed(result).status == "FAILED"
        failed_command("--retry-all")
        assert (refreshed(result).status, result.args) == ("READY", ["secret"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["django", "jobs"])
def test_quota_warning_names_results_only_if_they_are_the_cause(app, kind):
    def warning():
        size = in_store(app, lambda store: store.state.size_bytes)
        bridge_of(app.store).call(lambda: wrapped(app.store).change(SetQuota(size + 1000)))
        status = in_store(app, lambda store: store.participant.status())
        return next(each.text for each in findings(status) if "quota" in each.text)

    task = app.echo if kind == "django" else Jobs(app.store).task(lambda: None)
    for _ in range(10):
        task.enqueue()
    assert "result_ttl" not in warning()
    work(app) if kind == "django" else app.store.run_until_empty(task)
    assert "lower result_ttl" in warning()
