"""The calls of tasks when they are cancelled, are many, or outlive their store or its data."""

import asyncio
import contextlib
import functools
import itertools
from concurrent.futures import ThreadPoolExecutor
from typing import get_args

import pydantic
import pytest

from clusterconsensus import ParticipantClosedError, ReadFailedError, WrongClusterError
from clusterconsensus.admin import Admin
from clusterconsensus.cli import main as cli
from clusterconsensus.jobs import Jobs, TaskFailedError, TaskResult, current_task
from clusterconsensus.jobs.tasks.result import MAX_READING_WAITS
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.store.recipes import bulk_put
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.harness.ports import Ports
from tests.jobs.processes import Site
from tests.store.client.rig import simulate
from tests.store.contract import cancel_at, run
from tests.store.virtual import in_virtual_time, started
from tests.support.patience import PATIENCE, until
from tests.sync import helpers


def app(store, **options):
    """Return the jobs of a store, and their task."""

    async def echo(value=None):
        return value

    jobs = Jobs(store, grace=0, concurrency=4)
    return jobs, jobs.task(name="t", **options)(echo)


# -- cancellation


def at_every_point(scenario):
    """Make a test that cancels ``scenario(jobs, task, point)`` at each point of one call."""

    @pytest.mark.parametrize("kind", ["virtual", pytest.param("client", marks=pytest.mark.slow)])
    def test(kind, tmp_path, monkeypatch):
        async def check(store, state):
            for point in itertools.count():
                jobs, task = app(store)
                was_cancelled = await scenario(jobs, task, point)
                async with jobs:
                    await asyncio.sleep(1)
                    await jobs._registered.execution().close_orphans()
                await store.delete_range("jobs-tasks/results/")
                await until(lambda: not len(state.watches))
                assert not (await store.range("jobs-tasks/")).kvs
                assert await task.queue.size() == 0
                if not was_cancelled:
                    assert point >= 2
                    return

        async def through_client(rig):
            [member] = await rig.cluster("a")
            await check(await rig.client(), member.state)

        monkeypatch.setattr(bulk_put, "STEP_WRITES", 9)
        monkeypatch.setattr(bulk_put, "SMALL_STEP_ENTRIES", 1)
        if kind == "client":
            simulate(through_client, seconds=3000)
        else:
            run(kind, tmp_path, lambda setup: check_and_clear(check, setup))

    return test


async def check_and_clear(check, setup):
    await check(setup.store, setup.state)
    await setup.store.delete_range("")


async def stored(jobs, task):
    """Return the results of the queue's entries, in order, once all requests have arrived."""
    await asyncio.sleep(1)
    entries = (await jobs.store.range(task.queue.entries)).kvs
    results = [await jobs.get_result(kv.value.split(b'"')[3].decode()) for kv in entries]
    assert (await jobs.store.range("jobs-tasks/results/")).count == len(results)
    return results


async def values_of(jobs, results):
    async with jobs:
        return [await each.wait(10) for each in results]


