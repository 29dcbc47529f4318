"""The setup in conftest.py selects and measures tests, and isolates their programs."""

import re
import sys

import pytest

from tests.harness.commands import process_output, run_process
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE


@pytest.mark.slow
def test_nested_pytest_stays_in_the_temporary_directory_of_this_run(tmp_path, monkeypatch):
    (tmp_path / "test_nested.py").write_text("def test(tmp_path):\n    print(tmp_path)\n")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-qs"]
    output = process_output(command, cwd=tmp_path, text=True, timeout=PATIENCE)
    assert output.startswith(f"{tmp_path.parent}/")


@pytest.fixture
def run_module(tmp_path, monkeypatch):
    """Provide a function that runs a module in ``tmp_path``, with this project's pytest setup."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p tests.conftest --disable-warnings")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    def run(*arguments):
        command = [sys.executable, "-m", *arguments]
        return run_process(command, cwd=tmp_path, capture_output=True, text=True)

    return run


CASES = """
import pytest

OLDER = [pytest.param(case, marks=pytest.mark.slow) for case in range(6)]

@pytest.mark.slow
def test_single(): ...

@pytest.mark.slow
@pytest.mark.parametrize("case", [*OLDER, 6, 7])
def test_slow(case): ...

@pytest.mark.parametrize("case", range(3))
def test_quick(case): ...
"""


@pytest.mark.slow
def test_sample_of_slow_cases_keeps_every_test_and_all_quick_cases(tmp_path, run_module):
    (tmp_path / "test_cases.py").write_text(CASES)
    output = run_module("pytest", "-q", "--collect-only", "--sample-slow").stdout
    assert re.findall(r"::test_(\w+)", output) == ["single", *2 * ["slow"], *3 * ["quick"]]
    assert re.findall(r"::test_slow\[(\d)", output) == ["6", "7"]


COSTS = """
import functools, pytest
from tests.support import costs
from tools.budgets.quick_tests import slowness

def work():
    ends = costs.cpu_seconds() + 3 * costs.QUICK_SECONDS * slowness()
    while costs.cpu_seconds() < ends:
        pass

work_once = functools.cache(work)

def test_cheap(): ...
def test_costly(): work()
def test_cold(): work_once()

@pytest.mark.essential
def test_essential(): work()
"""


@pytest.mark.slow
def test_only_an_unmarked_test_that_is_always_costly_is_reported(tmp_path, run_module):
    (tmp_path / "test_costs.py").write_text(COSTS)
    assert run_module("pytest", "--list-costly=listed").returncode == 0
    assert re.findall(r"::test_(\w+)", (tmp_path / "listed").read_text()) == ["costly", "cold"]
    check = run_module("tools.budgets.quick_tests", "listed")
    assert (check.returncode, re.findall(r"::test_(\w+)", check.stdout)) == (0, ["costly"])
