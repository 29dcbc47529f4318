"""A running member reports the calls that make a method nondeterministic."""

import cProfile
import gc
import inspect
import io
import itertools
import logging
import pstats
import signal
import sys
import threading
import time
import uuid
from collections import Counter
from types import SimpleNamespace

import coverage
import pytest
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from clusterconsensus import Context, Machine
from clusterconsensus.machine.base import methods_of
from clusterconsensus.machine.protection import forbidden_calls
from clusterconsensus.machine.protection.time_budget import SHARE, TimeBudget
from clusterconsensus.runtime.monitors import determinism_monitor
from clusterconsensus.runtime.monitors.determinism_monitor import (
    FIRST_CALLS,
    MAX_PLACES,
    DeterminismMonitor,
)
from tests.harness.ports import Ports
from tests.harness.processes import Process
from tests.machine import mistakes
from tests.machine.mistakes import Careful, Careless
from tests.support.patience import PATIENCE

YEAR = 365 * 24 * 3600


class Member:
    """Applies calls as a member does, on a clock that the test controls."""

    def __init__(self, machine):
        self.machine, self.now, self.errors, self.budget = machine, 0.0, [], TimeBudget()
        names = dict.fromkeys(methods_of(type(machine)), 0)
        applier = SimpleNamespace(state=machine, clock=lambda: self.now, last_calls=names)
        logger = SimpleNamespace(error=lambda text, *values: self.errors.append(text % values))
        self.monitor = DeterminismMonitor(applier, self.budget, logger)

    def call(self, name, *args):
        change, context = [name, list(args), {}], Context(1, 0, 1e9, 1)
        return self.monitor.run(name, self.machine.apply, change, context)


@pytest.fixture
def unlimited(monkeypatch):
    """Observe each call to its end, however slow the machine is."""
    monkeypatch.setattr(determinism_monitor, "LIMIT_SECONDS", 60.0)


@pytest.mark.parametrize("name", methods_of(Careless))
def test_mistake_is_reported_once_with_method_line_and_remedy(name, unlimited):
    member, function = Member(Careless()), inspect.unwrap(getattr(Careless, name))
    member.call(name)
    (error,) = member.errors
    lines, first = inspect.getsourcelines(function)
    assert error.startswith(f"Careless.{name} is not deterministic: it calls {function.__doc__}")
    assert f"mistakes.py:{first + len(lines) - 1}. " in error
    assert ("self.context.uuid()" in error) == ("random numbers" in error)
    assert ("self.context.time" in error) == ("a clock" in error)
    member.call(name)
    assert member.errors == [error]


class StampedStream(io.StringIO):
    def write(self, text):
        return super().write(f"{time.time()} {text}")


