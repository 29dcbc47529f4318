"""``clusterconsensus simulate``: options, output and exit codes."""

import fcntl
import itertools
import json
import os
import pty
import signal
import struct
import sys
import termios
from pathlib import Path

import msgspec
import pytest

from clusterconsensus.cli import main, progress
from clusterconsensus.cli.commands import simulate
from clusterconsensus.cli.main import build_parser
from clusterconsensus.simulation.faults.plan import FAULTS, Plan
from clusterconsensus.simulation.runner import runner, seeds
from clusterconsensus.simulation.runner.options import lost
from clusterconsensus.simulation.runner.seeds import Result
from clusterconsensus.verification.mutants import MUTANTS
from tests.cli.simulate_helpers import QUICK, child, lines_of, pretend, run
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE

# -- options


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--seeds", "0"], "--seeds: must be a whole number from 1 to"),
        (["--seed", "x"], "--seed: must be a whole number from 0 to"),
        (["--members", "8"], "--members: must be a whole number from 1 to 7, not '8'"),
        (["--minutes", "nan"], "--minutes: must be a number of minutes from 0.01"),
        (["--seconds", "0"], "--seconds: must be a number of seconds from 0.5"),
        (["--until", "-1"], "--until: must be a number of seconds from 0.01"),
        (["--jobs", "0"], "--jobs: must be a whole number from 1"),
        (["--faults", "cut,rain"], "--faults: no fault 'rain'; there are block, bridge"),
        (["--faults", ""], "--faults: no fault ''"),
        (["--workload", "chess"], "--workload: no workload 'chess'; there are map, counter"),
        (["--workload", "shop:change"], "no workload 'shop:change'"),
        (["--state", "nowhere:State", "--workload", "x:y"], "module 'nowhere'"),
        (["--state", "collections:Counter"], "without the method apply"),
        (["--mutant", "no-such-bug"], "--mutant: no mutant 'no-such-bug'"),
        (["--actions", "1,2"], "--actions: requires --seed"),
        (["--until", "2"], "--until: requires --seed"),
        (["--verbose"], "--verbose: requires --seed"),
        (["--seed", "1", "--actions", "1,x"], "--actions: must be numbers such as 2,5 or none"),
        (["--seed", "1", "--actions", "9999"], "the plan of seed 1 has no action 9999"),
        (["--seed", "1", "--seeds", "2"], "--seeds: not allowed with --seed"),
        (["--seed", "1", "--first-seed", "0"], "--first-seed: not allowed with --seed"),
        (["--seed", "1", "--keep-going"], "--keep-going: not allowed with --seed"),
        (["--seed", "1", "--verbose", "--json"], "--verbose: not allowed with --json"),
        (["--seeds", "1", "--minutes", "1"], "--minutes: not allowed with --seeds"),
        (["--story", "figure_8", "--seed", "1"], "--seed: not allowed with --story"),
        (["--story", "figure_8", "--members", "3"], "--members: not allowed with --story"),
        (["--story", "no_such_story"], "--story: no file 'no_such_story'"),
        (["--report", "/nowhere/at/all.html"], "--report: there is no directory /nowhere/at"),
        (["--report", "/"], "--report: / is a directory"),
        (["--dance"], "unrecognized arguments: --dance"),
    ],
)
def test_invalid_option_prints_one_error_line(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["simulate", *arguments])
    assert exit_info.value.code == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert words in output.err
    assert output.err.count("\n") == 1
    assert output.err.startswith("clusterconsensus")


