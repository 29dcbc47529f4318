"""A call that does not return, or runs out of memory, is named in the log."""

import logging
import re
import threading

import pytest

from clusterconsensus import BrokenInvariantError, Machine, query
from clusterconsensus.machine.methods.queries import bind_query
from clusterconsensus.runtime import watchdog
from clusterconsensus.runtime.watchdog import Watchdog
from tests.machine.deploys import LOG_ONLY, reopen
from tests.participant.helpers import Book, cluster, error_of, run
from tests.support.patience import PATIENCE, until


class Reports(logging.Handler):
    def __init__(self):
        super().__init__()
        self.texts, self.arrived = [], threading.Semaphore(0)

    def emit(self, record):
        if "has not returned" in record.getMessage():
            self.texts.append(record.getMessage())
            self.arrived.release()


@pytest.fixture
def reports(monkeypatch):
    monkeypatch.setattr(watchdog, "REPORT_SECONDS", 0.1)
    monkeypatch.setattr(watchdog, "LOOK_SECONDS", 0.01)
    handler = Reports()
    watchdog.logger.addHandler(handler)
    yield handler
    watchdog.logger.removeHandler(handler)


def watchdogs():
    return [each for each in threading.enumerate() if "watchdog" in each.name]


def test_live_and_replayed_call_is_named_with_its_place_and_stack(tmp_path, reports):
    class Printer(Machine):
        def count(self) -> None: ...

        def paginate(self) -> None:
            self._wait()

        def _wait(self):
            assert reports.arrived.acquire(timeout=PATIENCE)

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Printer())
            await members["a"].submit_all([["count", [], {}], ["paginate", [], {}]])
            seq = members["a"]._serving().parts.applier.last_change_seq
        reports.arrived = threading.Semaphore(0)
        live = len(reports.texts)
        await reopen(tmp_path, Printer(), vars)
        assert len(reports.texts) > live > 0
        assert watchdogs() == []
        return seq

    seq = run(main())
    for text in (reports.texts[0], reports.texts[-1]):
        assert text.startswith(f"a: Printer.paginate (change 1 of log entry {seq}) has not")
        assert re.search(r"in paginate\n +self._wait\(\)\n.*in _wait\n", text, re.DOTALL)
        assert "asyncio" not in text


def test_custom_state_is_named(tmp_path, reports):
    class Stuck(Book):
        def apply(self, change, context):
            return reports.arrived.acquire(timeout=PATIENCE)

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Stuck())
            assert await members["a"].submit(["x", 1, 2])

    run(main())
    assert reports.texts[0].startswith("a: Stuck.apply (change 0 of log entry")


def test_query_is_named_with_its_stack(tmp_path, reports):
    class Printer(Machine):
        @query
        def pages(self) -> bool:
            return reports.arrived.acquire(timeout=PATIENCE)

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Printer())
            assert await members["a"].read(bind_query(members["a"].state, ["pages", [], {}]))
            assert members["a"]._serving().parts.applier.watchdog.call is None

    run(main())
    assert re.match(r"a: the query \S*Printer.pages has not", reports.texts[0])
    assert "in pages" in reports.texts[0]
    assert "asyncio" not in reports.texts[0]


class Waits:
    """Replaces the waits of a watchdog. Each may take any time, as in a suspended process."""

    def __init__(self, count, act):
        self.count, self.act = count, act

    def wait(self, seconds):
        self.count -= 1
        self.act()
        return self.count < 0


@pytest.mark.parametrize(
    ("waits", "is_same_call", "expected"),
    [
        (20, True, []),
        (21, True, ["10 s"]),
        (200, True, ["10 s", "30 s", "1 min 30 s"]),
        (200, False, []),
    ],
)
def test_only_the_waits_of_one_call_count(caplog, waits, is_same_call, expected):
    def act():
        if not is_same_call:
            dog.call = object(), None

    dog = Watchdog("a", None, lambda *_: "Printer.paginate")
    dog.call, dog._closed = ("change", None), Waits(waits, act)
    thread = threading.Thread(target=dog._check_call)
    thread.start()
    thread.join()
    assert re.findall(r"has not returned after (.*?),", caplog.text) == expected


def test_idle_member_has_no_thread_and_a_call_works_without_one(tmp_path, reports, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a")
            assert watchdogs() == []
            worker = members["a"]._serving().parts.applier.watchdog._worker
            worker._idle_seconds = 0.01
            await members["a"].submit("x")
            await until(lambda: not watchdogs())
            with monkeypatch.context() as patch:
                patch.setattr(threading.Thread, "start", refuse)
                assert await members["a"].submit("four") == 4
            await members["a"].submit("x")
            assert watchdogs()

    run(main())


def test_memory_error_names_the_method_live_and_at_a_start(tmp_path, caplog):
    class Printer(Machine, atomic_since=None):
        def paginate(self) -> None:
            bytearray(2**60)

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=Printer())
            await error_of(members["a"].call(Printer.paginate))
            assert re.search(named, caplog.text)
            with pytest.raises(BrokenInvariantError, match=named):
                await members["a"].wait_closed()
        caplog.clear()
        error = await error_of(reopen(tmp_path, Printer(), vars))
        assert re.search(named, f"{error} {caplog.text}")
        assert watchdogs() == []

    named = r"Printer.paginate \(change 0 of log entry \d+\) ran out of memory"
    run(main())
