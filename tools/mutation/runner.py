"""A pytest plugin that collects the tests once, and then runs each mutant in a forked child.

A first child runs all tests unmutated and records the lines that each one executes. A mutant then
runs only the tests that reach it, the likeliest and quickest first, until one fails.
"""

import contextlib
import multiprocessing
import resource
import sys
import threading
import time
from collections import Counter, defaultdict
from functools import partial
from itertools import zip_longest

import pytest
from _pytest.runner import runtestprotocol

from tests.harness.forks import Fork

MEMORY_BYTES = 4 * 2**30
"""Limits a mutant that allocates without end."""
UNNOTICED = ("survived", "uncovered")


@contextlib.contextmanager
def forked(generate):
    """Run a generator in a child, and provide the pipe that carries its values."""
    reader, writer = multiprocessing.Pipe(duplex=False)

    def send_values():
        if sys.platform == "linux":  # macOS refuses a limit below the mapped size
            resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
        with contextlib.suppress(BaseException):  # a mutant may raise anything
            for value in generate():
                writer.send(value)

    with reader, Fork(send_values):
        writer.close()
        yield reader


def run_tests(items):
    """Yield whether each test passed."""
    for item, following in zip_longest(items, items[1:]):
        yield not any(report.failed for report in runtestprotocol(item, False, following))


def trace_tests(items, paths):
    """Yield for each test whether it passed, its duration, and the lines that it ran."""
    lines = set()

    def trace(frame, event, argument):
        if frame.f_code.co_filename not in paths:
            return None
        lines.add((frame.f_code.co_filename, frame.f_lineno))
        return trace

    threading.settrace(trace)
    sys.settrace(trace)
    began = time.monotonic()
    for passed in run_tests(items):
        yield passed, time.monotonic() - began, lines.copy()
        lines.clear()
        sys.settrace(trace)  # a test may have replaced it
        began = time.monotonic()


class Runner:
    """Runs ``mutants``, giving each at most ``budget_seconds`` worth of tests."""

    def __init__(self, mutants, budget_seconds):
        self.mutants = mutants
        self.budget_seconds = budget_seconds
        self.counts = Counter()
        self.seconds = {}
        self.covering = defaultdict(set)
        self.kills = Counter()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if session.testsfailed or not session.items:
            pytest.exit("failed to collect the tests", 2)
        session.config._tmp_path_factory.getbasetemp()  # one directory for all children
        self.measure(session.items)
        for mutant in self.mutants:
            verdict = self.judge(mutant)
            self.counts[verdict] += 1
            if verdict != "killed":
                print(f"{verdict} {mutant}", flush=True)
        return True

    def measure(self, items):
        paths = {str(mutant.path) for mutant in self.mutants}
        with forked(partial(trace_tests, items, paths)) as pipe:
            for item in items:
                passed, self.seconds[item], lines = pipe.recv()
                if not passed:
                    print(f"ignoring {item.nodeid}: it fails without a mutant", flush=True)
                    continue
                for line in lines:
                    self.covering[line].add(item)

    def tests_for(self, mutant):
        def cost(item):
            return self.seconds[item] / (1 + 10 * self.kills[mutant.function, item])

        found = set().union(*(self.covering[str(mutant.path), line] for line in mutant.lines))
        spent = 0.0
        for item in sorted(found, key=cost):
            yield item
            spent += self.seconds[item]
            if spent > self.budget_seconds:
                return

    def judge(self, mutant):
        items = list(self.tests_for(mutant))
        if not items:
            return "uncovered"

        def run():
            yield mutant.activate()
            yield from run_tests(items)

        with forked(run) as pipe:
            if not _receive(pipe):
                return "invalid"
            for item in items:
                if not pipe.poll(3 + 5 * self.seconds[item]):
                    return "timeout"
                if not _receive(pipe):
                    self.kills[mutant.function, item] += 1
                    return "killed"
        return "survived"


def _receive(pipe):
    """Return the child's next value, or False if it has died."""
    try:
        return pipe.recv()
    except EOFError:
        return False
