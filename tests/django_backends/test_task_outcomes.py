"""A task's outcome is saved with its acknowledgement, without weakening what happens on a fault."""

import contextlib
import threading

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.store.model.atomic_operations import Finish
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from tests.django_backends import task_app
from tests.django_backends.task_app import QUEUE, backend, keys, refreshed, work
from tests.support.faults import application_errors
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, until

app, own_settings, signalled = task_app.app, task_app.own_settings, task_app.signalled


@pytest.fixture(autouse=True)
def quick_retries(app, monkeypatch):
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.RETRY_SECONDS", 0.01)


@contextlib.contextmanager
def receiving(app, receiver):
    app.framework.signals.task_finished.connect(receiver)
    try:
        yield
    finally:
        app.framework.signals.task_finished.disconnect(receiver)


def set_quota(app, size_bytes):
    bridge_of(app.store).call(lambda: wrapped(app.store).change(SetQuota(size_bytes)))


def statuses(signalled):
    return [status for _, status in signalled]


@pytest.mark.parametrize("size", [1, 500_000])
def test_one_revision_saves_the_outcome_and_removes_the_entry_and_the_pointer(app, size):
    app.echo.enqueue("x" * size)
    work(app)
    [record] = app.store.range("django-tasks:").kvs
    earlier = record.mod_revision - 1
    assert app.store.range(f"queue/{QUEUE}/entries/", revision=earlier).count == 1
    assert app.store.range("django-tasks:", revision=earlier).count == 2
    assert app.store.range(f"queue/{QUEUE}/entries/", revision=earlier + 1).count == 0
    assert app.store.range("django-tasks:", revision=earlier + 1).count == 1


def test_slow_receiver_sees_the_result_holds_up_no_task_and_is_awaited_by_a_stop(app):
    seen, released = [], threading.Event()

    def receive(task_result, **kwargs):
        seen.append(app.echo.get_result(task_result.id).return_value)
        if len(seen) == 1:
            released.wait(PATIENCE)
            seen.append("released")

    results = [app.echo.enqueue(number) for number in range(2)]
    with receiving(app, receive), backend(app).jobs(["default"], grace=PATIENCE) as slow:
        until(lambda: seen)
        with backend(app).jobs(["default"]):
            until(lambda: len(seen) == 2)
        stop = Background(lambda: (slow.stop(), seen.append("stopped")))
        stop.join(0.05)
        released.set()
        stop.join(PATIENCE)
    assert seen == [[[0], {}], [[1], {}], "released", "stopped"]
    assert [refreshed(each).attempts for each in results] == [1, 1]


@pytest.mark.parametrize("is_noticed", [True, False])
def test_outcome_of_a_lost_claim_is_saved_if_no_other_attempt_has_started(
    app, monkeypatch, signalled, is_noticed
):
    def lose_claim(context):
        app.calls.append(context.attempt)
        if is_noticed:
            app.store.expire_leases()
        else:
            app.store.delete_range(f"queue/{QUEUE}/claims/")

    monkeypatch.setattr(app, "hook", lose_claim)
    result = app.call_hook.enqueue()
    with backend(app).jobs(["default"]):
        until(lambda: app.calls and len(keys(app)) == 1)
    work(app)
    assert (refreshed(result).status, app.calls, len(keys(app))) == ("SUCCESSFUL", [1], 1)
    assert statuses(signalled) == ["READY", "RUNNING", "SUCCESSFUL"]


def test_outcome_does_not_replace_the_failure_of_a_task_that_was_abandoned(app, monkeypatch):
    def abandoned(context):
        app.store.delete_range(f"queue/{QUEUE}/entries/")
        app.calls.append(refreshed(result).status)

    monkeypatch.setattr(app, "hook", abandoned)
    result = app.call_hook.enqueue()
    with backend(app).jobs(["default"]):
        until(lambda: app.calls)
    assert app.calls == [refreshed(result).status] == ["FAILED"]


@pytest.mark.parametrize("is_applied", [True, False])
def test_unknown_outcome_neither_repeats_nor_loses_a_task(app, monkeypatch, signalled, is_applied):
    internals, timed_out = wrapped(app.store).internals, []
    atomic = internals.atomic

    async def time_out_once(change, *arguments):
        if not isinstance(change, Finish) or timed_out:
            return await atomic(change, *arguments)
        timed_out.append(is_applied and await atomic(change, *arguments))
        raise OutcomeUnknownError("timed out")

    monkeypatch.setattr(internals, "atomic", time_out_once)
    results = [app.echo.enqueue(number) for number in range(2)]
    work(app)
    assert (len(timed_out), sorted(app.calls), len(keys(app))) == (1, [[0], [1]], 2)
    assert [(refreshed(each).status, each.attempts) for each in results] == [("SUCCESSFUL", 1)] * 2
    assert statuses(signalled).count("SUCCESSFUL") == 2


def test_large_outcome_waits_for_room_and_keeps_its_entry(app, monkeypatch, caplog):
    monkeypatch.setattr(app, "hook", lambda context: "x" * 10_000)
    result = app.call_hook.enqueue()
    set_quota(app, 1000)
    with backend(app).jobs(["default"]):
        until(lambda: f"{result.id!r} is waiting for the store" in caplog.text)
        assert "finished, but was not acknowledged" in caplog.text
        assert refreshed(result).status == "RUNNING"
        set_quota(app, 10**6)
        until(lambda: refreshed(result).status == "SUCCESSFUL")
    assert (result.attempts, len(result.return_value)) == (1, 10_000)


def test_outcome_of_two_kilobytes_needs_no_room(app, monkeypatch):
    monkeypatch.setattr(app, "hook", lambda context: "x" * 2000)
    results = [app.call_hook.enqueue() for _ in range(3)]
    set_quota(app, 1000)
    with backend(app).jobs(["default"], grace=0):
        until(lambda: all(refreshed(each).status == "SUCCESSFUL" for each in results))


@pytest.mark.slow
def test_error_of_a_task_is_recorded_as_its_own_whatever_its_class(app):
    """The worker also handles timeouts and the errors of the store, but only its own."""

    def fail(context):
        raise errors[context.task_result.id]

    results = [app.call_hook.enqueue() for _ in application_errors()]
    errors = dict(zip((each.id for each in results), application_errors(), strict=True))
    app.hook = fail
    work(app)
    assert [
        (each.status, each.attempts, [error.exception_class for error in each.errors])
        for each in map(refreshed, results)
    ] == [("FAILED", 1, [type(error)]) for error in errors.values()]
