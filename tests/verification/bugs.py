"""``python -m tests.verification.bugs [TEXT ...]``: check that tests catch those of ``bugs.txt``.

The file has the format of ``mutants.txt``, but each ``drill`` is the start of the id of a test.
That test must not be ``slow``, so ``make test`` catches the bug. The arguments select bugs by a
part of their name or section. The tests are collected once, and each bug gets a forked process.
A test that also fails without the bug does not count.
"""

import sys
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path

import pytest

from clusterconsensus.verification.mutants.table import read
from tests.django_backends.project import project
from tests.support.patience import PATIENCE
from tools.mutation.runner import forked, run_tests

TEXT = Path(__file__).with_suffix(".txt")
BUGS = read(TEXT.read_text())


@contextmanager
def planted(bug):
    """Plant a bug. That imports its modules, some of which need Django's settings."""
    with ExitStack() as stack:
        with project():
            stack.enter_context(bug.patch())
        yield


def first_failure(items, block):
    """Run tests within a block in a child, and return the first that fails; None after a hang."""

    def run():
        with block:
            yield from run_tests(items)

    with forked(run) as pipe:
        for item in items:
            if not pipe.poll(PATIENCE):
                return None
            if not pipe.recv():
                return item
    return None


class Runner:
    """A pytest plugin that runs the tests of each bug, and prints which one has failed."""

    def __init__(self, bugs):
        self.bugs = bugs
        self.missed = 0

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        if session.testsfailed:
            pytest.exit("failed to collect the tests", 2)
        session.config._tmp_path_factory.getbasetemp()  # one directory for all children
        for bug in self.bugs:
            items = [each for each in session.items if each.nodeid.startswith(bug.drill)]
            failed = first_failure(items, planted(bug))
            is_caught = failed is not None and first_failure([failed], nullcontext()) is None
            self.missed += not is_caught
            verdict = f"caught by {failed.nodeid}" if is_caught else "MISSED"
            print(f"{bug.name}: {verdict}", flush=True)
        return True


def main(texts):
    bugs = [
        bug
        for bug in BUGS.values()
        if not texts or any(text in bug.name or text in bug.section for text in texts)
    ]
    if not bugs:
        return "no bugs were selected"
    runner, files = Runner(bugs), sorted({bug.drill.partition("::")[0] for bug in bugs})
    options = ["-qq", "-m", "not slow", "-p", "no:cacheprovider", "-p", "no:randomly"]
    return pytest.main([*options, *files], [runner]) or min(runner.missed, 1)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
