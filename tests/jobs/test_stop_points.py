"""Where a stop lands, and what it leaves behind."""

import inspect
import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from clusterconsensus.jobs import thread_stop
from clusterconsensus.jobs.running_job import RunningJob, current_job
from clusterconsensus.jobs.stop_points import stop_points
from clusterconsensus.jobs.time_limit import TimeLimit
from tests.jobs import stoppable
from tests.jobs.stop_oracle import faults
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

LOOPS = [
    "while True: pass",
    "while True:\n   continue",
    "while block: pass",
    "while True:\n   if block is None: break",
    "while True:\n   try: pass\n   except: pass",
    "[n for n in itertools.count() if n < 0]",
    "sum(n for n in itertools.count())",
    "sum(map(lambda n: n, itertools.count()))",
    "for n in itertools.count():\n   if n < 0: print(n)",
    "(f := lambda n: n and f(n - 1) + f(n - 1))(100)",
]


class Block:
    """Records the class of the exception with which each block ends.

    Each second entry allows the stop, so that a slow start cannot make it come too early.
    """

    def __init__(self):
        self.exits = []
        self.attempt = None
        self._entries = itertools.count()

    def __enter__(self):
        self.attempt = current_job.get()
        if next(self._entries) % 2:
            self.attempt.is_shielded = False

    def __exit__(self, kind, error, traceback):
        self.exits.append(kind)


def stop(function, *arguments):
    """Call a function that must exceed a short limit."""
    attempt = RunningJob("job", None, 10, Mock(), Mock(), is_shielded=True)
    with attempt.running(), pytest.raises(TimeoutError):
        TimeLimit(0.05, "late", stops=True, is_async=False).call(lambda: function(*arguments))


@pytest.fixture
def pool():
    with ThreadPoolExecutor(len(LOOPS)) as pool:
        yield pool
    assert (thread_stop._pending, thread_stop._monitored) == ({}, {})


def looping(loop):
    names = {"itertools": itertools}
    exec(f"def job(block):\n with block, block:\n  {loop}", names)
    return names["job"]


@pytest.mark.slow
@pytest.mark.parametrize("function", stoppable.FUNCTIONS)
def test_stop_at_any_point_runs_all_cleanup(function, monkeypatch):
    monkeypatch.setattr(thread_stop, "PATIENCE_SECONDS", PATIENCE)
    stoppable.check_every_point(function)


@pytest.mark.slow
@pytest.mark.parametrize("module", [stoppable, subprocess, threading])
def test_safe_points_agree_with_the_syntax_tree(module):
    checked, wrong = faults(inspect.getsource(module))
    assert (checked > 50, wrong) == (True, [])


@pytest.mark.slow
def test_loops_of_all_kinds_are_stopped_at_once_and_leave_their_blocks(pool):
    jobs, blocks = [*map(looping, LOOPS)], [Block() for _ in LOOPS]
    list(pool.map(stop, jobs, blocks, timeout=PATIENCE))
    assert [each.exits for each in blocks] == [[thread_stop.JobStopped] * 2] * len(LOOPS)
    tool = thread_stop._tool()
    assert not any(sys.monitoring.get_local_events(tool, each.__code__) for each in jobs)


@pytest.mark.slow
def test_function_is_stopped_again_and_never_with_global_events(pool, monkeypatch):
    monkeypatch.setattr(sys.monitoring, "set_events", None)
    monkeypatch.setattr(sys.monitoring, "restart_events", None)
    job, block = looping(LOOPS[0]), Block()
    for _ in range(3):
        pool.submit(stop, job, block).result(PATIENCE)
    assert block.exits == [thread_stop.JobStopped] * 6


def test_block_whose_last_call_returns_late_fails_and_its_healthy_twin_goes_on(pool):
    def job(block, lock):
        with block:
            lock.acquire()

    late, healthy, lock = Block(), Block(), threading.Lock()
    with lock:
        stopped = pool.submit(stop, job, late, lock)
        until(lambda: late.attempt and thread_stop._pending)
        until(lambda: sys.monitoring.get_local_events(thread_stop._tool(), job.__code__))
        late.attempt.is_shielded = False
        job(healthy, threading.Lock())
    stopped.result(PATIENCE)
    assert (late.exits, healthy.exits) == ([thread_stop.JobStopped], [None])


