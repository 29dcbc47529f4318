"""Every mutant (deliberate bug) is caught by the rule that it violates, and is fully reverted.

``python -m pytest tests/verification/test_mutants.py -k NAME`` runs one of them. After a change to
the core's timing or messages, ``reseed`` finds new seeds.
"""

import gc
import re
import sys
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter, is_
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest

from clusterconsensus.consensus.acceptor import Acceptor
from clusterconsensus.consensus.log import Log
from clusterconsensus.simulation.runner.patching import Hunk, applied
from clusterconsensus.storage import records, segments
from clusterconsensus.verification import stories
from clusterconsensus.verification.cores.story import tell
from clusterconsensus.verification.mutants import (
    MUTANTS,
    Mutant,
    StaleMutantError,
    apply,
    kill,
)
from clusterconsensus.verification.mutants.kills import rule_of
from clusterconsensus.verification.mutants.table import EXPECT, TEXT, read
from tests.support.documents import page
from tests.support.searches import IS_FULL
from tests.verification import reseed, stale

PROTOCOL = page("internals/protocol")
STORIES = Path(stories.__file__).parent


def named(name: str) -> Mutant:
    return MUTANTS[name]


WAYS = ("story", "lives", "drill", "core_seeds", "cluster_seeds")


def way_of(mutant: Mutant) -> str:
    """What kills it; empty for what only another hash seed shows."""
    return next((way for way in WAYS if getattr(mutant, way)), "")


def some() -> list[str]:
    """So many that each section, each way to kill and each invariant occurs."""
    found, seen = [], {""}
    for name, mutant in MUTANTS.items():
        way = way_of(mutant)
        kinds = {
            mutant.section,
            way,
            *(rule for rule in mutant.violates if rule.startswith(("I-", "O"))),
        }
        if way and not kinds <= seen:
            found.append(name)
            seen |= kinds
    return found


CHOSEN = list(MUTANTS) if IS_FULL else some()

PASSED = {"lives": 14, "core_seeds": 400, "cluster_seeds": 300}
"""So many, the first ones, pass in ``test_crash_states``, ``test_fuzz`` and ``test_search``."""


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("name", CHOSEN)
def test_mutant_is_caught_by_its_rule(name: str) -> None:
    """And what catches it passes without it, as stories do in ``test_stories``, drills below."""
    mutant = named(name)
    found = kill(mutant)
    assert found.is_dead, found.how
    assert found.rule == mutant.reported, found.text
    way = way_of(mutant)
    if way in PASSED:
        number = getattr(mutant, way)[found.seeds - 1]
        if number >= PASSED[way] or mutant.workload or mutant.faults:
            only: dict[str, Any] = {way: range(number, number + 1)}
            passes(replace(mutant, **only))


@pytest.mark.slow
def test_unmutated_code_passes_targeted_checks() -> None:
    for name in sorted({mutant.drill for mutant in MUTANTS.values()} - {""}):
        passes(replace(CLEAN, drill=name))


CLEAN = Mutant("no-bug", "no bug", ("I-1",), (), "I-1")


def passes(mutant: Mutant) -> None:
    found = reseed.spare(mutant)
    assert not found.is_dead, f"{found.how}: {found.text}"


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize(
    "name", [name for name in CHOSEN if named(name).core_seeds is not None and named(name).story]
)
def test_random_schedules_catch_mutant(name: str) -> None:
    found = kill(replace(named(name), story="", lives=None, drill=""))
    assert found.is_dead, found.how


@pytest.mark.slow
def test_every_mutant_cites_existing_protocol_rule() -> None:
    for mutant in MUTANTS.values():
        assert mutant.violates, mutant.name
        assert mutant.reported in (*mutant.violates, EXPECT), mutant.name
        for rule in mutant.violates:
            assert re.search(rf"(\*\*|\| |\*){rule}\b", PROTOCOL), f"{mutant.name}: {rule}"


def test_mutant_names_are_unique_and_in_kebab_case() -> None:
    assert list(MUTANTS) == sorted(MUTANTS)
    for name, mutant in MUTANTS.items():
        assert mutant.name == name
        assert re.fullmatch(r"[a-z]+(-[a-z]+)*", name)
        assert mutant.what
        assert len(mutant.what) < 100, name


def test_every_invariant_has_a_mutant() -> None:
    broken = {rule for mutant in MUTANTS.values() for rule in mutant.violates}
    assert {f"I-{number}" for number in range(1, 23)} <= broken
    assert {f"O{number}" for number in range(1, 7)} <= {each.reported for each in MUTANTS.values()}


@pytest.mark.slow
def test_every_mutant_patch_is_fully_reverted() -> None:
    story = (STORIES / "failover_with_adoption.txt").read_text()
    before = tell(story)
    gc.unfreeze()  # or what was there before the tests is left out
    functions = [
        each
        for each in gc.get_objects()
        if type(each) is FunctionType  # ``isinstance`` would evaluate a lazy proxy
        and str(each.__module__).startswith("clusterconsensus.")
    ]
    gc.freeze()
    code = attrgetter("__code__")
    original = list(map(code, functions))
    for name in MUTANTS:
        with apply(name):
            assert not all(map(is_, map(code, functions), original, strict=True)), name
        assert all(map(is_, map(code, functions), original, strict=True)), name
    assert tell(story) == before


