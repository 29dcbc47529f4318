"""Each condition of a guard, and each error of a handler, in the steps of a task."""

from asyncio import CancelledError

import pytest

from clusterconsensus import (
    DeniedError,
    NoMasterError,
    OutcomeUnknownError,
    ParticipantClosedError,
    SessionExpiredError,
)
from clusterconsensus.jobs import orphaned_claims
from clusterconsensus.jobs.tasks.store_calls import drive
from clusterconsensus.store import QuotaExceededError
from clusterconsensus.store.model.atomic_operations import Finish, Reject
from clusterconsensus.sync.wrapper import wrapped
from tests.django_backends import task_app
from tests.django_backends.task_app import (
    QUEUE,
    backend,
    configured,
    deliver,
    keys,
    refreshed,
    work,
)
from tests.jobs.overtime import set_overtime
from tests.support.error_table import example
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, until

app, own_settings, signalled = task_app.app, task_app.own_settings, task_app.signalled

PASSING = [NoMasterError, OutcomeUnknownError, SessionExpiredError, QuotaExceededError]
LASTING = [DeniedError, ParticipantClosedError]
STEPS = ["start", "retry", "save"]


class Claim:
    """The ``held`` of a delivery, which is true until it is lost."""

    is_lost = False

    def __bool__(self):
        return not self.is_lost


@pytest.fixture(autouse=True)
def quick_retries(app, monkeypatch):
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.RETRY_SECONDS", 0)


def failing_step(app, monkeypatch, step, errors):
    """Enqueue a task, and make a step's writes raise until the iterator ``errors`` ends."""

    def fail(*arguments, **options):
        if (error := next(errors, None)) is not None:
            raise example(error)
        return write(*arguments, **options)

    def hook(context):
        app.calls.append(context.attempt)
        monkeypatch.setattr(app.store, method, fail)
        if step == "retry":
            raise ValueError("no luck")

    method = "put_if" if step == "save" else "transaction"
    write, app.hook = getattr(app.store, method), hook
    result = app.call_hook.enqueue()
    if step == "start":
        monkeypatch.setattr(app.store, method, fail)
    return result


# -- errors of the store


@pytest.mark.parametrize("error", PASSING)
@pytest.mark.parametrize("step", STEPS)
def test_step_is_repeated_after_a_passing_error_and_logs_once(
    app, monkeypatch, caplog, step, error
):
    with configured(MAX_ATTEMPTS=2):
        result = failing_step(app, monkeypatch, step, iter([error] * 3))
        if step == "retry":
            with pytest.raises(ValueError, match="no luck"):
                deliver(app, result, token=1)
        else:
            deliver(app, result, token=1)
    expected = ("READY", 1) if step == "retry" else ("SUCCESSFUL", 0)
    assert (refreshed(result).status, len(result.errors)) == expected
    assert (app.calls, caplog.text.count("is waiting for the store")) == ([1], 1)


@pytest.mark.parametrize("error", PASSING)
def test_acknowledgement_is_repeated_after_a_passing_error(app, monkeypatch, signalled, error):
    async def fail_once(change, *arguments):
        if isinstance(change, Finish) and errors:
            raise errors.pop()
        return await atomic(change, *arguments)

    internals, errors = wrapped(app.store).internals, [example(error)]
    atomic = internals.atomic
    monkeypatch.setattr(internals, "atomic", fail_once)
    result = app.echo.enqueue()
    task_app.work(app)
    assert (refreshed(result).status, app.calls, errors) == ("SUCCESSFUL", [[]], [])
    assert [status for _, status in signalled] == ["READY", "RUNNING", "SUCCESSFUL"]


@pytest.mark.parametrize("error", LASTING)
@pytest.mark.parametrize("step", STEPS)
def test_step_is_not_repeated_after_a_lasting_error(app, monkeypatch, step, error):
    with configured(MAX_ATTEMPTS=2), pytest.raises(error):
        deliver(app, failing_step(app, monkeypatch, step, iter([error])), token=1)


