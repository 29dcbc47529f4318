"""The mutation tool reports exactly the bugs that a test misses."""

import ast
import os
import sys

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE
from tools.mutation.kinds import KINDS
from tools.mutation.mutants import mutants_of

SOURCE = "def is_less(a, b):\n    return a < b\n\n\ndef add(a, b):\n    return a + b\n"
UNUSED = "\n\ndef unused():\n    return True\n"
TEST = "from subject import *\n\n\ndef test():\n    assert is_less(3, add(2, 2))\n"
LATE_IMPORT = "def test():\n    import subject as s\n    assert s.is_less(3, s.add(2, 2))\n"


@pytest.mark.slow
@pytest.mark.parametrize("test", [TEST, LATE_IMPORT], ids=["early import", "late import"])
def test_survivors_and_uncovered_mutants_are_listed(tmp_path, test):
    (tmp_path / "subject.py").write_text(SOURCE + UNUSED)
    (tmp_path / "test_subject.py").write_text(test)
    done = run_process(
        [sys.executable, "-m", "tools.mutation", "subject.py", "--tests", "test_subject.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert f"survived {tmp_path.name}/subject.py:2: a < b  ->  a <= b" in done.stdout
    assert "3 of 3 mutants: 1 survived, 1 killed, 1 uncovered" in done.stdout
    assert done.returncode == 1
    assert (tmp_path / "subject.py").read_text() == SOURCE + UNUSED


GUARDED = """
def update(self, seq, error):
    self.seq = max(self.seq, seq)
    if seq > self.commit:
        self.commit = seq
    self.error = self.error or error
    if self.is_started:
        return
    self.is_started = True
    try:
        return isinstance(error, (KeyError, OSError)), (seq, error)
    except (TypeError, ValueError):
        self.due_at = self.now + 1
    with suppress(A, B):
        return isinstance(error, C | D)
"""


def test_kinds_select_only_their_mutants(tmp_path):
    (tmp_path / "subject.py").write_text(GUARDED)
    mutants = list(mutants_of(tmp_path / "subject.py"))
    found = {
        kind: [(each.old.lineno, ast.unparse(each.new)) for each in filter(selects, mutants)]
        for kind, selects in KINDS.items()
    }
    assert found == {
        "rising": [(3, "seq"), (4, "True")],
        "first-time": [(6, "error"), (7, "False")],
        "condition": [(6, "error"), (6, "self.error")],
        "error": [
            (11, "(OSError,)"),
            (11, "(KeyError,)"),
            (12, "(ValueError,)"),
            (12, "(TypeError,)"),
            *((14, "suppress(B)"), (14, "suppress(A)"), (15, "C"), (15, "D")),
        ],
        "timer": [(13, "pass")],
    }
