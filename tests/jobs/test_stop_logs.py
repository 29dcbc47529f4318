"""A stop loses no record of a failure, however slow the log handler is."""

import asyncio
import logging
import threading

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.tasks.records import Records
from clusterconsensus.sync import log_relay
from clusterconsensus.sync.log_relay import RELAY
from clusterconsensus.testing import BlockingTemporaryStore
from clusterconsensus.util import loggers
from tests.store.virtual import in_virtual_time
from tests.support.patience import PATIENCE
from tests.sync.helpers import until


class StuckHandler(logging.Handler):
    def __init__(self):
        super().__init__(logging.ERROR)
        self.threads = []
        self.is_released = threading.Event()

    def emit(self, record):
        self.threads.append(threading.current_thread().name)
        assert self.is_released.wait(PATIENCE)


def fail(number: int):
    raise ValueError(f"boom {number}")


async def fail_in_loop():
    raise ValueError("boom")


def test_exit_prints_the_failures_of_tasks_that_wait_for_a_handler(monkeypatch, capfd, caplog):
    monkeypatch.setattr(log_relay, "FLUSH_SECONDS", 0)
    handler = StuckHandler()
    monkeypatch.setattr(logging.getLogger("clusterconsensus"), "handlers", [handler])
    with BlockingTemporaryStore() as store:
        jobs = Jobs(store, grace=0)
        task = jobs.task(max_tries=1, concurrency=3)(fail)
        results = [task.enqueue(number) for number in range(3)]
        jobs.start()
        try:
            until(lambda: handler.threads and len(RELAY._in_place) == 3)
            jobs.stop()
            until(lambda: RELAY.newest is None)
            RELAY.flush()
            RELAY.flush()
            assert RELAY.has_given_up
        finally:
            handler.is_released.set()
        until(lambda: caplog.text.count("a job ended after") == 3)
    printed = capfd.readouterr().err
    assert [printed.count(each.id) for each in results] == [1, 1, 1]
    (thread,) = handler.threads
    assert thread.startswith("clusterconsensus job")
    assert not RELAY.has_given_up
    assert caplog.text.count("whose outcome is saved") == 3
    assert "will run again" not in caplog.text


def test_main_thread_prints_its_records_once_the_exit_is_late(monkeypatch, capfd, caplog):
    logger = logging.getLogger("clusterconsensus.store")
    loggers.prepare_diversion()
    monkeypatch.setattr(loggers, "bypass", RELAY.print_if_late)
    logger.error("early")
    monkeypatch.setattr(RELAY, "deadline", 0)
    logger.error("late")
    assert caplog.messages == ["early"]
    assert capfd.readouterr().err == "late\n"


@pytest.mark.parametrize("kind", ["queue", "schedule"])
@in_virtual_time
async def test_failure_is_logged_if_a_stop_interrupts_its_report(cluster, caplog, kind):
    async def job(work):
        asyncio.get_running_loop().call_later(1e-6, store.internals.drain.stop)
        raise ValueError("boom")

    store = cluster.process()
    await store.queue("x").put("")
    source = store.queue("x") if kind == "queue" else store.schedule("x", every=1)
    await source.run(job, grace=0)
    assert caplog.text.count("ValueError: boom") == 1


@in_virtual_time
async def test_failure_of_a_task_is_logged_if_a_stop_interrupts_saving_it(
    cluster, caplog, monkeypatch
):
    async def hang(*arguments):
        is_saving.set()
        await asyncio.Event().wait()

    is_saving = asyncio.Event()
    monkeypatch.setattr(Records, "acknowledge", hang)
    jobs = Jobs(cluster.process(), grace=0)
    await jobs.task(max_tries=1)(fail_in_loop).enqueue()
    async with jobs.lifespan():
        await is_saving.wait()
    assert caplog.text.count("ValueError: boom") == 1