@pytest.mark.parametrize("step", STEPS)
def test_step_is_repeated_only_while_the_entry_is_held(app, monkeypatch, step):
    def errors():
        yield QuotaExceededError
        claim.is_lost = True
        yield NoMasterError

    claim = Claim()
    with configured(MAX_ATTEMPTS=2), pytest.raises(NoMasterError):
        deliver(app, failing_step(app, monkeypatch, step, errors()), token=1, held=claim)


def test_each_repetition_waits(app, monkeypatch):
    def sleep(seconds):
        pauses.append(seconds)

    pauses = []
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.RETRY_SECONDS", 123)
    result = failing_step(app, monkeypatch, "save", iter([NoMasterError] * 3))
    monkeypatch.setattr("time.sleep", sleep)
    deliver(app, result, token=1)
    assert pauses.count(123) == 3


def test_task_stays_successful_and_is_swept_if_its_cleanup_fails(app, monkeypatch):
    def hook(context):
        monkeypatch.setattr(app.store, "transaction", fail)

    def fail(*arguments):
        raise example(NoMasterError)

    write, app.hook, result = app.store.transaction, hook, app.call_hook.enqueue()
    deliver(app, result, token=1)
    assert (refreshed(result).status, len(keys(app))) == ("SUCCESSFUL", 2)
    monkeypatch.setattr(app.store, "transaction", write)
    app.store.delete_range("queue/")
    with backend(app).jobs([]):
        until(lambda: app.store.advance(60) and len(keys(app)) == 1)
    assert refreshed(result).status == "SUCCESSFUL"


# -- records that have changed or are gone


def test_later_delivery_of_a_finished_task_does_not_run_it(app):
    result = app.echo.enqueue()
    for token in (1, 2):
        deliver(app, result, token=token)
    assert (refreshed(result).attempts, app.calls) == (1, [[]])


def test_earlier_delivery_of_a_running_task_does_not_run_it(app):
    def hook(context):
        app.calls.append(context.attempt)
        if context.attempt == 1:
            deliver(app, result, token=1)

    app.hook, result = hook, app.call_hook.enqueue()
    deliver(app, result, token=2)
    assert (refreshed(result).status, app.calls) == ("SUCCESSFUL", [1])


def test_abandoned_task_runs_when_its_entry_is_delivered_again(app):
    result = app.echo.enqueue()
    app.store.delete_range("queue/")
    assert refreshed(result).status == "FAILED"
    deliver(app, result, token=1)
    assert (refreshed(result).status, app.calls) == ("SUCCESSFUL", [[]])


@pytest.mark.slow
@pytest.mark.parametrize("attempts", [1, 2])
def test_failure_after_a_crash_is_final_although_its_entry_stays(app, monkeypatch, attempts):
    from clusterconsensus.django.tasks.execution import Execution

    async def time_out(store, claim):
        raise OutcomeUnknownError("timed out")

    def crash(context):
        app.hook = lambda context: "rerun"
        claim = orphaned_claims.JobReport(
            "", "", Reject(b"", b"", 0, "", ""), result.id, token=1, tries=1
        )
        execution = Execution(backend(app), backend(app)._records())
        with pytest.raises(OutcomeUnknownError):
            execution.fail_blocked(claim, ChildProcessError("died"))

    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.acknowledge", time_out)
    with configured(MAX_TRIES=1, MAX_ATTEMPTS=attempts):
        app.hook, result = crash, app.call_hook.enqueue()
        deliver(app, result, token=1)
        assert refreshed(result).status == "FAILED"
        work(app)
        assert refreshed(result).status == "FAILED"
        assert "died in its last try" in result.errors[-1].traceback
        task_app.failed_command()  # it sweeps
        assert app.store.queue(QUEUE).revive() == 1
        work(app)
        assert refreshed(result).return_value == "rerun"


def test_outcome_of_a_task_whose_record_was_deleted_is_dropped(app, signalled, caplog):
    app.hook = lambda context: bool(app.store.delete_range("django-tasks:default/results/"))
    deliver(app, app.call_hook.enqueue(), token=1)
    assert [status for _, status in signalled] == ["READY", "RUNNING"]
    assert "is dropped" in caplog.text


def test_task_without_record_and_entry_is_swept(app):
    app.echo.enqueue()
    app.store.delete_range("django-tasks:default/results/")
    app.store.delete_range("queue/")
    assert len(keys(app)) == 1
    with backend(app).jobs([]):
        until(lambda: app.store.advance(60) and not keys(app))


