"""``clusterconsensus simulate`` with failing seeds and with user-defined state machines."""

import io
import itertools
import os
import re
import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from clusterconsensus.cli import failure_report, main
from clusterconsensus.simulation import state_checks as kit
from clusterconsensus.simulation.faults.plan import Plan
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.runner.options import Options, lost
from clusterconsensus.simulation.runner.seeds import Result, Violation
from clusterconsensus.simulation.state_checks import Findings
from clusterconsensus.verification import mutants
from tests.cli.simulate_helpers import FRAGILE, PLANTED, QUICK, first_failure, lines_of, run


@pytest.fixture
def planted() -> Iterator[None]:
    """Inject a bug: promises are sent but not persisted."""
    with mutants.apply(PLANTED):
        yield


# -- failures


@pytest.mark.slow
@pytest.mark.usefixtures("planted")
def test_a_failure_is_explained_and_can_be_replayed(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    page = tmp_path / "failure.html"
    assert run("--seeds", "9", *FRAGILE, "--report", str(page)) == 1
    text = capsys.readouterr().out
    assert ": 1 failure\n" in text
    assert "is violated (safety) at " in text
    assert "What should hold: " in text
    assert "What it means: " in text
    assert "never reached" not in text
    full, smaller = first_failure(text)
    assert f"report:   {page}" in text
    assert "--actions " in smaller
    assert "--actions " not in full
    html = page.read_text()
    assert html.startswith("<!DOCTYPE html>")
    assert smaller in html.replace("&#x27;", "'")
    assert os.listdir(tmp_path) == ["failure.html"]

    found: list[dict[str, Any]] = []
    again = tmp_path / "again.html"
    for command, more in ((full, []), (smaller, ["--report", str(again)])):
        assert main([*shlex.split(command)[1:], "--json", *more]) == 1
        output = capsys.readouterr()
        (line,) = lines_of(output.out)
        found.append(line["violation"])
        assert "What should hold" in output.err
        assert "smaller:" not in output.err
    assert [sorted(each) for each in found] == [["at", "kind", "rule", "text"]] * 2
    assert found[0]["kind"] == found[1]["kind"] == "safety"
    assert found[0]["rule"] == found[1]["rule"]
    printed = " ".join(text.split())
    assert found[0]["at"] != found[1]["at"]
    assert f"at {found[1]['at']:.6f} s {' '.join(found[1]['text'].split())}" in printed
    assert again.read_text() == html, "what fails with fewer actions is drawn as it is"


@pytest.mark.essential
def test_text_names_the_operation_of_the_reported_run(tmp_path, monkeypatch) -> None:
    options = Options()
    plan = options.plan(1)
    smaller = msgspec.structs.replace(plan, actions=plan.actions[:1])
    first, reduced = (
        msgspec.structs.replace(
            lost(plan, "", ""), trace="t", violation=Violation("safety", "I-13", text, 1.0)
        )
        for text in ("operation 5 differs", "operation 7 differs")
    )
    monkeypatch.setattr(failure_report, "shrink", lambda *_: (smaller, reduced))
    monkeypatch.setattr(failure_report, "record", lambda *arguments: arguments[2:])
    monkeypatch.setattr(failure_report, "render", repr)
    out, page = io.StringIO(), tmp_path / "page.html"
    failure_report.print_failure(first, options, out, report=page, may_shrink=True)
    assert re.findall(r"operation \d+ differs", out.getvalue()) == ["operation 7 differs"]
    assert page.read_text() == repr((smaller, reduced))


@pytest.mark.parametrize(
    ("kinds", "status"),
    [
        (("liveness", "crash", "safety"), 1),
        (("liveness", "crash", "liveness"), 4),
        (("liveness", None, "liveness"), 3),
    ],
)
def test_most_severe_failure_determines_exit_code(
    kinds: tuple[Any, ...],
    status: int,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def pretended(plan: Plan, **_: object) -> Result:
        kind = kinds[plan.seed]
        violation = None if kind is None else Violation(kind, "I-22", "so it is", 1.0)
        return msgspec.structs.replace(lost(plan, "", ""), violation=violation)

    monkeypatch.setattr(seeds, "run", pretended)
    assert run("--seeds", "3", "--keep-going") == status
    text = capsys.readouterr().out
    count = sum(kind is not None for kind in kinds)
    assert re.search(rf"3 seeds in [\d.]+ s: {count} failures", text)
    assert text.count("; replay: clusterconsensus simulate --seed ") == count
    first = kinds.index({1: "safety", 3: "liveness", 4: "crash"}[status])
    assert f"\nseed {first}: " in text.split("failures\n")[1]
    if kinds[0] == "liveness":
        assert run("--seeds", "3") == 3  # it stops at the first


def test_nondeterministic_rerun_fails_without_writing_report(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    traces = itertools.count()

    def pretended(plan: Plan, **_: object) -> Result:
        return msgspec.structs.replace(lost(plan, "", ""), violation=None, trace=f"{next(traces)}")

    monkeypatch.setattr(seeds, "run", pretended)
    (tmp_path / "page.html").write_text("an older report")
    assert run("--seed", "5", "--report", str(tmp_path / "page.html")) == 4
    output = capsys.readouterr()
    assert "not deterministic: seed 5 is not reproducible" in output.out
    assert "no report was written" in output.err
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
def test_passing_seeds_leave_no_older_report(capsys, tmp_path):
    page = tmp_path / "page.html"
    page.write_text("an older report")
    assert run("--seeds", "1", "--faults", "none", "--seconds", "0.5", "--report", str(page)) == 0
    assert f"no report was written to {page}" in capsys.readouterr().err
    assert not page.exists()


# -- one's own state

STATES = """
class Fine:
    def __init__(self):
        self.total = 0

    def apply(self, change, context):
        print("somebody's own words")
        self.total += change
        return self.total

    def snapshot(self):
        return str(self.total).encode()

    def install(self, snapshot):
        self.total = int(snapshot.read() or b"0")


class Killed(Fine):
    def apply(self, change, context):
        import os
        os._exit(3)


class Clock(Fine):
    def apply(self, change, context):
        import time
        return time.time_ns()


class Unequal(Fine):
    number = 0

    def apply(self, change, context):
        Unequal.number += 1
        return Unequal.number


def add(chance):
    return chance.randrange(5)
"""


@pytest.fixture
def states(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    name = f"own_{tmp_path.name.replace('-', '_')}"
    (tmp_path / f"{name}.py").write_text(STATES)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(kit, "check_state", partial(kit.check_state, changes=50, hash_seeds=(0,)))
    return name


@pytest.mark.slow
def test_custom_state_machine_is_checked_and_simulated(
    states: str, capsys: pytest.CaptureFixture[str]
) -> None:
    own = ["--state", f"{states}:Fine", "--workload", f"{states}:add"]
    assert run("--seeds", "2", *QUICK, *own, "--json") == 0
    output = capsys.readouterr()
    assert [line["violation"] for line in lines_of(output.out)] == [None, None]
    assert f"checking {states}:Fine in isolation" in output.err
    assert "no errors" in output.err


@pytest.mark.slow
def test_state_machine_that_reads_the_clock_fails_before_simulation(
    states: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("--state", f"{states}:Clock", "--workload", f"{states}:add") == 1
    text = capsys.readouterr().out
    assert "error (sentinels)" in text
    assert "Use context.time" in text
    assert "seeds 0 to" not in text


@pytest.mark.slow
def test_worker_process_exit_is_reported_as_crash_of_its_seed(
    states: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    nothing_found = Findings((), (), ())
    monkeypatch.setattr(kit, "check_state", lambda *_, **__: nothing_found)
    own = ["--state", f"{states}:Killed", "--workload", f"{states}:add"]
    assert main(["simulate", "--jobs", "2", "--first-seed", "6", *QUICK, *own]) == 4
    text = capsys.readouterr().out
    assert "seed 6: crash: process\n" in text
    assert "the worker process exited with code 3" in text
    assert "--seed 6 " in first_failure(text)[0]


@pytest.mark.slow
def test_diverging_state_machine_is_reported_with_advice(
    states: str, capsys: pytest.CaptureFixture[str]
) -> None:
    own = ["--state", f"{states}:Unequal", "--workload", f"{states}:add"]
    assert run("--seed", "1", *QUICK, *own) in (1, 4)
    text = capsys.readouterr().out
    assert "I-13 is violated (safety)" in text
    assert "What to change: Your state returns different results" in text
