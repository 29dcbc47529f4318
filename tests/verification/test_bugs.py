"""Each deliberate bug of ``bugs.txt`` is caught by a test that ``make test`` runs."""

import os
import sys

import pytest

from clusterconsensus.simulation.runner.patching import changed
from tests.harness.commands import LONG_SECONDS, run_process
from tests.harness.processes import ROOT
from tests.verification.bugs import BUGS


@pytest.mark.slow
def test_every_bug_fits_the_source_and_names_a_test():
    for bug in BUGS.values():
        path, _, test = bug.drill.partition("::")
        assert changed(bug.hunks), bug.name
        function = test.partition("[")[0] or "test_"
        assert f"def {function}" in (ROOT / path).read_text(), bug.name


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_bug_is_caught():
    environment = {name: value for name, value in os.environ.items() if name != "SEARCH"}
    command = [sys.executable, "-m", "tests.verification.bugs"]
    done = run_process(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=LONG_SECONDS
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(": caught by ") == len(BUGS)