def test_sweep_keeps_a_task_whose_entry_is_requeued_meanwhile(app, monkeypatch):
    def status(queue, id):
        return answers.pop() if answers else true_status(queue, id)

    kind = type(app.store.queue(QUEUE))
    result, answers, true_status = app.echo.enqueue(), ["dead"], kind.status
    monkeypatch.setattr(kind, "size", lambda queue: 0)
    monkeypatch.setattr(kind, "status", status)
    with backend(app).jobs([]):
        until(lambda: app.store.advance(60) and not answers)
    assert (refreshed(result).status, len(keys(app))) == ("READY", 2)


def test_sweep_ends_if_entries_are_added_while_it_counts(app, monkeypatch):
    result = app.echo.enqueue()
    monkeypatch.setattr(type(app.store.queue(QUEUE)), "size", lambda queue: 0)
    assert list(drive(backend(app)._records().orphans("default"))) == []
    assert refreshed(result).status == "READY"


def test_second_attempt_keeps_the_first_start_and_the_first_error(app):
    def hook(context):
        app.calls.append((context.task_result.started_at, context.task_result.last_attempted_at))
        raise ValueError("no luck")

    app.hook = hook
    with configured(MAX_ATTEMPTS=2):
        result = app.call_hook.enqueue()
        task_app.work(app)
    assert len(refreshed(result).errors) == 2
    (started, first), (still_started, second) = app.calls
    assert started == first == still_started < second


def test_error_in_the_last_try_fails_a_task_that_has_attempts_left(app):
    app.hook = lambda context: 1 / 0
    with configured(MAX_ATTEMPTS=5):
        result = app.call_hook.enqueue()
        deliver(app, result, token=1, is_last_try=True)
    assert (refreshed(result).status, len(result.errors)) == ("FAILED", 1)


def test_task_that_has_never_started_runs_however_often_it_was_delivered(app):
    with configured(MAX_ATTEMPTS=2, MAX_TRIES=1):
        result = app.echo.enqueue()
        deliver(app, result, token=1, tries=9)
    assert refreshed(result).status == "SUCCESSFUL"


# -- interruptions


def test_error_within_the_time_limit_fails_the_task(app):
    app.hook = lambda context: 1 / 0
    with configured(TIME_LIMIT=3600):
        result = app.call_hook.enqueue()
        deliver(app, result, token=1)
    assert [each.exception_class for each in refreshed(result).errors] == [ZeroDivisionError]


@pytest.mark.parametrize("time_limit", [None, 3600])
def test_async_task_is_cancelled_when_its_entry_is_lost(app, time_limit):
    def run():
        with configured(TIME_LIMIT=time_limit), pytest.raises(CancelledError):
            deliver(app, result, token=1, held=claim)
        app.calls.append("raised")

    result, claim = app.wait_for_ever.enqueue(), Claim()
    worker = Background(run)
    until(lambda: app.calls)
    claim.is_lost = True
    worker.join(PATIENCE)
    assert (app.calls, refreshed(result).errors) == (["waiting", "cancelled", "raised"], [])


def test_async_task_is_cancelled_at_its_limit_although_its_entry_is_held(app, signalled):
    with configured(TIME_LIMIT=0.01):
        result = app.wait_for_ever.enqueue()
        deliver(app, result, token=1)
    assert refreshed(result).status == "FAILED"
    assert [each.exception_class for each in result.errors] == [TimeoutError]
    assert [status for _, status in signalled] == ["READY", "RUNNING", "FAILED"]


def test_timeout_that_cannot_be_saved_is_logged(app, monkeypatch, caplog):
    def fail(*arguments, **options):
        raise example(DeniedError)

    set_overtime(monkeypatch, 0)
    with configured(TIME_LIMIT=0.01):
        result = app.wait_for_ever.enqueue()
        monkeypatch.setattr(app.store, "put_if", fail)
        with pytest.raises(TimeoutError, match="TIME_LIMIT"):
            deliver(app, result, token=1)
    assert f"the timeout of task {result.id} was not saved" in caplog.text
