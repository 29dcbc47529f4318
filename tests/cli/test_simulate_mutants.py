"""Mutants and stories (scripted scenarios) in the ``simulate`` and ``explore`` commands."""

import dataclasses
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus.cli import main
from clusterconsensus.cli.commands import explore
from clusterconsensus.cli.commands import story as stories
from clusterconsensus.consensus import election
from clusterconsensus.consensus.acceptor import Acceptor
from clusterconsensus.verification import mutants
from clusterconsensus.verification.explorer import Progress
from clusterconsensus.verification.mutants import MUTANTS, Kill, Mutant
from tests.cli.simulate_helpers import FRAGILE, PLANTED, first_failure, lines_of, run

# -- deliberate bugs


@pytest.fixture
def bug(monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a mutant that only simulator seeds are known to catch."""
    monkeypatch.setitem(MUTANTS, "planted", planted_mutant())
    return "planted"


def planted_mutant(**ways: Any) -> Mutant:
    return Mutant(
        name="planted",
        what="promises are not written",
        violates=("D2", "I-5"),
        hunks=MUTANTS[PLANTED].hunks,
        reported="D2",
        **ways,
    )


@pytest.mark.slow
def test_seed_search_catches_mutant(bug: str, capsys: pytest.CaptureFixture[str]) -> None:
    before = Acceptor.on_prepare
    assert run("--seeds", "9", *FRAGILE, "--mutant", bug) == 1
    text = capsys.readouterr().out
    assert "deliberate bug planted: promises are not written" in text
    assert "no quick check is known to catch it" in text
    full, _ = first_failure(text)
    assert full.endswith("--mutant planted")
    assert Acceptor.on_prepare is before


@pytest.mark.slow
def test_uncaught_mutant_is_reported(bug: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--seeds", "1", "--faults", "none", "--seconds", "1", "--mutant", bug) == 0
    assert "planted was NOT caught by these seeds" in capsys.readouterr().out


def test_scenario_known_to_catch_mutant_runs_first_and_produces_report(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setitem(MUTANTS, "planted", planted_mutant(story="promise_survives_a_restart"))
    page = tmp_path / "why.html"
    assert run("--mutant", "planted", "--report", str(page)) == 1
    text = capsys.readouterr().out
    assert "caught by story promise_survives_a_restart" in text
    assert "D2 (safety): " in text
    assert "> win c with b\n" in text
    assert "seeds 0 to" not in text
    html = page.read_text()
    assert "D2 violated at step " in html
    assert "--story promise_survives_a_restart" in html
    (command,) = first_failure(text)
    assert main(shlex.split(command)[1:]) == 1
    assert "failed: line 7, win c with b: D2: b promises 2:c, but its durable promise is 1:a" in (
        " ".join(capsys.readouterr().out.split())
    )


def test_core_schedule_that_catches_mutant_produces_report(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setitem(MUTANTS, "planted", planted_mutant(core_seeds=range(10)))
    page = tmp_path / "why.html"
    assert run("--mutant", "planted", "--report", str(page), "--json") == 1
    (line,) = lines_of(capsys.readouterr().out)
    assert line["seed"] is None
    assert line["violation"]["rule"] == "D2"
    assert "D2 violated at step " in page.read_text()


@pytest.mark.parametrize(
    ("rule", "status"), [("I-4", 1), ("expect", 1), ("I-22", 3), ("KeyError", 4)]
)
def test_exit_code_reflects_kind_of_violation(
    bug: str, rule: str, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mutants, "kill", lambda mutant: Kill("drill gate", rule, "so", 0.1, 1))
    assert run("--mutant", bug) == status


@pytest.mark.slow
def test_report_uses_seed_search_if_check_has_no_timeline(
    bug: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setattr(mutants, "kill", lambda mutant: Kill("drill gate", "I-4", "so", 0.1, 1))
    page = tmp_path / "why.html"
    assert run("--seeds", "9", *FRAGILE, "--mutant", bug, "--report", str(page)) == 1
    assert "has no timeline; searching for a seed" in capsys.readouterr().out
    assert "violated at" in page.read_text()


# -- stories


def test_story_option_prints_recorded_transcript(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    page = tmp_path / "story.html"
    assert main(["simulate", "--story", "figure_8", "--report", str(page)]) == 0
    text = capsys.readouterr().out
    recorded = stories.find("figure_8")
    assert text == recorded + f"  report:   {page}\n"
    assert "No violation was found" in page.read_text()


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("expect master b", "line 3, expect master b: "),
        ("deliver a->b accept", "no such message on a->b"),
    ],
)
def test_custom_story_stops_at_first_failing_command(
    command: str, words: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = tmp_path / "own.txt"
    path.write_text(f"> cluster a b c\n> elect a\n> {command}\n> expect nothing more\n")
    assert main(["simulate", "--story", str(path)]) == 1
    text = capsys.readouterr().out
    assert "a is master in 2:a" in text
    assert "expect nothing more" not in text
    assert words in " ".join(text.split())


def test_story_with_invalid_command_is_rejected(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = tmp_path / "own.txt"
    path.write_text("> cluster a b c\n> wait long\n")
    with pytest.raises(SystemExit) as exit_info:
        main(["simulate", "--story", str(path)])
    assert exit_info.value.code == 2
    assert "--story: line 2, wait long: invalid command" in capsys.readouterr().err


# -- the explorer

SMALL = ["--changes", "1", "--crashes", "0", "--hangs", "0", "--losses", "0", "--repeats", "0"]


@pytest.mark.slow
def test_explore_reports_visited_states(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["explore", "--members", "1", *SMALL]) == 0
    text = capsys.readouterr().out
    assert text.startswith("no violation; all states within the bounds were visited\n")
    assert "states/s" in text
    assert main(["explore", "--states", "500"]) == 0
    assert "to visit more\n500 states, " in capsys.readouterr().out
    assert main(["explore", "--states", "500", "--json", "--reorder", "--ballots", "1"]) == 0
    (found,) = lines_of(capsys.readouterr().out)
    assert found["states"] == 500
    assert found["exhausted"] is False
    assert found["violation"] is None
    assert found["sometimes"]["candidacies"] > 0


def test_explore_writes_replayable_counterexample(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(election, "is_majority", lambda voters, granted: bool(granted))
    path = tmp_path / "found story.txt"
    assert main(["explore", *SMALL, "--story", str(path)]) == 1
    text = capsys.readouterr().out
    # a slow machine prints progress first
    assert re.search("^E5 is violated: ", text, re.MULTILINE)
    story = path.read_text()
    assert story in text
    (command,) = [line[8:] for line in text.splitlines() if line.startswith("replay: ")]
    assert main(shlex.split(command)[1:]) == 1
    assert "E5: " in capsys.readouterr().out
    assert main(["explore", *SMALL, "--json"]) == 1
    (found,) = lines_of(capsys.readouterr().out)
    assert found["violation"]["story"] == story


@pytest.mark.slow
def test_explore_catches_mutant(
    bug: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    lower = MUTANTS["accept-below-promise"].hunks
    monkeypatch.setitem(MUTANTS, bug, dataclasses.replace(MUTANTS[bug], hunks=lower))
    path = tmp_path / "found.txt"
    assert main(["explore", *SMALL, "--mutant", bug, "--json", "--story", str(path)]) == 1
    output = capsys.readouterr()
    assert f"--story {path} --mutant planted" in output.err
    assert main(["simulate", "--story", str(path), "--mutant", bug]) == 1
    assert main(["simulate", "--story", str(path)]) == 0


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--members", "0"], "--members: must be a whole number from 1 to 7"),
        (["--ballots", "16"], "--ballots: must be a whole number from 0 to 15"),
        (["--states", "0"], "--states: must be a whole number from 1"),
        (["--mutant", "no-such-bug"], "no mutant 'no-such-bug'"),
        (["--story", "/nowhere/x.txt"], "--story: there is no directory /nowhere"),
    ],
)
def test_invalid_explore_bound_prints_one_error_line(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["explore", *arguments])
    assert exit_info.value.code == 2
    output = capsys.readouterr()
    assert words in output.err
    assert output.err.count("\n") == 1


def test_interrupted_explore_reports_state_count(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(bounds: object, on_progress: Callable[[Progress], None]) -> None:
        on_progress(Progress(12_345, 20_000, 7, 1.0))
        raise KeyboardInterrupt

    monkeypatch.setattr(explore, "explore", interrupted)
    assert main(["explore"]) == 130
    assert capsys.readouterr().err == "interrupted after 12,345 states; no violation so far\n"