@at_every_point
async def test_cancelled_enqueue_adds_a_whole_task_or_nothing(jobs, task, point):
    was_cancelled = await cancel_at(point, task.enqueue(7))
    assert await values_of(jobs, await stored(jobs, task)) in ([7], [] if was_cancelled else [7])
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_enqueue_of_a_unique_task_can_be_repeated(jobs, task, point):
    was_cancelled = await cancel_at(point, task.using(unique="key").enqueue(7))
    await task.using(unique="key").enqueue(7)
    assert await values_of(jobs, await stored(jobs, task)) == [7]
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_enqueue_many_adds_its_first_tasks_once(jobs, task, point):
    was_cancelled = await cancel_at(point, task.enqueue_many([(each,) for each in range(5)]))
    values = await values_of(jobs, await stored(jobs, task))
    assert values == list(range(len(values) if was_cancelled else 5))
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_put_many_adds_its_first_values_and_gives_up_its_turn(jobs, task, point):
    queue = jobs.store.queue("q", int)
    other = asyncio.create_task(jobs.store.queue("other", int).put_many(range(20)))
    was_cancelled = await cancel_at(point, queue.put_many(range(20)))
    assert len(await other) == 20
    await asyncio.sleep(1)
    values = [int(kv.value) for kv in (await jobs.store.range(queue.entries)).kvs]
    assert values == list(range(len(values) if was_cancelled else 20))
    await queue.clear()
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_read_of_an_abandoned_task_leaves_one_failure(jobs, task, point):
    async def read():
        await jobs.get_result(first.id)
        await second.refresh()

    first, second = await task.enqueue_many([(1,), (2,)])
    await task.queue.clear()
    was_cancelled = await cancel_at(point, read())
    for result in (first, second):
        with pytest.raises(TaskFailedError, match="cancelled, cleared or discarded"):
            await result.wait(10)
    await jobs.store.delete_range("jobs-tasks/kept/")
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_wait_and_reads_of_progress_leave_the_task_running(jobs, task, point):
    @jobs.task
    async def slow():
        current_task().report(50)
        await asyncio.sleep(1)
        return current_task().tries

    async def follow():
        await asyncio.sleep(0.5)
        await result.refresh()
        assert result.progress == (await jobs.get_result(result.id)).progress == 50
        assert await result.wait(10) == 1

    async with jobs:
        result = await slow.enqueue()
        was_cancelled = await cancel_at(point, follow())
        assert (await result.wait(10), result.progress) == (1, 50)
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_cancel_of_a_waiting_task_is_whole_or_has_no_effect(jobs, task, point):
    result = await task.using(unique="key").enqueue(7)
    was_cancelled = await cancel_at(point, result.cancel())
    await asyncio.sleep(1)
    await result.refresh()
    is_waiting = result.status == "waiting"
    again = await task.using(unique="key").enqueue(8)
    assert await values_of(jobs, [again]) == [7 if is_waiting else 8]
    await result.refresh()
    assert result.status == ("succeeded" if is_waiting and was_cancelled else "cancelled")
    return was_cancelled


@pytest.mark.slow
@at_every_point
async def test_cancelled_cancel_of_a_running_task_can_be_repeated(jobs, task, point):
    @jobs.task
    async def patient():
        while not current_task().is_cancelled:
            current_task().report(50)
            await asyncio.sleep(0.1)

    async with jobs:
        result = await patient.enqueue()
        await asyncio.sleep(0.5)
        was_cancelled = await cancel_at(point, result.cancel())
        await result.cancel()
        with pytest.raises(TaskFailedError, match="was cancelled"):
            await result.wait(10)
    assert result.progress == 50
    return was_cancelled


@in_virtual_time
@pytest.mark.parametrize("milliseconds", range(8))
async def test_stop_during_a_write_of_progress_leaves_none_to_the_next_try(cluster, milliseconds):
    (jobs, _), reported = app(cluster.process()), asyncio.Event()

    @jobs.task
    async def slow():
        if not reported.is_set():
            current_task().report("first")
            reported.set()
        await asyncio.sleep(5)

    result = await slow.enqueue()
    async with jobs:
        await reported.wait()
        await asyncio.sleep(milliseconds / 2000)
    async with jobs:
        await asyncio.sleep(4)
        await result.refresh()
        assert (result.status, result.progress) == ("running", None)
        await result.wait(10)
    assert not (await jobs.store.range("jobs-tasks/progress/")).kvs


# -- many waits


@pytest.mark.slow
@in_virtual_time
@pytest.mark.parametrize("count", [100, 1000])
async def test_many_waits_make_few_reads_each_and_few_at_once(cluster, count):
    async def counted(*args, **options):
        reading.append(reading[-1] + 1)
        try:
            return await ask_all(*args, **options)
        finally:
            reading.append(reading[-1] - 1)

    (worker, _), (jobs, task) = app(cluster.process()), app(cluster.process())
    results = await task.enqueue_many([(each,) for each in range(count)])
    reading, ask_all, jobs.store.ask_all = [0], jobs.store.ask_all, counted
    waits = asyncio.gather(*(each.wait() for each in results))
    await asyncio.sleep(1)
    async with worker:
        assert await waits == list(range(count))
    assert max(reading) == MAX_READING_WAITS
    assert len(reading) // 2 <= 14 * count
    assert len(cluster.state.watches) == 0