def test_list_faults_prints_every_fault(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--list-faults") == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == [fault.name for fault in FAULTS]
    assert all(line.endswith(fault.what) for line, fault in zip(lines, FAULTS, strict=True))


def test_list_mutants_prints_every_mutant(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--list-mutants") == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == list(MUTANTS)
    assert all(
        line.endswith(f" {mutant.what}")
        for line, mutant in zip(lines, MUTANTS.values(), strict=True)
    )


def test_faults_all_selects_only_survivable_faults(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch)
    assert run("--seeds", "1", "--faults", "all", "--json") == 0
    (line,) = lines_of(capsys.readouterr().out)
    assert set(line["faults"]) == {fault.name for fault in FAULTS} - set(runner.BEYOND)


# -- many seeds


@pytest.mark.slow
def test_multi_seed_run_prints_summary(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--seeds", "4", "--first-seed", "7", *QUICK) == 0
    output = capsys.readouterr()
    assert output.err == ""
    first, second, *rest = output.out.splitlines()
    assert first == "seeds 7 to 10, 1 process"
    assert second.startswith("4 seeds in ")
    assert second.endswith("s: no violation")
    text = " ".join(" ".join(rest).split())
    assert "a second on each core" in text
    assert "election timeouts (median)" in text
    assert "100.0% took at most 3 ballots" in text
    assert "never reached: adoption" in text


@pytest.mark.slow
def test_json_has_a_line_per_seed_and_nothing_else(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--seeds", "4", "--json", *QUICK) == 0
    lines = lines_of(capsys.readouterr().out)
    assert [line["seed"] for line in lines] == [0, 1, 2, 3]
    for line in lines:
        assert sorted(line) == ["events", "faults", "seconds", "seed", "trace", "violation"]
        assert line["faults"] == ["kill", "loss", "cut"]
        assert line["violation"] is None
        assert line["events"] > 100
        assert len(line["trace"]) == 32
        assert line["seconds"] > 0
    assert len({line["trace"] for line in lines}) == 4
    assert run("--seed", "3", "--json", *QUICK) == 0
    (alone,) = lines_of(capsys.readouterr().out)
    assert alone["trace"] == lines[3]["trace"], "it does what it does among others"


@pytest.mark.slow
def test_minutes_option_picks_new_seeds_and_prints_the_first(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run("--minutes", "0.01", *QUICK) == 0
    first = capsys.readouterr().out.splitlines()[0]
    assert first.startswith("new seeds from ")
    assert first.endswith(" on for 0.01 minutes, 1 process")
    assert run("--minutes", "0.01", "--first-seed", "40", "--json", *QUICK) == 0
    output = capsys.readouterr()
    numbers = [line["seed"] for line in lines_of(output.out)]
    assert numbers == list(range(40, 40 + len(numbers)))
    assert "new seeds from 40 on" in output.err


# -- rare paths


@pytest.mark.slow
def test_long_run_fails_if_rare_paths_are_not_covered(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    every = dict.fromkeys(runner.REQUIRED, 1)
    monkeypatch.setattr(simulate, "RARE_SEEDS", 20)
    pretend(monkeypatch, sometimes=every | {"adoption": 0})
    assert run("--seeds", "19") == 0
    assert "never reached: adoption\n" in capsys.readouterr().out
    assert run("--seeds", "20") == 5
    assert "coverage is incomplete" in capsys.readouterr().out
    assert run("--seeds", "20", "--no-require-rare") == 0
    assert run("--seeds", "20", "--faults", "cut") == 0
    assert run("--seeds", "2", "--faults", "cut", "--require-rare") == 5
    monkeypatch.setattr(simulate, "RARE_NEW_SEEDS", 10**9)
    assert run("--minutes", "0.01") == 0
    monkeypatch.setattr(simulate, "RARE_NEW_SEEDS", 1)
    assert run("--minutes", "0.01") == 5
    capsys.readouterr()
    pretend(monkeypatch, sometimes=every)
    assert run("--seeds", "20") == 0
    assert "every rare path was reached" in capsys.readouterr().out


# -- one seed


@pytest.mark.slow
def test_single_seed_run_prints_details(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    page = tmp_path / "page.html"
    assert run("--seed", "2", *QUICK, "--verbose", "--report", str(page)) == 0
    text = capsys.readouterr().out
    assert text.startswith("seed 2: 3 members, workload ")
    for fault in ("kill", "loss", "cut"):
        assert f"  {fault} " in text
    assert "fault injection begins" in text
    assert "all faults are healed" in text
    assert "no violation: " in text
    assert "  trace " in text
    assert "No violation was found" in page.read_text()
    assert run("--seed", "2", *QUICK) == 0
    assert "fault injection begins" not in capsys.readouterr().out


@pytest.mark.slow
def test_actions_option_limits_injected_faults(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--seed", "2", *QUICK, "--actions", "none", "--until", "0.5") == 0
    text = capsys.readouterr().out
    assert "0.5 s of faults" in text
    assert "no faults" in text
    assert run("--seed", "2", *QUICK, "--actions", "1") == 0
    assert "       1    0.000  loss " in capsys.readouterr().out


# -- being interrupted


def test_interrupted_run_reports_completed_seed_count(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    done = itertools.count(1)

    def pretended(plan: Plan, **_: object) -> Result:
        if next(done) == 4:
            raise KeyboardInterrupt
        return msgspec.structs.replace(lost(plan, "", ""), violation=None)

    monkeypatch.setattr(seeds, "run", pretended)
    assert run("--seeds", "50") == 130
    assert capsys.readouterr().err == "interrupted after 3 seeds, 0 failures\n"


@pytest.mark.slow
def test_sigint_stops_all_workers_without_traceback() -> None:
    with child("simulate", "--minutes", "5", "--json", "--jobs", "2", *QUICK) as process:
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["violation"] is None
        os.killpg(process.pid, signal.SIGINT)
        _, errors = process.communicate(timeout=PATIENCE)
        assert process.returncode == 130
        assert "Traceback" not in errors
        assert "interrupted after " in errors
        with pytest.raises(ProcessLookupError):
            os.killpg(process.pid, 0)


@pytest.mark.slow
def test_a_closed_pipe_ends_the_run() -> None:
    with child("simulate", "--minutes", "5", "--json", "--jobs", "1", *QUICK) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(timeout=PATIENCE) == 141
        assert process.stderr is not None
        assert "Traceback" not in process.stderr.read()
        with pytest.raises(ProcessLookupError):
            os.killpg(process.pid, 0)


# -- progress


@pytest.mark.slow
def test_progress_is_printed_as_lines_without_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "LINE_SECONDS", 0.0)
    assert run("--seeds", "2", *QUICK) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].startswith("1 of 2 seeds, ")
    assert lines[2].startswith("2 of 2 seeds, ")
    assert lines[1].endswith(" events/s")


@pytest.mark.slow
def test_progress_bar_is_shown_on_a_terminal() -> None:
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
    try:
        run_process(
            [
                sys.executable,
                "-m",
                "clusterconsensus",
                *["simulate", "--seeds", "3", "--jobs", "1"],
                *QUICK,
            ],
            stdout=theirs,
            env={**os.environ, "TERM": "xterm", "COLUMNS": "100", "PYTHONIOENCODING": "utf-8"},
            timeout=PATIENCE,
            check=True,
        )
        written = os.read(ours, 1 << 16).decode()
    finally:
        os.close(ours)
        os.close(theirs)
    assert "1 of 3 seeds, " in written
    assert "━━━" in written
    assert "3 seeds in " in written
    assert written.index("━━━") < written.index("3 seeds in ")


def test_list_of_faults_may_have_semicolons_and_spaces():
    parse = build_parser("simulate").parse_args
    assert parse(["simulate", "--faults=crash; partition"]).faults == ("crash", "partition")
