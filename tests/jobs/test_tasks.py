"""``Jobs.task`` on real stores: each kind of function on each kind of store, in real threads."""

import asyncio
import contextlib
import functools
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import OutcomeUnknownError
from clusterconsensus.jobs import Jobs, PermanentError, RetryLater, TaskFailedError, current_task
from clusterconsensus.jobs.orphaned_claims import JobReport
from clusterconsensus.jobs.tasks.records import Records
from clusterconsensus.store import LeaseLostError, PartlyAddedError, WaitTimeoutError
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.jobs.overtime import set_overtime
from tests.support.patience import BUSY, PATIENCE
from tests.sync.helpers import until


@pytest.fixture
def jobs():
    with BlockingTemporaryStore() as store:
        yield Jobs(store)


class App:
    """Calls the methods of either kind of store from an async test."""

    def __init__(self, store, is_async):
        self.store, self.jobs, self._is_async = store, Jobs(store, grace=0), is_async

    async def call(self, method, *args, **kwargs):
        if isinstance(self.store, TemporaryStore):
            return await method(*args, **kwargs)
        return await asyncio.to_thread(method, *args, **kwargs)

    def task(self, function, **options):
        """Register an async function, or its blocking twin."""

        def blocking(*args, **kwargs):
            return asyncio.run(function(*args, **kwargs))

        blocking.__signature__ = inspect.signature(function)
        return self.jobs.task(name="t", **options)(function if self._is_async else blocking)

    async def until(self, result, condition):
        async with asyncio.timeout(PATIENCE):
            while not condition():
                await asyncio.sleep(0.005)
                await self.call(result.refresh)


def on_each_kind(test):
    @pytest.mark.parametrize("function", ["async", "blocking"])
    @pytest.mark.parametrize("store", [TemporaryStore, BlockingTemporaryStore])
    def run(store, function):
        async def main():
            await app.call(app.store.start)
            try:
                await test(app)
            finally:
                await app.call(getattr(app.store, "aclose", None) or app.store.close)

        app = App(store(), function == "async")
        asyncio.run(main())

    return run


@pytest.mark.slow
@on_each_kind
async def test_task_retries_in_its_context_and_returns_its_value(app):
    @contextlib.contextmanager
    def context():
        seen.append("enter")
        try:
            yield
        finally:
            seen.append("exit")

    async def export(user: int, format: str = "csv") -> tuple[int, str]:
        seen.append(current_task().tries)
        if len(seen) == 2:
            raise RetryLater(0)
        if len(seen) == 5:
            raise OSError("no luck")
        return user, format

    seen, app.jobs.context = [], context
    result = await app.call(app.task(export, backoff=0, max_tries=2).enqueue, 7, format="pdf")
    assert (result.status, result.value) == ("waiting", None)
    async with app.jobs:
        assert await app.call(result.wait, PATIENCE) == (7, "pdf")
    found = await app.call(app.jobs.get_result, result.id)
    assert (found.status, found.value, found.error) == ("succeeded", (7, "pdf"), None)
    assert seen == ["enter", 1, "exit", "enter", 1, "exit", "enter", 2, "exit"]


@pytest.mark.slow
@on_each_kind
async def test_running_task_reports_progress_and_sees_its_cancellation(app):
    async def export() -> str:
        for step in range(1000):
            current_task().report({"step": step})
        while not current_task().is_cancelled:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        current_task().report("stopped")

    result = await app.call(app.task(export).enqueue)
    async with app.jobs:
        await app.until(result, lambda: result.progress == {"step": 999})
        assert (await app.call(result.cancel), result.status) == (False, "running")
        with pytest.raises(TaskFailedError, match="was cancelled"):
            await app.call(result.wait, PATIENCE)
    assert (result.status, result.progress, result.error) == ("cancelled", "stopped", None)


@pytest.fixture
def short_overtime(monkeypatch):
    set_overtime(monkeypatch)


@pytest.mark.slow
@pytest.mark.usefixtures("short_overtime")
@on_each_kind
async def test_each_try_that_exceeds_its_limit_fails(app):
    async def hang():
        tries.append(current_task().tries)
        while not released.is_set():  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    tries, released = [], threading.Event()
    options = {"time_limit": 0.05 * BUSY, "max_tries": 2, "backoff": 0, "concurrency": 2}
    result = await app.call(app.task(hang, **options).enqueue)
    async with app.jobs:
        with pytest.raises(TaskFailedError, match="TimeoutError: the task exceeded its time limit"):
            await app.call(result.wait, PATIENCE)
        released.set()
    assert tries == [1, 2]


@on_each_kind
async def test_test_store_runs_a_task_and_its_requeued_dead_letter(app):
    async def fragile(number: int) -> int:
        if not repaired:
            raise PermanentError("bad input")
        return number

    repaired, task = False, app.task(fragile)
    [result] = await app.call(task.enqueue_many, [(7,)])
    await app.call(app.store.run_until_empty, task)
    [letter] = await app.call(task.queue.dead_letters)
    assert (letter.error, letter.tries) == ("PermanentError: bad input", 1)
    repaired = True
    await app.call(task.queue.revive)
    await app.call(result.refresh)
    assert result.status == "waiting"
    await app.call(app.store.run_until_empty, task)
    assert (await app.call(result.wait, 0), await app.call(task.queue.dead)) == (7, [])


