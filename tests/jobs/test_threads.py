"""Jobs in threads: stopping, hanging, exiting and signals."""

import asyncio
import queue as queues
import signal
import sys
import threading
from types import SimpleNamespace

import pytest

from clusterconsensus import ParticipantClosedError
from clusterconsensus.jobs import Jobs, runner
from clusterconsensus.jobs.functions import for_entries
from clusterconsensus.store.caller import key_store
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from clusterconsensus.sync import StoreClient, job_thread
from clusterconsensus.sync.job_thread import JobThread
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.jobs.overtime import set_overtime
from tests.support.faults import application_errors
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, served, until


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.fixture
def cluster(tmp_path):
    """A store that stays open, and a client of it."""
    with served(tmp_path) as (store, address), StoreClient([address]) as client:
        yield store, client


@pytest.fixture
def release():
    """Ends the jobs that hang, and waits for the runner's threads."""
    event = threading.Event()
    yield event
    event.set()
    until(lambda: not any("job of" in each.name for each in threading.enumerate()))


@pytest.fixture
def handle():
    previous = signal.getsignal(signal.SIGUSR1)
    yield lambda handler: signal.signal(signal.SIGUSR1, handler)
    signal.signal(signal.SIGUSR1, previous)


def filled(store, count=1, **options):
    queue = store.queue("x", **options)
    for number in range(count):
        queue.put(str(number))
    return queue


def next_try(store):
    with store.queue("x").take(timeout=PATIENCE) as entry:
        return entry.value, entry.tries


def test_close_waits_for_a_job_that_uses_the_store(cluster, caplog):
    def job(entry):
        began.set()
        until(lambda: "waiting up to" in caplog.text)
        with client.lock("still usable"):
            client.put("done", entry.value)

    caplog.set_level("INFO")
    (store, client), began = cluster, threading.Event()
    loop = Background(filled(client, 2, max_tries=1).run, job)
    assert began.wait(PATIENCE)
    client.close()
    assert loop.outcome() is None
    assert (store.get("done"), next_try(store)) == (b"0", (b"1", 1))


@pytest.mark.parametrize("by_signal", [False, True])
def test_close_in_the_thread_of_a_job_takes_effect_after_it(cluster, handle, by_signal):
    store, client = cluster
    handle(lambda *_: client.close())
    filled(client, 2).run(
        lambda _: signal.raise_signal(signal.SIGUSR1) if by_signal else client.close()
    )
    with pytest.raises(ParticipantClosedError):
        client.get("key")
    assert next_try(store) == (b"1", 1)


def test_stop_from_a_job_or_another_thread_leaves_the_store_open(store):
    queue = filled(store, 2)
    queue.run(lambda _: queue.stop())
    assert next_try(store) == (b"1", 1)
    schedule, ticked = store.schedule("x", every=0.01), threading.Event()
    loop = Background(schedule.run, lambda _: ticked.set())
    assert ticked.wait(PATIENCE)
    schedule.stop()
    assert loop.outcome() is None


def test_thread_beyond_its_grace_keeps_its_claim_until_expiry_and_uses_no_try(cluster, release):
    def job(entry):
        entries.put(entry)
        release.wait()

    (store, client), entries = cluster, queues.Queue()
    queue = filled(client, ttl=600)
    loop = Background(lambda: queue.run(job, grace=0.01))
    entry = entries.get(timeout=PATIENCE)
    client.close()
    assert not entry.held
    [claim] = store.range("queue/x/claims/").kvs
    store.delete(claim.key)  # as its expiry does
    assert next_try(store) == (b"0", 1)
    release.set()
    assert loop.outcome() is None


@pytest.mark.parametrize("error", [SystemExit(0), KeyboardInterrupt(), BaseException()])
def test_any_exception_of_a_job_fails_only_that_job(store, error):
    def job(entry):
        if entry.value == b"0":
            raise error
        queue.stop()

    queue = filled(store, 2, max_tries=1)
    assert Background(queue.run, job).outcome() is None
    assert (queue.dead(), queue.size()) == ([b"0"], 0)


def test_main_thread_survives_the_exit_of_a_job_but_not_that_of_a_signal_handler(store, handle):
    def job(entry):
        if entry.value == b"0":
            sys.exit("job")
        signal.raise_signal(signal.SIGUSR1)

    queue = filled(store, 2, max_tries=1)
    for handler in (lambda *_: sys.exit("signal"), lambda number, frame: sys.exit("signal")):
        handle(handler)
        with pytest.raises(SystemExit, match="signal"):
            queue.run(job)
    assert (queue.dead(), next_try(store)) == ([b"0"], (b"1", 1))