@in_virtual_time
async def test_many_waits_outlast_an_outage_and_keep_their_timeouts(cluster):
    (worker, _), (jobs, task) = app(cluster.process()), app(cluster.process())
    result, jobs.store.is_partitioned = await task.enqueue(7), True
    waits = asyncio.gather(*(result.wait() for _ in range(2 * MAX_READING_WAITS)))
    with pytest.raises(TimeoutError, match="had not ended after 2 s"):
        await result.wait(2)
    jobs.store.is_partitioned = False
    async with worker:
        assert set(await waits) == {7}


# -- lost data


@in_virtual_time
@pytest.mark.parametrize("prefix", ["jobs-tasks/results/", "jobs-tasks/", ""])
async def test_wait_ends_when_its_record_is_deleted(cluster, prefix):
    jobs, task = app(cluster.process())
    result = await task.enqueue()
    waiting = await started(result.wait())
    await jobs.store.delete_range(prefix)
    with pytest.raises(LookupError, match="has expired, or was deleted or lost in a restore"):
        await waiting
    assert (await result.cancel(), await jobs.get_result(result.id)) == (False, None)


@in_virtual_time
async def test_wait_that_missed_the_end_and_the_expiry_raises(cluster):
    def interrupted(question):
        raise ReadFailedError("partitioned")

    (worker, _), (jobs, task) = (app(cluster.process(), result_ttl=1) for _ in range(2))
    jobs.store.watch_range = interrupted  # a working watch would deliver the result
    waiting = await started((await task.enqueue()).wait())
    jobs.store.is_partitioned = True
    async with worker:
        await asyncio.sleep(5)
    jobs.store.is_partitioned = False
    with pytest.raises(LookupError, match="has expired"):
        await waiting


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("how", ["restored", "keep-tokens", "empty"])
async def test_wait_of_a_client_reports_a_replaced_store(tmp_path, how):
    @contextlib.asynccontextmanager
    async def served(directory):
        async with Store("a", members={"a": peer}, directory=directory) as store:
            await store.get("ready")
            async with Admin(store, address=address):
                yield store

    async def snapshot(*words):
        assert await asyncio.to_thread(cli, ["snapshot", *words]) == 0

    old, backup, new = (str(tmp_path / name) for name in ("old", "backup", "new"))
    with contextlib.closing(Ports()) as ports:
        peer, address = ports.take(), ports.take()
        async with StoreClient(address, timeout=PATIENCE) as client:
            _, task = app(client)
            async with served(old):
                saved = await task.enqueue(1)
            await snapshot("save", old, backup)
            async with served(old) as store:
                for _ in range(20):
                    lost = await task.enqueue(2)
                waits = [asyncio.create_task(each.wait(4 * PATIENCE)) for each in (saved, lost)]
                await until(lambda: len(store.state.watches) == 4)
            if how != "empty":
                who = ["--cluster", "store", "--name", "a", "--address", peer]
                await snapshot("restore", backup, new, *who, *[f"--{how}"] * (how != "restored"))
            async with served(new) as store, app(store)[0]:
                first, second = await asyncio.gather(*waits, return_exceptions=True)
                # A wait that was between two attempts leaves the error to the other one.
                assert first == 1 or isinstance(first, WrongClusterError)
                assert isinstance(second, (WrongClusterError, LookupError))
                if how != "restored":
                    with pytest.raises(WrongClusterError, match="create a new client"):
                        await saved.wait(PATIENCE)
                    return
                with contextlib.suppress(WrongClusterError):
                    await client.get("ready")
                assert await saved.wait(PATIENCE) == 1
                with pytest.raises(LookupError, match="lost in a restore"):
                    await lost.wait(PATIENCE)


# -- a closed store


def calls(jobs, task, result):
    """Return each call that uses the store."""
    return [
        task.enqueue,
        task.using(unique="key").enqueue,
        functools.partial(task.enqueue_many, [()] * 20),
        functools.partial(jobs.store.queue("q", int).put_many, range(20)),
        functools.partial(jobs.get_result, result.id),
        result.refresh,
        result.cancel,
        result.wait,
    ]


