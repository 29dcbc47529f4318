"""The limit on the Python calls of an operation."""

import json
import shutil
import sys
from collections import Counter

import pytest

from tests.harness.commands import run_process
from tests.system.cluster_lifecycle.children import SOURCE
from tools.budgets import probe
from tools.budgets.calls import PYTHON, RECORDS, check, lower
from tools.budgets.measurement import OPERATIONS, measure

PROGRAM = """
import threading

def work():
    pass

thread = threading.Thread(target=lambda: [work() for _ in range(30)])
thread.start()
thread.join()
work()
"""

SLOWER_APPLY = """
def _slower(self, change, context, apply=ReplicatedState.apply):
    for _ in range(49):
        (lambda: None)()
    return apply(self, change, context)

ReplicatedState.apply = _slower
"""


@pytest.fixture
def records(tmp_path):
    path = tmp_path / "calls.json"
    path.write_text(json.dumps({PYTHON: {"get": 100, "put": 1_000}, "other": {"get": 1}}))
    return path


def measuring(**runs):
    """Return a replacement for ``measure`` that gives these counts, one for each run."""
    counts = {operation: iter(each) for operation, each in runs.items()}
    return lambda operations: {each: Counter(work=next(counts[each])) for each in operations}


def test_calls_within_the_tolerance_pass(records, capsys):
    check(["get", "put"], records, measuring(get=[103], put=[900]))
    assert "103 calls, 100 recorded (+3.0%)" in capsys.readouterr().out


def test_calls_above_the_tolerance_fail(records):
    with pytest.raises(SystemExit, match=r"^put exceeded the calls in calls\.json by more than 3%"):
        check(["get", "put"], records, measuring(get=[100], put=[1_031] * 3))


def test_disturbed_run_is_repeated(records, capsys):
    check(["get"], records, measuring(get=[150, 120, 100]))
    assert len(capsys.readouterr().out.splitlines()) == 3


def test_operation_without_a_figure_fails(records):
    with pytest.raises(SystemExit, match="no figures for lock on"):
        check(["get", "lock"], records, measuring())


def test_python_without_figures_fails(records):
    records.write_text(json.dumps({"other": {"get": 100}}))
    with pytest.raises(SystemExit, match=f"no figures for get on {PYTHON}"):
        check(["get"], records, measuring())


def test_lowering_records_the_median_and_never_raises_a_figure(records):
    runs = measuring(get=[95, 70, 90], put=[1_010] * 3, lock=[7, 8, 9])
    lower(["get", "put", "lock"], records, runs)
    expected = {PYTHON: {"get": 90, "put": 1_000, "lock": 8}, "other": {"get": 1}}
    assert json.loads(records.read_text()) == expected


def test_each_recorded_python_has_all_operations():
    assert {frozenset(each) for each in json.loads(RECORDS.read_text()).values()} == {
        frozenset(OPERATIONS)
    }


def test_probe_counts_the_calls_of_all_threads(tmp_path):
    script, counters = tmp_path / "program.py", tmp_path / "counters"
    script.write_text(PROGRAM)
    run_process([sys.executable, "-P", probe.__file__, counters, script], check=True)
    counted = probe.Probe(counters)
    calls = counted.by_function([0] * probe.SLOTS, counted.read())
    assert calls[f"{script}:work"] == 31
    assert calls.total() == counted.total()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the measurement reads /proc")
def test_additional_calls_in_the_members_fail_the_check(tmp_path, monkeypatch):
    records = tmp_path / "calls.json"
    records.write_text(json.dumps({PYTHON: {"put": measure(["put"])["put"].total()}}))
    source = shutil.copytree(SOURCE / "clusterconsensus", tmp_path / "src" / "clusterconsensus")
    with (source / "store/replicated/state.py").open("a") as module:
        module.write(SLOWER_APPLY)
    monkeypatch.setenv("PYTHONPATH", str(source.parent))
    slower = measure(["put"])
    assert slower["put"][f"{module.name}:_slower.<locals>.<lambda>"] == 3 * 49
    with pytest.raises(SystemExit, match="put exceeded"):
        check(["put"], records, lambda operations: slower)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the measurement sets the scheduling policy")
def test_stream_counts_each_call_of_a_machine_once_on_each_member():
    calls = measure(["concurrent-call"])["concurrent-call"]
    [applied] = [count for name, count in calls.items() if name.endswith(":Till.sell")]
    assert applied == pytest.approx(3, abs=0.01)  # a member may lag at the end
