"""A failed task is a dead letter, fires the alert, and is kept within limits."""

import pytest

from clusterconsensus import NoMasterError
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from tests.django_backends import task_app
from tests.django_backends.task_app import (
    QUEUE,
    backend,
    configured,
    failed_command,
    failing,
    in_store,
    keys,
    refreshed,
    work,
)
from tests.monitoring.alerts import problems
from tests.support.error_table import example
from tests.sync.helpers import until

app, own_settings, signalled = task_app.app, task_app.own_settings, task_app.signalled

RECORDS = "clusterconsensus.jobs.tasks.records"
DAY = 86400


def alerts(app):
    """Return the alerts, except that of the sweep, which has no runner between the steps."""
    return [name for name in in_store(app, problems)[0] if name != "ScheduleOverdue"]


def listed():
    return {line.split("  ")[1] for line in failed_command()}


def set_quota(app, size_bytes):
    bridge_of(app.store).call(lambda: wrapped(app.store).change(SetQuota(size_bytes)))


@pytest.mark.slow
def test_failed_task_fires_the_alert_for_a_week_and_then_leaves_nothing(app):
    with configured(MAX_ATTEMPTS=2):
        result, _ = failing(app, 2), app.echo.enqueue()
        work(app)
    [letter] = app.store.queue(QUEUE).dead_letters()
    assert (letter.error, letter.tries) == ("ValueError: no luck 2", 2)
    assert letter.host == refreshed(result).worker_ids[1]
    assert result.id.encode() in letter.value
    assert (letter.task_name, letter.task_id) == (result.task.module_path, result.id)
    app.store.advance(7 * DAY - 600)
    finding = in_store(app, problems)[1][0]
    assert (alerts(app), listed()) == (["QueueHasDeadLetters"], {result.id})
    assert finding.startswith(f"dead letters in queue '{QUEUE}'")
    app.store.advance(1200)
    assert (alerts(app), keys(app), app.store.range("queue/").count) == ([], [], 0)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["requeue", "retry", "both"])
def test_rerun_clears_the_alert_restores_the_attempts_and_can_fail_again(app, way):
    def rerun():
        if way != "retry":
            assert app.store.queue(QUEUE).revive() == 1
        if way != "requeue":
            failed_command("--retry-all")
        assert alerts(app) == []
        work(app)

    with configured(MAX_ATTEMPTS=2):
        result = failing(app, 5)
        work(app)
        rerun()
        assert (refreshed(result).attempts, alerts(app)) == (4, ["QueueHasDeadLetters"])
        rerun()
    assert (refreshed(result).return_value, alerts(app), len(keys(app))) == (6, [], 1)
    app.store.advance(DAY + 60)
    assert in_store(app, lambda store: len(store.state.leases)) == 0


def test_discard_clears_the_alert_and_keeps_the_result(app):
    result = failing(app, 1)
    work(app)
    assert app.store.queue(QUEUE).discard() == 1
    assert (listed(), alerts(app)) == ({result.id}, [])


@pytest.mark.slow
@pytest.mark.parametrize("ttl", [30 * DAY, None])
def test_longer_result_ttl_also_applies_to_failures(app, ttl):
    with configured(RESULT_TTL=ttl):
        result = failing(app, 1)
        work(app)
        app.store.advance(29 * DAY)
        assert (listed(), alerts(app)) == ({result.id}, ["QueueHasDeadLetters"])


def test_cancelled_task_fires_no_alert_and_is_not_kept(app):
    result = app.echo.enqueue()
    app.store.queue(QUEUE).clear()
    assert (listed(), alerts(app)) == ({result.id}, [])
    app.store.advance(DAY + 60)
    assert keys(app) == []


@pytest.mark.slow
@pytest.mark.parametrize("attempts", [1, 3])
def test_task_that_no_worker_has_is_kept_and_is_a_dead_letter_again_after_a_requeue(
    app, monkeypatch, attempts
):
    result, queue = app.echo.enqueue(), app.store.queue(QUEUE)
    monkeypatch.setattr(app, "echo", app.plain)
    with configured(MAX_ATTEMPTS=attempts, MAX_TRIES=2):
        for _ in range(2):
            queue.revive()
            work(app)
            assert (listed(), len(queue.dead())) == ({result.id}, 1)
            app.store.advance(3 * DAY)


@pytest.mark.slow
def test_sweep_adds_the_dead_letter_if_the_worker_did_not(app, monkeypatch):
    def fail(*arguments):
        raise example(NoMasterError)

    result = failing(app, 1)
    with monkeypatch.context() as outage:
        outage.setattr(f"{RECORDS}.Records.close", fail)
        work(app)
    assert (refreshed(result).status, alerts(app)) == ("FAILED", [])
    with backend(app).jobs([]):
        until(lambda: app.store.advance(60) and app.store.queue(QUEUE).dead())


def test_failed_task_whose_acknowledgement_was_lost_does_not_run_again(app):
    result = failing(app, 1)
    task_app.deliver(app, result, token=1)
    work(app)
    assert (listed(), alerts(app)) == ({result.id}, ["QueueHasDeadLetters"])
    assert refreshed(result).attempts == 1


def test_failure_in_a_full_store_is_saved_and_its_dead_letter_waits_for_room(app, monkeypatch):
    monkeypatch.setattr("traceback.format_exception", lambda error: ["ValueError: short"])
    result = failing(app, 1)
    set_quota(app, 100)
    work(app)
    assert (listed(), app.store.queue(QUEUE).dead()) == ({result.id}, [])
    set_quota(app, 10**6)
    assert (listed(), len(app.store.queue(QUEUE).dead())) == ({result.id}, 1)