@pytest.mark.slow
def test_dead_letter_is_requeued_or_discarded_by_the_id_of_its_task(jobs, monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.recipes.dead_letters.PAGE", 2)
    task = jobs.task(name="t", max_tries=1)(lambda: 1 / 0)
    ids, queue = [each.id for each in task.enqueue_many([()] * 4)], task.queue
    jobs.store.run_until_empty(task)
    assert (queue.revive(ids[3]), queue.discard(ids[1])) == (1, 1)
    assert [queue.discard(each) for each in (ids[3], "0" * 32, "")] == [0, 0, 0]
    assert [each.task_id for each in queue.dead_letters()] == ids[::2]
    assert jobs.get_result(ids[3]).status == "waiting"


@pytest.mark.slow
def test_stop_at_limit_ends_a_blocking_task_but_no_job_beside_it(jobs):
    @jobs.task(time_limit=0.05, stop_at_limit=True, max_tries=2, backoff=0)
    def spin():
        try:
            while True:
                pass
        finally:
            ended.append(current_task().tries)

    @jobs.queue("numbers")
    def note(number: int):
        numbers.append(number)

    ended, numbers, result = [], [], spin.enqueue()
    assert len(note.put_many([1, 2])) == 2
    with jobs:
        until(lambda: len(numbers) == 2)
        with pytest.raises(TaskFailedError, match=r"time limit of 0\.05 s"):
            result.wait(PATIENCE)
    assert (ended, numbers) == ([1, 2], [1, 2])


def test_blocking_task_of_an_async_store_leaves_the_loop_to_async_ones():
    async def main():
        async with TemporaryStore() as store:
            jobs, released = Jobs(store, concurrency=2), threading.Event()

            @jobs.task
            def block() -> bool:
                return released.wait(PATIENCE)

            @jobs.task
            async def release() -> bytes | None:
                released.set()
                return await store.get("color")

            await store.put("color", "red")
            results = [await block.enqueue(), await release.enqueue()]
            async with jobs:
                assert [await each.wait(PATIENCE) for each in results] == [True, b"red"]
            with pytest.raises(RuntimeError, match=r"enqueue\(\) must be awaited"):
                await asyncio.to_thread(block.enqueue)

    asyncio.run(main())


def test_threads_that_enqueue_a_unique_task_get_one(jobs):
    task = jobs.task(name="t")(lambda: None).using(unique="key")
    with ThreadPoolExecutor(16) as threads:
        assert len(set(threads.map(lambda _: task.enqueue().id, range(32)))) == 1


def test_cancelled_task_whose_process_has_crashed_ends_as_cancelled(jobs):
    @jobs.task
    def crash():
        assert not result.cancel()
        claim = JobReport("", "", id=result.id, token=current_task().internals._record.token)
        has_ended.append(jobs.internals.own_limits.on_timeout(claim, ChildProcessError("SIGKILL")))

    result, has_ended = crash.enqueue(), []
    jobs.store.run_until_empty(crash)
    assert has_ended == [True]
    assert (jobs.get_result(result.id).status, crash.queue.dead()) == ("cancelled", [])


def test_task_that_is_cancelled_while_its_start_is_delayed_does_not_run(jobs, monkeypatch):
    async def late(*args, **kwargs):
        revision = await start(*args, **kwargs)
        jobs.store.expire_leases()
        calls.append(result.cancel())
        return revision

    start, calls = Records.start, []
    monkeypatch.setattr(Records, "start", late)
    task = jobs.task(name="t")(lambda: calls.append("run"))
    result = task.enqueue()
    # ``run_until_empty`` would not wait for a thread that has lost its entry.
    with pytest.raises(LeaseLostError), task.queue.take() as entry:
        task.internals.run(entry)
    assert calls == [True]


def test_wait_times_out_without_affecting_the_task(jobs):
    task = jobs.task(name="t")(lambda: 1)
    result = task.enqueue()
    for timeout in (0, 0.01):
        with pytest.raises(WaitTimeoutError, match=f"after {timeout} s; it was last seen waiting"):
            result.wait(timeout)
    jobs.store.run_until_empty(task)
    assert result.wait() == 1


@pytest.mark.parametrize(
    "id", ["", "../x", "é" * 32, "a" * 10**6, "0" * 32, "0" * 32 + "\n", "\ud800"], ids=len
)
def test_unknown_id_has_no_result(jobs, id):
    assert jobs.get_result(id) is None


def test_direct_call_runs_the_function_and_stores_nothing(jobs):
    @jobs.task
    def export(self):
        """Export a user."""
        current_task().report(50)
        return self, current_task().id, current_task().is_cancelled

    assert (export(self=7), export.__doc__) == ((7, "", False), "Export a user.")
    assert not jobs.store.range("").kvs


def test_registering_needs_no_store_and_a_test_store_can_replace_it():
    jobs = Jobs(BlockingTemporaryStore())  # it is never started
    task = jobs.task(name="t")(lambda number: number + 1)
    with BlockingTemporaryStore() as store, store.redirect(jobs):
        result = task.enqueue(1)
        store.run_until_empty(task)
        assert result.wait(0) == 2


@pytest.mark.parametrize("method", ["enqueue", "unique", "enqueue_many"])
def test_error_has_the_id_after_an_unknown_outcome(jobs, monkeypatch, method):
    async def time_out(change, *arguments):
        await atomic(change, *arguments)
        raise OutcomeUnknownError("timed out")

    task, internals = jobs.task(name="t")(lambda: None), wrapped(jobs.store).internals
    calls = {
        "enqueue": task.enqueue,
        "unique": task.using(unique="key").enqueue,
        "enqueue_many": functools.partial(task.enqueue_many, [(), ()]),
    }
    atomic = internals.atomic
    monkeypatch.setattr(internals, "atomic", time_out)
    with pytest.raises((OutcomeUnknownError, PartlyAddedError)) as caught:
        calls[method]()
    statuses = [jobs.get_result(id).status for id in caught.value.task_ids]
    assert statuses == ["waiting"] * task.queue.size() != []