def test_block_that_is_being_entered_is_left(pool, monkeypatch):
    monkeypatch.setattr(thread_stop, "PATIENCE_SECONDS", PATIENCE)

    class Slow(Block):
        def __enter__(self):
            current_job.get().is_shielded = False
            until(lambda: thread_stop._pending)
            for _ in range(10):
                time.sleep(0.005)

    pool.submit(stop, looping(LOOPS[0]), block := Slow()).result(PATIENCE)
    assert block.exits[0] is thread_stop.JobStopped


@pytest.mark.parametrize("place", ["except", "enter"])
def test_endless_except_clause_or_entry_is_stopped_after_a_while(pool, monkeypatch, place):
    monkeypatch.setattr(thread_stop, "PATIENCE_SECONDS", 0.05)
    spin, block = looping(LOOPS[0]), Block()

    def job():
        if place == "enter":
            with spin(block):
                return
        try:
            raise KeyError
        except KeyError:
            spin(block)

    pool.submit(stop, job).result(PATIENCE)
    assert block.exits == [thread_stop.JobStopped] * 2


def test_tracer_sees_the_job_before_and_after_its_stop(pool):
    job, block, lines = looping("while block:\n   time = 1"), Block(), []

    def trace(frame, event, argument):
        if frame.f_code is not job.__code__:
            return None
        lines[-1:] = [event]
        return trace

    def traced():
        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            stop(job, block)
            stop(job, block)
            return sys.gettrace()
        finally:
            sys.settrace(previous)

    assert pool.submit(traced).result(PATIENCE) is trace
    assert (block.exits, lines) == ([thread_stop.JobStopped] * 4, ["return"])


def test_job_is_stopped_even_if_other_tools_have_all_ids(pool, monkeypatch):
    def job():
        current_job.get().is_shielded = False
        while True:
            time.sleep(0.002)

    monkeypatch.setattr(thread_stop, "_tool", lambda: None)
    pool.submit(stop, job).result(PATIENCE)


def test_call_within_its_limit_analyzes_nothing(pool):
    def call():
        with RunningJob("job", None, 10, Mock(), Mock()).running():
            return TimeLimit(3600, "late", stops=True, is_async=False).call(lambda: 1)

    before = stop_points.cache_info()
    assert (pool.submit(call).result(PATIENCE), stop_points.cache_info()) == (1, before)


@pytest.mark.parametrize("waits_long", [False, True])
def test_waiting_thread_is_stopped_beside_others_and_costs_them_little_once_it_hangs(
    pool, monkeypatch, waits_long
):
    def job(call, count):
        for _ in range(count):
            call()

    def hang():
        stops.append(thread_stop.ThreadStop(lambda: True))
        job(gate.acquire, 1)

    def request(seconds):
        clock.return_value += seconds
        return stops[0].request(stops[0].frames()[:1])

    stops, gate, clock = [], threading.Lock(), Mock(return_value=0)
    monkeypatch.setattr(thread_stop, "steady_seconds", clock)
    with gate:
        hanging = pool.submit(hang)
        until(lambda: stops and stops[0].frames()[0].f_lineno == job.__code__.co_firstlineno + 2)
        request(0)
        request(3600 if waits_long else 1.9)
        job(int, 100_000)
        calls = sorted(thread_stop._monitored[id(job.__code__)].calls.values())
        if waits_long:
            request(1)
    error = hanging.exception(PATIENCE)
    stops[0].withdraw()
    assert isinstance(error, thread_stop.JobStopped)
    near = [each for each in calls if each > 1 + thread_stop.FAR_CALLS]
    assert near == ([1 + thread_stop.NEAR_CALLS] * 2 if waits_long else [])