@pytest.mark.parametrize("kind", ["member", "client"])
def test_closing_a_store_ends_its_waits_and_refuses_later_calls(kind):
    async def main(rig):
        [member] = await rig.cluster("a")
        jobs, task = app(member if kind == "member" else await rig.client())
        result = await task.enqueue()
        waits = [await started(result.wait())]
        waits += [asyncio.create_task(result.wait()) for _ in range(2 * MAX_READING_WAITS)]
        await (rig.stop("a") if kind == "member" else jobs.store.aclose())
        errors = await asyncio.gather(*waits, return_exceptions=True)
        assert {type(each) for each in errors} == {ParticipantClosedError}
        for call in calls(jobs, task, result):
            with pytest.raises(ParticipantClosedError):
                await call()

    simulate(main)


def test_closing_a_blocking_store_ends_a_wait_in_another_thread():
    with ThreadPoolExecutor(1) as pool:
        with BlockingTemporaryStore() as store:
            jobs, task = app(store)
            result = task.enqueue()
            waiting = pool.submit(result.wait, 4 * PATIENCE)
            helpers.until(lambda: wrapped(store).state.watches.readers)
        assert isinstance(waiting.exception(), ParticipantClosedError)
    for call in calls(jobs, task, result):
        with pytest.raises(ParticipantClosedError):
            call()


# -- a fork

FORKING = """
import os, sys, traceback

from clusterconsensus import ConsensusError
from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.tasks import result
from clusterconsensus.sync import Store, StoreClient
from clusterconsensus.sync.wrapper import wrapped

result.MAX_READING_WAITS = 1
kind, address = sys.argv[1:]
if kind == "client":
    store = StoreClient(address)
else:
    store = Store("a", members={"a": address}, directory="a")
sys.stdout = open("notes", "a")
jobs = Jobs(store)


@jobs.task
def echo(value):
    return value


def child():
    for call in (
        lambda: echo.enqueue(2).status,
        lambda: len(echo.enqueue_many([(3,)] * 20)),
        lambda: len(store.queue("q", int).put_many(range(20))),
        lambda: jobs.get_result(first.id).status,
        first.refresh,
        second.cancel,
        lambda: jobs.start() or first.wait(),
    ):
        try:
            print(call(), flush=True)
        except ConsensusError as error:
            print("fork" if "fork" in str(error) else repr(error), flush=True)
    jobs.stop()


with store:
    first, second = echo.enqueue_many([(1,), (2,)])
    # The parent holds its only turn at the fork, as a wait in another thread can.
    reading = wrapped(store).internals.singleton(result._ReadingWaits)
    try:
        reading.acquire().send(None)
    except StopIteration:
        pass
    if not os.fork():
        try:
            child()
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    os.wait()
    print(jobs.get_result(second.id).status, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "lines"),
    [
        ("client", ["waiting", "20", "20", "waiting", "None", "True", "1", "cancelled"]),
        ("member", [*["fork"] * 7, "waiting"]),
    ],
)
def test_forked_child_can_use_the_tasks_of_a_client_but_not_of_a_member(tmp_path, kind, lines):
    with helpers.served(tmp_path / "served") as (_, address), Site(tmp_path) as site:
        site.write("shop.py", FORKING)
        with contextlib.closing(Ports()) as ports:
            address = address if kind == "client" else ports.take()
            assert site.python("-W", "ignore", "shop.py", kind, address).wait(4 * PATIENCE) == 0
        assert site.lines("notes") == lines


# -- a rolling deploy


@in_virtual_time
@pytest.mark.parametrize("extra", ["ignore", "forbid"])
async def test_old_worker_leaves_a_task_with_a_new_field_to_a_new_one(cluster, extra):
    class Old(pydantic.BaseModel, extra=extra):
        id: int

    class New(Old):
        rush: int = 0

    async def before(order: Old):
        return order.model_dump()

    async def after(order: New):
        return order.model_dump()

    old, new = Jobs(cluster.process()), Jobs(cluster.process())
    old.task(name="t")(before)
    result = await new.task(name="t")(after).enqueue(New(id=1, rush=2))
    async with old:
        await asyncio.sleep(10)
    async with new:
        assert await result.wait() == {"id": 1, "rush": 2}


def test_result_can_be_subscripted_with_or_without_its_store():
    assert get_args(TaskResult[int] | None)[0].__origin__ is TaskResult
    assert get_args(TaskResult[int, Store]) == (int, Store)
