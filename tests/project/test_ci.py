"""``.ci/run`` stops early at an ordinary mistake, and with ``make weekly`` covers every check."""

import os
import re
import shutil

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.documents import read

pytestmark = pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="needs a checkout")

FIRST = ["check", "budgets", "test", "dist", "beat", "lowest", "costs"]
LATER = ["slow"]
NOT_CHECKS = "help demo serial simulate format protocol diagrams docs bench clean weekly"


@pytest.mark.parametrize("failing", ["nothing", *FIRST, "slow"])
def test_any_failed_check_fails_the_run_and_only_an_early_one_stops_it(tmp_path, failing):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".venv").mkdir()
    make = f'make() {{ echo "$1" >>targets; echo "7 passed in $1"; [[ $1 != {failing} ]]; }}'
    (tmp_path / ".ci/prepare").write_text(make)
    variables = {"PATH": os.environ["PATH"]}
    done = run_process(
        ["bash", tmp_path / ".ci/run"], env=variables, capture_output=True, text=True
    )
    is_failure = failing not in ("nothing", "costs")  # `make costs` only reports
    expected = FIRST if is_failure and failing in FIRST else FIRST + LATER
    made = [each for each in (tmp_path / "targets").read_text().split() if "/" not in each]
    assert sorted(made) == sorted(expected)
    assert bool(done.returncode) == is_failure
    assert done.returncode or done.stdout.endswith("7 passed in test\n")


def test_every_check_runs_before_a_merge_or_weekly():
    makefile = read(ROOT / "Makefile") + read(ROOT / "tools/checks.mk")
    weekly = re.search(r"^weekly:.*\n((\t.*\n)+)", makefile, re.MULTILINE)[1]
    targets = re.findall(r"^([a-z]+):.*## ", makefile, re.MULTILINE)
    assert set(targets) - {*FIRST, *LATER, *re.findall(r"\w+", weekly)} == set(NOT_CHECKS.split())