@pytest.fixture
def instrumented(tmp_path, monkeypatch):
    """A process with a log file, a log processor, Sentry, a signal handler and its own stdout."""

    class Discard(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            sent.append(envelope)

    sent, handler = [], logging.FileHandler(tmp_path / "log", delay=True)
    handler.addFilter(lambda record: setattr(record, "id", hash(uuid.uuid4())) or True)
    mistakes.logger.addHandler(handler)
    previous = signal.signal(signal.SIGUSR1, mistakes.HANDLER)
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    client = sentry_sdk.Client(
        transport=Discard(),
        default_integrations=False,
        integrations=[LoggingIntegration(event_level=logging.WARNING)],
    )
    with sentry_sdk.new_scope() as scope:
        scope.set_client(client)
        yield sent
    client.close()
    signal.signal(signal.SIGUSR1, previous)
    mistakes.logger.removeHandler(handler)
    handler.close()


@pytest.mark.costly(8)
@pytest.mark.parametrize("name", methods_of(Careful))
def test_harmless_code_is_not_reported(name, unlimited, instrumented, monkeypatch):
    member = Member(Careful())
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", StampedStream())
        result = member.call(name)
    assert member.errors == []
    assert bool(instrumented) == (name == "logs")
    assert result == Careful().apply([name, [], {}], Context(1, 0, 1e9, 1))


def hooks():
    return sys.getprofile(), sys.gettrace(), gc.isenabled()


class Worker(Machine):
    def loop(self, rounds: int) -> bool:
        total = 0
        for number in range(rounds):
            total += number
        return sys.getprofile() is None and gc.isenabled()

    def fail(self):
        raise KeyError(time.time())

    def stamp(self):
        return time.time()

    def run(self, number: int):
        exec(compile("time.time()", f"/srv/shop/part{number}.py", "exec"), {"time": time})

    def wait_for_thread(self):
        STARTED.set()
        assert FINISHED.wait(60)


STARTED, FINISHED = threading.Event(), threading.Event()


def test_long_loop_without_calls_is_observed_only_up_to_the_limit(monkeypatch):
    ticks = iter(range(10**6))
    monkeypatch.setattr(forbidden_calls, "thread_time", lambda: next(ticks) * 1e-5)
    monkeypatch.setattr(forbidden_calls, "perf_counter", itertools.count().__next__)
    before, tracer = hooks(), sys.gettrace()
    sys.settrace(None)
    try:
        assert Member(Worker()).call("loop", 100_000)
        assert sys.gettrace() is None
    finally:
        sys.settrace(tracer)
    assert 400 < next(ticks) < 1000  # 10 ms
    assert hooks() == before


def test_cpu_time_is_read_only_when_the_limit_may_be_reached(monkeypatch):
    readings = itertools.count()
    monkeypatch.setattr(forbidden_calls, "thread_time", lambda: next(readings) * 1e-5)
    monkeypatch.setattr(forbidden_calls, "perf_counter", lambda: 0.0)
    assert not Member(Worker()).call("loop", 100)
    assert next(readings) == 3  # at the start, at the first event, and at the end


def test_method_that_raises_is_reported_and_keeps_its_exception(unlimited):
    member, before = Member(Worker()), hooks()
    with pytest.raises(KeyError):
        member.call("fail")
    assert len(member.errors) == 1
    assert hooks() == before


def test_failure_of_the_detector_changes_no_result(unlimited, tmp_path, monkeypatch):
    member, before = Member(Worker()), hooks()
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()  # the detector cannot find the current directory
    assert member.call("stamp") > 0
    assert hooks() == before


def test_reported_places_are_limited(unlimited):
    member = Member(Worker())
    for number in range(MAX_PLACES + 5):
        member.call("run", number)
    assert len(member.errors) == MAX_PLACES


def test_other_threads_are_not_observed(unlimited):
    def read_clock():
        STARTED.wait(60)
        time.time()
        FINISHED.set()

    member, thread = Member(Worker()), threading.Thread(target=read_clock)
    thread.start()
    member.call("wait_for_thread")
    thread.join()
    assert member.errors == []


def test_later_checks_use_at_most_half_of_the_budget(monkeypatch):
    member, spent = Member(Worker()), []
    monkeypatch.setattr(member.budget, "spend", spent.append)
    for _ in range(FIRST_CALLS):
        assert member.monitor.due_at["loop"] < member.now
        member.call("loop", 1)
    for _ in range(10):
        member.now = member.monitor.due_at["loop"]
        member.call("loop", 1)
    share = sum(spent) / member.monitor.due_at["loop"]
    assert 0.98 * SHARE / 2 < share * len(methods_of(Worker)) <= SHARE / 2
    assert member.monitor.due_at["stamp"] < 0


@pytest.mark.slow
@pytest.mark.parametrize("methods", [1, 50])
def test_busy_member_is_checked_ever_more_rarely_for_ten_years(methods, monkeypatch):
    detector = SimpleNamespace(run=lambda *_: None, seconds=0.0, calls=[], hints={})
    monkeypatch.setattr(determinism_monitor, "CallDetector", lambda *_: detector)
    names = [f"method{number}" for number in range(methods)]
    member = Member(type("Busy", (Machine,), {name: lambda self: None for name in names})())
    due_at, years = member.monitor.due_at, Counter()
    while member.now < 10 * YEAR:
        member.call(min(due_at, key=due_at.get))
        years[member.now // YEAR] += 1
        member.now = max(member.now, min(due_at.values()))
        assert years.total() < forbidden_calls.MAX_OBSERVATIONS / 5
    assert years[0] > years[1] > years[9] > 0


def test_all_members_of_a_process_share_the_limit_of_observations(unlimited, monkeypatch):
    monkeypatch.setattr(forbidden_calls, "MAX_OBSERVATIONS", 2)
    members = [Member(Worker()) for _ in range(3)]
    assert all(each.call("stamp") > 0 for each in members)
    assert [len(each.errors) for each in members] == [1, 1, 0]


@pytest.mark.parametrize("collects", [True, False])
@pytest.mark.parametrize("allowed", range(4))
def test_refused_hook_changes_neither_result_nor_collector(allowed, collects, monkeypatch):
    def limited(setter):
        def switch(hook):
            setter(hook)  # as CPython does before it finds that no switch is left
            if next(switches) >= allowed:
                raise OverflowError("events set too many times")

        return switch

    switches = itertools.count()
    for name in ("setprofile", "settrace"):
        monkeypatch.setattr(sys, name, limited(getattr(sys, name)))
    (gc.enable if collects else gc.disable)()
    try:
        before = hooks()
        assert Member(Worker()).call("stamp") > 0
        assert hooks() == before
    finally:
        gc.enable()


@pytest.mark.parametrize("readings", range(1, 12))
def test_limit_that_is_reached_at_any_step_leaves_no_hook(readings, monkeypatch):
    clock = itertools.chain(itertools.repeat(0.0, readings), itertools.repeat(1.0))
    monkeypatch.setattr(forbidden_calls, "thread_time", clock.__next__)
    monkeypatch.setattr(forbidden_calls, "perf_counter", itertools.count().__next__)
    before = hooks()
    try:
        assert Member(Worker()).call("stamp") > 0
        assert hooks() == before
    finally:
        sys.setprofile(None)


WITHOUT_SWITCHES = """
import asyncio, gc, sys
from dataclasses import dataclass
from datetime import date
from clusterconsensus import Machine, Participant

@dataclass
class Visit:
    year: float = 0

    def __post_init__(self):  # makes the member observe the conversion of each argument
        self.year = self.year or date.today().year

class Book(Machine):
    visits: int = 0

    def add(self, visit: Visit) -> int:
        self.visits += 1
        return self.visits

async def main():
    members, directory = {"a": sys.argv[1]}, sys.argv[2]
    async with Participant(
        cluster="c", member="a", members=members, state=Book(), directory=directory
    ) as member:
        for number in range(1, 31):
            assert await member.submit(["add", [{}], {}]) == number
            assert gc.isenabled() and sys.getprofile() is sys.gettrace() is None

for _ in range((2**24 - 40) // 2):
    sys.monitoring.restart_events()  # takes two switches
asyncio.run(main())
try:
    sys.monitoring.restart_events()
except OverflowError:
    print("all switches are used up")
"""


@pytest.mark.slow
def test_calls_succeed_when_the_process_has_used_up_its_switches(tmp_path):
    with Ports() as ports:
        command = [sys.executable, "-c", WITHOUT_SWITCHES, ports.take(), tmp_path / "data"]
        with Process(command, tmp_path / "log") as process:
            assert process.wait(5 * PATIENCE) == 0, process.logged()
    assert "all switches are used up" in process.logged()


def test_profiler_keeps_working(unlimited):
    member = Member(Worker())
    with cProfile.Profile() as profile:
        member.call("stamp")
        hooks()
    assert {"stamp", "hooks"} <= {name for _, _, name in pstats.Stats(profile).stats}
    member.call("stamp")
    assert len(member.errors) == 1


def test_debugger_keeps_its_tracer(unlimited):
    def trace(frame, event, argument):
        seen.append((frame.f_code.co_name, event))
        return trace

    member, seen, before = Member(Worker()), [], sys.gettrace()
    sys.settrace(trace)
    try:
        member.call("stamp")
        assert sys.gettrace() is trace
    finally:
        sys.settrace(before)
    assert ("stamp", "line") in seen
    assert len(member.errors) == 1


@pytest.mark.slow
def test_coverage_keeps_working(unlimited):
    member = Member(Worker())
    measured = coverage.Coverage(data_file=None, config_file=False, include=[__file__])
    with measured.collect():
        member.call("stamp")
        hooks()
    lines = measured.get_data().lines(__file__)
    for function in (inspect.unwrap(Worker.stamp), hooks):
        assert function.__code__.co_firstlineno + 1 in lines
    assert len(member.errors) == 1
