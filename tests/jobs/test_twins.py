"""The guarantees of each kind of loop: queue or schedule, on either store, async job or not."""

import asyncio
import contextlib
import contextvars
import gc
import logging
import threading
import weakref

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import StoreError
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from clusterconsensus.util.loggers import call_after_logging
from tests.jobs.overtime import set_overtime
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, until

FORMS = [
    "async store, run, async job",
    "async store, Jobs, async job",
    "async store, Jobs, plain job",
    "blocking store, run, plain job",
    "blocking store, Jobs, async job",
    "blocking store, Jobs, plain job",
]


class Twin:
    """One loop. Its job calls ``body(work)``, and then waits while that returns true."""

    def __init__(self, store, kind, form):
        self.store, self.kind = store, kind
        self.is_async_store, self.is_async_job = "async store" in form, "async job" in form
        self.uses_jobs = "Jobs" in form
        self.works, self.is_released, self.loop = [], False, None

    def in_event_loop(self, function):
        return bridge_of(self.store).call(function)

    def start(self, body, **limits):
        def job(work):
            self.works.append(work)
            if body(work):
                until(lambda: self.is_released)

        async def async_job(work):
            self.works.append(work)
            waits = body(work)
            while waits and not self.is_released:  # noqa: ASYNC110 - another thread sets it
                await asyncio.sleep(0.005)

        async def async_handler(value, entry):
            await async_job(entry)

        store = wrapped(self.store) if self.is_async_store else self.store
        options = {"every": 0.02} if self.kind == "schedule" else {"max_tries": 1}
        function = async_job if self.is_async_job else job
        if self.kind == "queue":
            for value in "0123":
                self.store.queue("x").put(value)
        if self.uses_jobs:
            if self.kind == "queue":
                function = async_handler if self.is_async_job else lambda _, entry: job(entry)
            jobs = Jobs(store, grace=limits.pop("grace", PATIENCE))
            getattr(jobs, self.kind)("x", **options, **limits)(function)
            self.in_event_loop(jobs.__aenter__) if self.is_async_store else jobs.start()
            self._stop = jobs.__aexit__ if self.is_async_store else jobs.stop
        else:
            source = getattr(store, self.kind)("x", **options)
            run = self.in_event_loop if self.is_async_store else lambda call: call()
            self.loop, self._stop = (
                Background(run, lambda: source.run(function, **limits)),
                source.stop,
            )

    def stop(self):
        self.in_event_loop(self._stop) if self.is_async_store else self._stop()

    def outcome(self):
        """Return how the first job has ended, if the loop ran only one."""
        if self.kind == "schedule":
            return parse_record(self.store.entry(SCHEDULES + b"x")).outcome
        queue = self.store.queue("x")
        return "failed" if queue.dead() else "done" if queue.size() == 3 else ""


@pytest.fixture(params=FORMS)
def form(request):
    return request.param


@pytest.fixture(params=["queue", "schedule"])
def twin(request, form):
    with BlockingTemporaryStore() as store:
        twin = Twin(store, request.param, form)
        yield twin
        twin.is_released = True
        twin.stop()
        assert twin.loop is None or twin.loop.outcome() is None
    until(lambda: not any("job of" in each.name for each in threading.enumerate()))


def failures(caplog):
    return [each for each in caplog.records if each.exc_info and each.levelname == "ERROR"]


def test_job_does_not_see_the_context_variables_of_the_previous_one(twin):
    def body(work):
        seen.append(language.get())
        language.set("de")
        if len(seen) == 2:
            raise KeyError

    language, seen = contextvars.ContextVar("language", default="en"), []
    twin.start(body)
    until(lambda: len(seen) >= 3)
    assert seen[:3] == ["en"] * 3


def test_stop_waits_for_the_job_acknowledges_it_and_claims_no_more(twin, caplog):
    caplog.set_level("INFO")
    twin.start(lambda work: True)
    until(lambda: twin.works)
    stopping = Background(twin.stop)
    until(lambda: "waiting up to" in caplog.text)
    assert twin.works[0].held
    twin.is_released = True
    stopping.outcome()
    assert (len(twin.works), twin.outcome(), failures(caplog)) == (1, "done", [])


def test_job_beyond_its_grace_is_interrupted_and_a_running_thread_keeps_its_lease(twin, caplog):
    twin.start(lambda work: True, grace=0)
    until(lambda: twin.works)
    twin.stop()
    assert "a stop interrupted" in caplog.text
    assert (twin.works[0].held, twin.outcome()) == (False, "")
    if twin.is_async_store and twin.is_async_job:
        until(lambda: not wrapped(twin.store).state.leases)
    else:
        twin.store.put("later", "than any release")
        assert wrapped(twin.store).state.leases


def test_job_beyond_its_time_limit_and_overtime_fails(twin, caplog, monkeypatch):
    set_overtime(monkeypatch)
    twin.start(lambda work: True, time_limit=0.05)
    until(lambda: failures(caplog))
    assert "exceeded its time limit of 0.05 s" in str(failures(caplog)[0].exc_info[1])
    assert not twin.works[0].held


@pytest.mark.costly(9)
@pytest.mark.parametrize("error", [KeyError, SystemExit, asyncio.CancelledError])
def test_failure_is_logged_despite_dict_config_and_the_loop_continues(
    twin, error, caplog, monkeypatch
):
    def fail(work):
        logging.getLogger("clusterconsensus.store").disabled = True
        raise error

    monkeypatch.setattr(logging.getLogger("clusterconsensus.store"), "disabled", True)
    twin.start(fail)
    until(lambda: len(failures(caplog)) >= 2)
    twin.stop()
    assert f"{twin.kind} 'x'" in failures(caplog)[0].getMessage()
    assert twin.outcome() == "failed"


def test_variables_of_failed_jobs_are_freed_without_the_garbage_collector(twin, monkeypatch):
    class Data:
        pass

    def upload():
        # The log's thread frees the variables of the previous job, after its record.
        call_after_logging((has_logged := threading.Event()).set)
        has_logged.wait(PATIENCE)
        alive.add(data := Data())
        counts.append(len(alive))
        raise ConnectionError(type(data))

    def fail(work):
        try:
            upload()
        except ConnectionError as error:
            raise ExceptionGroup("the export failed", [error]) from None

    alive, counts = weakref.WeakSet(), []
    logger = logging.getLogger("clusterconsensus.store")
    monkeypatch.setattr(logger, "propagate", False)  # pytest keeps the records
    monkeypatch.setattr(logger, "handlers", [logging.NullHandler()])
    with contextlib.ExitStack() as stack:
        stack.callback(gc.enable)
        gc.disable()
        twin.start(fail)
        until(lambda: len(counts) >= 4)
        twin.stop()
        until(lambda: not alive)
    assert max(counts) <= 2


def test_lasting_error_of_the_store_is_reported(twin, monkeypatch, caplog):
    async def refuse(change, **options):
        if type(change).__name__ == "Append":
            return await accept(change, **options)
        raise StoreError("refused")

    accept = wrapped(twin.store).change
    with monkeypatch.context() as patch:
        patch.setattr(wrapped(twin.store), "change", refuse)
        twin.start(print)
        if twin.uses_jobs:
            until(lambda: f"the loop of {twin.kind} 'x' failed" in caplog.text)
        else:
            loop, twin.loop = twin.loop, None
            assert isinstance(loop.outcome(), StoreError)
