"""The setup in conftest.py isolates the programs that tests start."""

import os
import sys

import pytest

from tests.harness.commands import process_output
from tests.harness.processes import ROOT, Process
from tests.patience import PATIENCE


def test_nested_pytest_stays_in_the_temporary_directory_of_this_run(tmp_path, monkeypatch):
    (tmp_path / "test_nested.py").write_text("def test(tmp_path):\n    print(tmp_path)\n")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-qs"]
    output = process_output(command, cwd=tmp_path, text=True, timeout=PATIENCE)
    assert output.startswith(f"{tmp_path.parent}/")


@pytest.mark.slow
@pytest.mark.parametrize(("until", "outcome"), [(1, "1 skipped"), (1e12, "1 failed")])
def test_only_tests_after_the_deadline_are_skipped(tmp_path, monkeypatch, until, outcome):
    (tmp_path / "test_late.py").write_text("def test():\n    assert False\n")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-c", os.devnull]
    command += ["-p", "no:cacheprovider", "--rootdir", tmp_path, f"--until={until}", tmp_path]
    with Process(command, tmp_path / "log", cwd=ROOT) as process:
        process.wait(PATIENCE)
    assert outcome in process.logged()
