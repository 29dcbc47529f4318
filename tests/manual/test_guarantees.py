"""Each guarantee of the manual names its tests, and ``make test`` runs them."""

import sys

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.guarantees import guarantees, named_tests, names_in


def test_every_guarantee_names_a_test():
    assert len(guarantees()) > 20
    assert [each for each in guarantees() if not names_in(each)] == []


@pytest.mark.essential
def test_every_named_test_is_essential_and_has_a_quick_case(monkeypatch):
    """Only a collection applies all the markers that can make a case slow."""
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "-p", "timeout", "--collect-only", "--quiet"]
    command += ["-m", "essential and not slow", *sorted(named_tests())]
    collection = run_process(command, cwd=ROOT, capture_output=True, text=True)
    assert collection.returncode == 0, collection.stdout + collection.stderr
    quick = {line.partition("[")[0] for line in collection.stdout.splitlines()}
    assert named_tests() - quick == set()
