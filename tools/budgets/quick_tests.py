"""Report the quick tests that exceed their limit of CPU time. That is no failure.

Usage: ``python -m tools.budgets.quick_tests FILE``. ``make test`` writes the file,
which lists the tests that exceeded the limit. One run proves little, because a test may have paid
for an import or a garbage collection. So each is repeated, and its cheapest run counts.
"""

import math
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.support.costs import QUICK_SECONDS, cpu_seconds, must_be_quick
from tools.mutation.runner import forked, run_tests

RUNS = 4
PASSES = 3
"""A shared CPU can be slow for seconds, so a test that stays costly runs again after the others."""
REFERENCE_SECONDS = 0.03
"""The time of the work in ``slowness`` on an idle 2 GHz Xeon."""


def slowness():
    """Return how much slower than the reference this CPU is now, for example on a shared core."""
    began = cpu_seconds()
    for _ in range(100):
        sorted({str(number): number for number in range(1000)})
    return max(1.0, (cpu_seconds() - began) / REFERENCE_SECONDS)


class Repeater:
    """A pytest plugin that repeats each listed test in a child, and prints those that stay slow."""

    def __init__(self, names):
        self.names = names
        self.seconds = []

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self):
        began = cpu_seconds()
        try:
            return (yield)
        finally:
            self.seconds.append((cpu_seconds() - began) / slowness())

    def measure(self, item):
        for _ in range(RUNS):
            list(run_tests([item]))
            if min(self.seconds) < QUICK_SECONDS:
                break
        yield min(self.seconds)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if session.testsfailed:
            pytest.exit("failed to collect the tests", 2)
        listed = [item for item in session.items if item.nodeid in self.names]
        costly = dict.fromkeys(filter(must_be_quick, listed), math.inf)
        for _ in range(PASSES):
            for item in costly:
                with forked(partial(self.measure, item)) as pipe:
                    costly[item] = min(costly[item], pipe.recv())
            costly = {item: seconds for item, seconds in costly.items() if seconds >= QUICK_SECONDS}
        for item, seconds in costly.items():
            print(f"{item.nodeid} took {seconds:.2f} s of CPU time", flush=True)
        if costly:
            print(f"shorten these tests to less than {QUICK_SECONDS} s, or mark them slow")
        return True


def main(path):
    if not Path(path).exists():
        return f"failed to read {path}: run 'make test' first"
    names = set(Path(path).read_text().splitlines())
    if not names:
        return 0
    files = sorted({name.partition("::")[0] for name in names})
    return pytest.main(["-qq", "-p", "no:cacheprovider", *files], [Repeater(names)])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
