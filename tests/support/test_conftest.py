"""The setup in conftest.py isolates the programs that tests start."""

import sys

from tests.harness.commands import process_output
from tests.support.patience import PATIENCE


def test_nested_pytest_stays_in_the_temporary_directory_of_this_run(tmp_path, monkeypatch):
    (tmp_path / "test_nested.py").write_text("def test(tmp_path):\n    print(tmp_path)\n")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-qs"]
    output = process_output(command, cwd=tmp_path, text=True, timeout=PATIENCE)
    assert output.startswith(f"{tmp_path.parent}/")
