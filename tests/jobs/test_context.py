"""A job runs in a copy of the context of its loop. ``test_twins`` covers each kind of loop."""

import asyncio
import contextlib
import sys
from contextvars import ContextVar

import pytest
from asgiref.local import Local
from flask import Flask, current_app

from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.virtual import in_virtual_time
from tests.sync.helpers import until

language = ContextVar("language")


@in_virtual_time
async def test_async_job_keeps_its_own_copy_across_waits_and_cancellations(cluster):
    async def job(entry):
        seen.append(language.get())
        token = language.set("de")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                await asyncio.sleep(2)
        seen.append(language.get())
        language.reset(token)  # raises in any other context
        language.set("ja")
        if entry.value == b"last":
            await queue.stop()

    queue, seen = cluster.process().queue("x"), []
    for value in ("first", "last"):
        await queue.put(value)
    with_default = language.set("en")
    await queue.run(job)
    assert (seen, language.get(), await queue.size()) == (["en", "de"] * 2, "en", 0)
    language.reset(with_default)


def test_jobs_in_the_calling_thread_see_its_variables_and_leave_them_unchanged():
    def job(entry):
        seen.append(language.get())
        language.set("de")

    seen, with_default = [], language.set("en")
    with BlockingTemporaryStore() as store:
        for value in "01":
            store.queue("x").put(value)
        store.run_until_empty(store.queue("x"), job)
    assert (seen, language.get()) == (["en", "en"], "en")
    language.reset(with_default)


class Request:
    def close(self):
        pass


@pytest.mark.parametrize("is_async", [False, True])
def test_local_does_not_outlive_a_job_even_if_it_looks_like_a_connection(is_async):
    def job(_):
        if not hasattr(local, "value"):
            local.value = Request()
        seen.append(local.value)
        raise KeyError

    async def async_job(_):
        job(_)

    local, seen = Local(), []
    with BlockingTemporaryStore() as store:
        registered = Jobs(store).queue("x", max_tries=3)(async_job if is_async else job)
        registered.put(b"")
        store.run_until_empty(registered)
    assert (len(seen), len(set(seen))) == (3, 3)


def test_job_that_empties_a_local_leaves_it_unchanged_for_the_next():
    def job(_):
        seen.append(local.language)
        del local.language

    local, seen = Local(), []
    local.language = "en"
    with BlockingTemporaryStore() as store:
        for value in "01":
            store.queue("x").put(value)
        store.run_until_empty(store.queue("x"), job)
    assert seen == ["en", "en"]


@pytest.mark.parametrize("kind", ["blocking", "async job", "async context"])
def test_context_encloses_each_job_and_sees_its_failure(kind):
    @contextlib.contextmanager
    def context():
        language.set("de")
        try:
            yield
        finally:
            seen.append(sys.exc_info()[0])

    @contextlib.asynccontextmanager
    async def async_context():
        with context():
            yield

    def job(_):
        seen.append(language.get())
        if len(seen) == 1:
            raise KeyError

    async def async_job(_):
        await asyncio.sleep(0)
        job(_)

    seen = []
    with BlockingTemporaryStore() as store:
        jobs = Jobs(store, context=async_context if kind == "async context" else context)
        registered = jobs.queue("x")(job if kind == "blocking" else async_job)
        registered.put(b"")
        store.run_until_empty(registered)
    assert seen == ["de", KeyError, "de", None]


def test_context_that_is_set_later_encloses_the_job_of_a_schedule():
    app, seen = Flask("shop"), []
    with BlockingTemporaryStore() as store:
        jobs = Jobs(store)
        jobs.schedule("x", every=0.01)(lambda: seen.append(current_app.name))
        jobs.context = app.app_context
        assert jobs.context == app.app_context
        with jobs:
            until(lambda: seen)
    assert seen[0] == "shop"


@pytest.mark.parametrize("context", ["app", Flask("shop").app_context(), contextlib.ExitStack()])
def test_context_that_is_not_a_function_is_refused(context):
    with BlockingTemporaryStore() as store, pytest.raises(TypeError, match="without parentheses"):
        Jobs(store, context=context)
