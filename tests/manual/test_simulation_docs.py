"""The simulator's manual is accurate: the tutorial works and its lists are complete."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from clusterconsensus import simulation
from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.documents import example, passage
from tests.support.patience import PATIENCE

WRONG = example("simulation/wrong")
IN_A_TEST = example("simulation/test")
BY_HAND = example("simulation/scenario")


def corrected() -> str:
    """The wrong shop with the changes of the page."""
    code = WRONG
    changes = example("simulation/correction")
    for change in re.findall(r"(?:^-.*\n)+(?:^\+.*\n)*", changes, re.M):
        old, new = ("".join(re.findall(rf"^\{sign}(.*\n)", change, re.M)) for sign in "-+")
        assert code.count(old) == 1, old
        code = code.replace(old, new)
    return code


RIGHT = corrected()


def run(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run_process(
        [sys.executable, *arguments],
        cwd=directory,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT / "src"),
            "COLUMNS": "100",
            "PYTHONHASHSEED": "0",
        },
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )


def simulate(directory: Path, *more: str) -> subprocess.CompletedProcess[str]:
    command = ("simulate", "--state", "shop:Stock", "--workload", "shop:change", *more)
    return run(directory, "-m", "clusterconsensus", *command)


@pytest.mark.slow
def test_buggy_tutorial_example_fails_with_documented_output(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(WRONG, encoding="utf-8")
    ended = simulate(tmp_path)
    assert ended.returncode == 1, ended.stderr
    omitted = r"(?:(?!  error ).*\n)+"
    shown = omitted.join(map(re.escape, example("simulation/output").split("    …\n")))
    assert re.fullmatch(shown, ended.stdout), ended.stdout


@pytest.mark.slow
def test_fixed_tutorial_example_passes(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(RIGHT, encoding="utf-8")
    ended = simulate(tmp_path, "--seeds", "2", "--jobs", "1", "--seconds", "2")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "no errors, no warnings" in ended.stdout
    assert "2 seeds in" in ended.stdout


@pytest.mark.slow
def test_tutorial_tests_pass(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(RIGHT, encoding="utf-8")
    fewer = IN_A_TEST
    for old, new in (("range(20)", "range(2)"), ('change")', 'change", hash_seeds=[0])')):
        assert fewer.count(old) == 1
        fewer = fewer.replace(old, new)
    (tmp_path / "test_shop.py").write_text(fewer + BY_HAND, encoding="utf-8")
    ended = run(tmp_path, "-m", "pytest", "-q", "-p", "no:randomly", "-p", "no:cacheprovider")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "3 passed" in ended.stdout


@pytest.mark.slow
def test_cluster_simulation_also_catches_buggy_tutorial_example(tmp_path: Path) -> None:
    """The members' results differ, so the isolated state checks are not needed."""
    code = WRONG.replace("return list(self.reserved)", "return [self.changed]")
    (tmp_path / "shop.py").write_text(code, encoding="utf-8")
    test = IN_A_TEST.replace("    findings = check_state", "    return\n    findings = check_state")
    (tmp_path / "test_shop.py").write_text(test, encoding="utf-8")
    ended = run(tmp_path, "-m", "pytest", "-q", "-p", "no:randomly", "-p", "no:cacheprovider")
    assert ended.returncode == 1
    assert "I-13 (safety)" in ended.stdout
    assert "not deterministic" in ended.stdout


@pytest.mark.parametrize("name", simulation.__all__)
def test_every_public_name_is_in_the_reference(name: str) -> None:
    assert f"`{name}`" in passage("simulation-names")


def test_every_public_name_has_a_docstring() -> None:
    for name in simulation.__all__:
        found = getattr(simulation, name)
        if not isinstance(found, tuple) and name != "Plan":
            assert (found.__doc__ or "").strip(), name
