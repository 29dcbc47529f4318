"""A missing program skips a test, except in CI."""

import ast
import os
import re
import sys

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.documents import read
from tests.support.patience import PATIENCE
from tests.support.programs import require, require_compiled
from tests.system.network_faults.required import require_hosts

SKIPPED, FAILED = pytest.skip.Exception, pytest.fail.Exception

MARKED = """
import sys
import pytest

@pytest.fixture
def server():
    raise AssertionError("a fixture ran without its program")

@pytest.mark.needs(sys.executable)
def test_installed(): ...

@pytest.mark.needs(sys.executable, "absent")
@pytest.mark.needs(sys.executable)
def test_absent(server): ...

@pytest.mark.needs("absent")
@pytest.mark.skipif(True, reason="another platform")
def test_other_platform(): ...
"""


def outcome(check, *arguments):
    """Return the type of the check's exception, which would otherwise skip the calling test."""
    with pytest.raises((SKIPPED, FAILED)) as raised:
        check(*arguments)
    return raised.type


@pytest.fixture
def bare_ci(monkeypatch, tmp_path):
    monkeypatch.setenv("CI", "true")
    monkeypatch.setenv("PATH", str(tmp_path))


@pytest.mark.usefixtures("bare_ci")
@pytest.mark.parametrize(
    ("value", "expected"),
    [(None, SKIPPED), ("", SKIPPED), ("false", SKIPPED), ("true", FAILED), ("1", FAILED)],
)
def test_missing_program_fails_only_in_ci(monkeypatch, value, expected):
    monkeypatch.delenv("CI")
    if value is not None:
        monkeypatch.setenv("CI", value)
    assert outcome(require, "etcd") is expected


@pytest.mark.usefixtures("bare_ci")
@pytest.mark.parametrize(
    ("platform", "user", "hosts", "library"),
    [
        ("linux", 0, FAILED, FAILED),
        ("linux", 1000, SKIPPED, FAILED),
        ("darwin", 0, SKIPPED, SKIPPED),
    ],
)
def test_other_platform_or_user_is_skipped_in_ci(monkeypatch, platform, user, hosts, library):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        patch.setattr(os, "geteuid", lambda: user)
        patch.setattr("tests.system.network_faults.required.missing", lambda *_: "no namespaces")
        found = outcome(require_hosts), outcome(require_compiled, None)
    assert found == (hosts, library)


@pytest.mark.slow
@pytest.mark.usefixtures("bare_ci")
def test_marker_is_checked_after_skips_and_before_fixtures(tmp_path, monkeypatch):
    (tmp_path / "test_marked.py").write_text(MARKED)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-v", "-p", "tests.conftest", "-c", os.devnull]
    command += ["-p", "no:cacheprovider", "--rootdir", tmp_path, tmp_path]
    done = run_process(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE)
    assert dict(re.findall(r"::test_(\w+) ([A-Z]+)", done.stdout)) == {
        "installed": "PASSED",
        "absent": "ERROR",
        "other_platform": "SKIPPED",
    }
    assert "not installed: absent" in done.stdout
    assert "a fixture ran" not in done.stdout


SAMPLED = """
import pytest

@pytest.mark.MARKER
@pytest.mark.slow_with(seed=[0, 1, 2])
@pytest.mark.parametrize("case", [[], {}, 0], ids=list("abc"))
@pytest.mark.parametrize("seed", range(9))
def test_case(seed, case): ...
"""


@pytest.mark.slow
@pytest.mark.parametrize("marker", ["sample(2, 'seed')", "costly(6)"])
def test_sample_divides_the_cases_between_the_quick_and_the_slow_tests(
    tmp_path, monkeypatch, marker
):
    def cases(marks):
        done = run_process([*command, "-m", marks], cwd=ROOT, capture_output=True, text=True)
        return set(re.findall(r"::test_case\[(\d)-(.)", done.stdout))

    (tmp_path / "test_sampled.py").write_text(SAMPLED.replace("MARKER", marker))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", "-p", "tests.conftest"]
    command += ["-c", os.devnull, "-p", "no:cacheprovider", "--rootdir", tmp_path, tmp_path]
    quick = cases("not slow")
    assert len(quick) == 6
    assert min(quick)[0] > "2"
    assert "costly" in marker or sorted(case for _, case in quick) == list("aabbcc")
    assert cases("slow") == {(seed, case) for seed in "012345678" for case in "abc"} - quick


@pytest.mark.slow
def test_no_test_skips_by_itself_for_a_missing_program():
    sources = {path: read(path) for path in (ROOT / "tests").rglob("*.py")}
    skips = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path, source in sources.items()
        if "which(" in source and path.name != "test_programs.py"
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call | ast.If)
        and re.search(r"skipif\(.*which\(|which\(.*:\s+pytest\.skip\(", ast.unparse(node))
    ]
    assert skips == [], "use the marker `needs`, or `require` of tests/support/programs.py"
