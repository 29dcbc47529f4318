"""``ON_COMMIT``, with Django's own test runner and real transactions."""

import os
import sys

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE


@pytest.mark.slow
def test_tasks_follow_their_transactions():
    done = run_process(
        [sys.executable, "-m", "django", "test", f"{__package__}.committing_cases"],
        cwd=ROOT,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": f"{__package__}.committing"},
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE,
    )
    assert done.returncode == 0, done.stderr
    assert "Ran 13 tests" in done.stderr
    assert "interrupted" not in done.stderr
