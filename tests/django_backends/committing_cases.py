"""The views and tests of a project with ``ON_COMMIT``. ``test_task_commit`` runs them."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.http import HttpResponse
from django.test import TestCase, TransactionTestCase
from django.urls import path

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.django.tasks.framework import exceptions, package, signals
from clusterconsensus.django.testing import current_store, run_tasks
from clusterconsensus.store import PartlyAddedError

calls = []


@package.task
def note(value):
    calls.append(value)
    if value == "parent":
        note.enqueue("child")


def stored():
    return current_store().queue("django-tasks:default:default").size()


def view(request, outcome):
    note.enqueue(outcome).refresh()
    if outcome == "fail":
        raise ValueError(outcome)
    return HttpResponse(stored())


@transaction.non_atomic_requests
async def async_view(request):
    await note.aenqueue("async")
    return HttpResponse()


urlpatterns = [path("async", async_view), path("<outcome>", view)]


def ran():
    calls.clear()
    run_tasks()
    return calls


class RealTransactions(TransactionTestCase):
    databases = "__all__"

    def test_task_is_stored_and_signalled_at_the_commit(self):
        seen = []
        signals.task_enqueued.connect(receiver := lambda **kwargs: seen.append(kwargs))
        self.addCleanup(signals.task_enqueued.disconnect, receiver)
        with transaction.atomic(), ThreadPoolExecutor(1) as elsewhere:
            result = note.enqueue(value := ["first"])
            value.append("changed later")
            assert (stored(), len(seen), note.get_result(result.id)) == (0, 0, result)
            error = elsewhere.submit(note.get_result, result.id).exception()
            assert isinstance(error, exceptions.TaskResultDoesNotExist)
        assert (stored(), len(seen), ran()) == (1, 1, [["first"]])

    def test_many_tasks_are_checked_at_the_call_and_stored_at_the_commit(self):
        backend = note.get_backend()
        with transaction.atomic():
            with pytest.raises(TypeError):
                backend.enqueue_many(note, [(0,), (object(),)])
            with transaction.atomic():
                backend.enqueue_many(note, [(0,)])
                transaction.set_rollback(True)
            results = backend.enqueue_many(note, [(1,), {"value": 2}, (3,)])
            assert (stored(), note.get_result(results[1].id)) == (0, results[1])
        assert ran() == [1, 2, 3]

    def test_partly_stored_tasks_are_signalled_and_the_others_logged(self):
        seen, error = [], PartlyAddedError("added 1 of 3", ["entry"], 1)
        signals.task_enqueued.connect(receiver := lambda **kwargs: seen.append(kwargs))
        self.addCleanup(signals.task_enqueued.disconnect, receiver)
        with (
            mock.patch("clusterconsensus.jobs.tasks.records.put_entries", side_effect=error),
            self.assertLogs("clusterconsensus.django") as logs,
            pytest.raises(PartlyAddedError),
            transaction.atomic(),
        ):
            ids = [each.id for each in note.get_backend().enqueue_many(note, [(1,), (2,), (3,)])]
        assert [each["task_result"].id for each in seen] == error.ids == ids[:1]
        assert ([each.args[0] for each in logs.records], error.task_ids) == (ids[1:], ids[:2])

    def test_rollback_of_a_savepoint_drops_only_its_task(self):
        with transaction.atomic():
            note.enqueue("before")
            with transaction.atomic():
                dropped = note.enqueue("dropped")
                transaction.set_rollback(True)
            with pytest.raises(exceptions.TaskResultDoesNotExist):
                dropped.refresh()
            note.enqueue("after")
        assert ran() == ["before", "after"]

    def test_task_waits_for_every_database_with_a_transaction(self):
        for outer, inner in [("default", "other"), ("other", "default")]:
            for failing in (outer, inner, None):
                with transaction.atomic(outer):
                    with transaction.atomic(inner):
                        note.enqueue(failing)
                        transaction.set_rollback(failing == inner, inner)
                    assert stored() == 0
                    transaction.set_rollback(failing == outer, outer)
            assert ran() == [None]

    def test_invalid_task_fails_at_the_call(self):
        with transaction.atomic():
            with pytest.raises(TypeError):
                note.enqueue(object())
            with pytest.raises(ValueError, match="524288"):
                note.enqueue("x" * 600_000)
        assert stored() == 0

    def test_error_of_the_store_is_raised_after_the_commit(self):
        broken = mock.patch.object(
            type(current_store()), "queue", side_effect=OutcomeUnknownError("x")
        )
        with broken, pytest.raises(OutcomeUnknownError), transaction.atomic():
            result = note.enqueue("lost")
        assert result.status == "READY"

    def test_each_task_that_an_error_loses_is_logged_without_its_arguments(self):
        @transaction.atomic
        def view():
            note.enqueue("stored")
            transaction.on_commit(broken.start)
            lost.extend(note.enqueue("secret") for _ in range(3))
            with transaction.atomic():
                note.enqueue("rolled back")
                transaction.set_rollback(True)

        error, lost = OutcomeUnknownError("timed out"), []
        broken = mock.patch.object(type(current_store()), "queue", side_effect=error)
        with transaction.atomic():
            note.enqueue("of an earlier transaction")
        with self.assertLogs("clusterconsensus.django") as log, pytest.raises(OutcomeUnknownError):
            view()
        broken.stop()
        assert stored() == 2
        for result, line in zip(lost, log.output, strict=True):
            assert f"failed to enqueue task {result.id} ('{note.module_path}')" in line
            assert "secret" not in line
        assert "timed out" in log.output[0]

    def test_requests(self):
        assert self.client.get("/succeed").content == b"0"
        with pytest.raises(ValueError, match="fail"):
            self.client.get("/fail")
        self.client.get("/async")
        assert (stored(), ran()) == (2, ["succeed", "async"])

    def test_aenqueue_waits_for_the_transaction_of_its_caller(self):
        with transaction.atomic():
            async_to_sync(async_to_sync(note.aenqueue)("async").arefresh)()
            assert stored() == 0
        assert stored() == 1

    def test_task_is_stored_at_once_without_autocommit(self):
        transaction.set_autocommit(False)
        with transaction.atomic():
            note.enqueue("manual")
        count = stored()
        transaction.rollback()
        transaction.set_autocommit(True)
        assert count == 1


class TransactionOfTheTest(TestCase):
    databases = "__all__"

    @classmethod
    def setUpTestData(cls):
        note.enqueue("fixture")

    def test_run_tasks_runs_what_was_not_rolled_back(self):
        result = note.enqueue("parent")
        with pytest.raises(ValueError, match="fail"):
            self.client.get("/fail")
        assert ran() == ["parent", "child"]
        assert (note.get_result(result.id).status, ran()) == ("SUCCESSFUL", [])

    def test_captured_callbacks_enqueue_once(self):
        with (
            self.captureOnCommitCallbacks(execute=True),
            self.captureOnCommitCallbacks(execute=True, using="other"),
        ):
            note.enqueue("captured")
        assert (stored(), ran()) == (1, ["captured"])
