"""``kv delete --prefix`` deletes the keys of tasks while a worker is running."""

import asyncio
import contextlib
from datetime import timedelta

import pytest
from django.utils import timezone

from clusterconsensus.cli.commands import kv
from clusterconsensus.store import Range, WaitTimeoutError
from tests.django_backends import task_app
from tests.django_backends.task_app import QUEUE, backend, keys

app, own_settings, signalled = task_app.app, task_app.own_settings, task_app.signalled


class Deleter:
    """Presents a blocking store to the command, and calls a function after each change."""

    def __init__(self, store, after_change):
        self._store, self._after_change = store, after_change

    async def transaction(self, conditions, operations):
        result = await asyncio.to_thread(self._store.transaction, conditions, operations)
        if not isinstance(operations[0], Range):
            await asyncio.to_thread(self._after_change)
        return result

    async def change(self, operation):
        return (await self.transaction([], [operation])).responses[0]

    ask = change


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "count"), [(b"", 4), (b"", 12), (b"django-tasks:default/", 12)])
def test_no_step_runs_or_fails_a_deferred_task(app, signalled, monkeypatch, prefix, count):
    from clusterconsensus.django.tasks.execution import Execution

    def work():
        with contextlib.suppress(WaitTimeoutError), app.store.queue(QUEUE).take(timeout=0) as entry:
            app.calls.append(entry.value)
        Execution(backend(app), backend(app)._records()).sweep()
        for result in results:
            with contextlib.suppress(app.framework.exceptions.TaskResultDoesNotExist):
                result.refresh()

    monkeypatch.setattr(kv, "DELETED_AT_ONCE", 10)
    deferred = app.echo.using(run_after=timezone.now() + timedelta(days=7))
    results = [deferred.enqueue() for _ in range(count)]
    for _ in range(10):  # so that the entries need a step of their own
        app.store.queue(QUEUE).put("later", delay=10**6)
    asyncio.run(kv.delete_prefix(Deleter(app.store, work), prefix))
    assert (app.calls, keys(app)) == ([], [])
    assert {status for _, status in signalled} == {"READY"}