def test_run_frees_the_entry_of_a_hanging_thread_and_waits_for_it(store, release, monkeypatch):
    set_overtime(monkeypatch)

    def hanging_job(entry):
        release.wait()

    queue = filled(store, 2, max_tries=1)
    loop = Background(lambda: queue.run(hanging_job, time_limit=0.05))
    until(queue.dead)
    assert next_try(store) == (b"1", 1)
    queue.stop()
    release.set()
    assert (loop.outcome(), queue.dead()) == (None, [b"0"])


def test_runner_replaces_hanging_threads_up_to_a_limit(store, release, monkeypatch, caplog):
    set_overtime(monkeypatch)
    for module in (job_thread, runner):
        monkeypatch.setattr(module, "MAX_HANGING", 2)
    jobs = Jobs(store)

    @jobs.queue("x", max_tries=1, time_limit=0.05)
    def hanging_job(number: int):
        release.wait()

    for number in range(4):
        hanging_job.put(number)
    with jobs:
        until(lambda: "limit of 2 threads that hang" in caplog.text)
        assert hanging_job.queue.size() == 1
        assert "its thread is still running" in caplog.text
        release.set()
        until(lambda: not hanging_job.queue.size())


@pytest.mark.parametrize("depth", [0, 20])
def test_position_of_a_hanging_job_begins_with_its_own_line(release, depth):
    hangs = threading.Event()

    def descend(levels):
        return descend(levels - 1) if levels else (hangs.set(), release.wait())

    def hanging_job(entry):
        descend(depth)

    async def position():
        thread.bind()
        call = asyncio.create_task(thread.call(SimpleNamespace(value=b"")))
        await asyncio.to_thread(hangs.wait, PATIENCE)
        text = thread.describe_position()
        release.set()
        await call
        thread.close()
        return text

    thread = JobThread(for_entries(hanging_job), None, drain=None)
    server = Background(thread.serve)
    lines = asyncio.run(position()).splitlines()
    assert lines[1].endswith("in hanging_job")
    assert any(line.endswith("in descend") for line in lines)
    assert server.outcome() is None


def test_async_job_of_a_blocking_store_runs_and_is_cancelled_at_its_limit(store, release):
    jobs, seen = Jobs(store), queues.Queue()

    @jobs.queue("x", max_tries=1, time_limit=0.05)
    async def job(seconds: int):
        try:
            await asyncio.sleep(seconds)
        finally:
            seen.put(seconds)

    with jobs:
        job.put(1000)
        assert seen.get(timeout=PATIENCE) == 1000


def test_blocking_job_of_an_async_store_runs_in_a_thread_and_cannot_lose_a_put(release):
    jobs, seen = Jobs(TemporaryStore()), queues.Queue()

    @jobs.queue("x")
    def job(number: int):
        with pytest.raises(RuntimeError, match="must be awaited"):
            job.put(number)
        seen.put(threading.current_thread())

    async def main():
        async with jobs.lifespan():
            await job.put(1)
            return await asyncio.to_thread(seen.get, timeout=PATIENCE)

    assert asyncio.run(main()) is not threading.current_thread()


def test_lifespan_opens_and_closes_a_blocking_store(release):
    jobs, ticked = Jobs(BlockingTemporaryStore()), threading.Event()
    jobs.schedule("x", every=0.01)(ticked.set)

    async def main():
        async with jobs.lifespan():
            assert await asyncio.to_thread(ticked.wait, PATIENCE)

    asyncio.run(main())
    with pytest.raises(ParticipantClosedError):
        jobs.store.get("key")


def test_close_records_the_success_of_a_loop_over_ticks(cluster, monkeypatch):
    monkeypatch.setattr(key_store, "CLOSE_SECONDS", PATIENCE)
    store, client = cluster
    drain, began = wrapped(client).internals.drain, threading.Event()

    def loop():
        for _ in client.schedule("s", every=0.1):
            began.set()
            until(lambda: drain.is_stopped)

    thread = Background(loop)
    assert began.wait(PATIENCE)
    client.close()
    assert thread.outcome() is None
    assert parse_record(store.entry(SCHEDULES + b"s")).outcome == "done"


@pytest.mark.slow
def test_error_of_a_job_fails_only_its_entry_whatever_its_class(store):
    def job(entry):
        raise errors[int(entry.value)]

    errors, queue = [*application_errors(), StopIteration()], store.queue("x", max_tries=1)
    for number in range(len(errors)):
        queue.put(str(number))
    loop = Background(lambda: queue.run(job, time_limit=PATIENCE))
    until(lambda: not queue.size())
    queue.stop()
    assert loop.outcome() is None
    assert [each.error for each in queue.dead_letters()][:-1] == [
        f"{type(error).__name__}: {error}".removesuffix(": ") for error in errors[:-1]
    ]


@pytest.mark.slow
def test_error_in_a_block_reaches_its_thread_whatever_its_class(store):
    for error in [*application_errors(), StopIteration()]:
        with pytest.raises(type(error)) as raised, store.lock("x", timeout=PATIENCE):
            raise error
        assert raised.value is error
    until(lambda: not store.lock("x").contenders())