def test_mutant_patch_is_reverted_after_exception() -> None:
    original = Acceptor.refuse_accept.__code__
    with suppress(ZeroDivisionError), apply("accept-below-promise"):
        assert Acceptor.refuse_accept.__code__ is not original
        raise ZeroDivisionError
    assert Acceptor.refuse_accept.__code__ is original


def test_mutant_affects_already_imported_references() -> None:
    with apply("checksum-not-checked"):
        assert segments.parse.__code__ is records.parse.__code__
        assert "mutant" in segments.parse.__code__.co_filename


def hunk(function: str, *lines: str) -> Hunk:
    return Hunk("consensus/log.py", function, lines)


@pytest.mark.parametrize(
    ("stale", "words"),
    [
        (
            hunk("Log.truncate", "-this stands nowhere"),
            "Log.truncate: expected one match, found 0, for\nthis stands",
        ),
        (hunk("well_formed", "-return False", "+pass"), "found 2"),
        (hunk("Log.nothing", "-pass"), "consensus/log.py has no function Log.nothing"),
        (Hunk("consensus/gone.py", "gone", ("-pass",)), "consensus/gone.py does not exist"),
    ],
)
def test_stale_mutant_is_rejected(stale: Hunk, words: str) -> None:
    with pytest.raises(StaleMutantError, match=re.escape(words)), applied((stale,)):
        pass


def test_property_can_be_mutated() -> None:
    old, new = "return self._first_cached", "return self._first_cached + 1"
    assert Log().first_cached == 1
    with applied((hunk("Log.first_cached", f"-{old}", f"+{new}"),)):
        assert Log().first_cached == 2
    assert Log().first_cached == 1


# -- the text

ONE = """\
one-copy: what any follower holds is chosen: at once
breaks I-10 I-4
caught as I-10 by story majorities, core seeds 3-9
@@ consensus/log.py Log.truncate
-old
 stays
+new
"""


def test_mutant_definition_is_parsed() -> None:
    (mutant,) = read(f"# The log: cut\n# too early\n\n{ONE}").values()
    assert mutant == Mutant(
        name="one-copy",
        what="what any follower holds is chosen: at once",
        violates=("I-10", "I-4"),
        hunks=(hunk("Log.truncate", "-old", " stays", "+new"),),
        reported="I-10",
        story="majorities",
        core_seeds=range(3, 10),
        section="The log: cut too early",
    )


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f"{ONE}\n{ONE}", "line 9: two mutants are called one-copy"),
        (ONE.replace("breaks", "has"), "line 1: a mutant must begin with 'NAME: ...'"),
        (ONE.replace("core seeds", "luck"), "unknown kind of check: 'luck 3-9'"),
        (ONE.replace("-old", "old"), "not 'old'"),
        (ONE.replace("-old\n stays\n", ""), "a line of the original source"),
    ],
)
def test_invalid_mutant_definition_is_rejected_with_line_number(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=re.escape(words)):
        read(text)


@pytest.fixture
def text(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A copy of the text that the commands may write."""
    copy = tmp_path / "mutants.txt"
    copy.write_text(TEXT.read_text())
    for command in (reseed, stale):
        monkeypatch.setattr(command, "TEXT", copy)
    return copy


def test_reseed_writes_seed_to_mutant_file(text: Path) -> None:
    name = next(name for name, each in MUTANTS.items() if each.core_seeds is not None)
    reseed.write(name, "core_seeds", 4711)
    changed = replace(named(name), core_seeds=range(4711, 4712))
    assert read(text.read_text()) == {**MUTANTS, name: changed}


@pytest.mark.slow
def test_stale_follow_updates_location_of_moved_lines(
    text: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    name = "cut-keeps-durable"
    text.write_text(text.read_text().replace("log.py Log.truncate", "journal.py Log.cut"))
    monkeypatch.setattr(stale, "MUTANTS", {name: read(text.read_text())[name]})
    monkeypatch.setattr(sys, "argv", ["stale", "--follow"])
    assert stale.main() == 0
    assert "journal.py Log.cut is consensus/log.py Log.truncate" in capsys.readouterr().out
    assert read(text.read_text())[name] == named(name)


@pytest.mark.slow
def test_stale_reports_closest_match_for_deleted_lines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    gone = hunk("Log.truncate", "-self.durable_seq = min(self.durable, self.last)", "+pass")
    monkeypatch.setattr(stale, "MUTANTS", {"gone": replace(CLEAN, name="gone", hunks=(gone,))})
    monkeypatch.setattr(sys, "argv", ["stale"])
    assert stale.main() == 1
    text = capsys.readouterr().out
    assert "closest: consensus/log.py Log.truncate: self.durable_seq = min(self.dur" in text
    assert "1 of 1 deliberate bugs are stale" in text


# -- the rule


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("I-4: b leads in 3:b without 4@2:a", "I-4"),
        ("line 26, settle: I-10: a commits 4, durable only at [] (I-1)", "I-10"),
        ("D5: d halts: 1 applied before it is durable (D5)", "D5"),
        ("replicated time goes back at 7@5:a NOOP (R10)", "R10"),
        ("R6: d halts: commit 8 beyond the log's end 0 (R6)", "R6"),
        ("a leads 2:b", "AssertionError"),
    ],
)
def test_violated_rule_is_parsed_from_error_message(text: str, rule: str) -> None:
    assert rule_of(AssertionError(text + "\nI-22: more")) == rule
