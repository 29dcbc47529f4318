"""``clusterconsensus simulate --mutant``: run the fastest check that catches a deliberate bug.

Random seeds need luck to catch subtle bugs. Each bug therefore names a check that catches it at
once: a story, journal scenarios, a targeted check, or schedules of consensus cores. That check runs
first, followed by full-cluster seeds if they are still needed.
"""

from pathlib import Path
from typing import TextIO

import msgspec

from clusterconsensus.cli.commands import story
from clusterconsensus.cli.failure_report import (
    CRASH,
    STATUS,
    print_explanation,
    print_paragraph,
    write_page,
)
from clusterconsensus.simulation.report.explanations import RULES
from clusterconsensus.simulation.report.recording import FindingKind, Recorder, Recording
from clusterconsensus.simulation.runner.seeds import Violation
from clusterconsensus.verification import mutants
from clusterconsensus.verification.cores.fuzz import Schedule
from clusterconsensus.verification.cores.recorder import Notes
from clusterconsensus.verification.mutants import Kill, Mutant, StaleMutantError
from clusterconsensus.verification.mutants.table import EXPECT

SHOWN_LINES = 12
"""Number of lines shown from the end of a story."""


class Caught(msgspec.Struct, frozen=True):
    """The result of catching a deliberate bug.

    ``plain`` is a text-only report, set if a report was requested and the check has no timeline.
    """

    status: int
    plain: Recording | None


def kill(name: str, out: TextIO, report: Path | None, lines: TextIO | None) -> Caught | None:
    """Run the cheapest check that is known to catch a deliberate bug.

    Arguments:
        name: The name of the bug.
        out: The stream for human-readable output.
        report: The path of the HTML report, or None.
        lines: The stream for JSON lines, or None.

    Returns:
        None if there is no such check, or it did not catch the bug.
    """
    mutant = mutants.MUTANTS[name]
    print(f"deliberate bug {name}: {mutant.what}", file=out)
    print(f"  it breaks {', '.join(mutant.violates)}", file=out, flush=True)
    try:
        found = mutants.kill(mutant)
    except ValueError:
        print("  no quick check is known to catch it", file=out)
        return None
    except StaleMutantError as error:
        print(f"  it no longer fits the source: {error}", file=out)
        return Caught(CRASH, None)
    if not found.is_dead:
        print(f"  NOT caught by {found.how}", file=out)
        return None
    violation = Violation(_kind(mutant, found), found.rule, found.text, 0.0)
    if lines is not None:
        line = {"seed": None, "caught_by": found.how, "violation": violation}
        print(msgspec.json.encode(line).decode(), file=lines, flush=True)
    print(f"  caught by {found.how} in {found.seconds:.2f} s", file=out)
    rule = "a story's expectation failed" if found.rule == EXPECT else found.rule
    text = found.text.removeprefix(f"{found.rule}: ")
    print_paragraph(f"{rule} ({violation.kind}): {text}", out, 2)
    print(file=out)
    if mutant.story:
        _print_end(mutant, out)
    print_explanation(msgspec.structs.replace(violation, rule=_best_known(mutant, found)), out)
    if mutant.story:
        print(
            f"\n  replay:   clusterconsensus simulate --story {mutant.story} --mutant {name}",
            file=out,
        )
    if report is not None:
        recording = _record(mutant, found)
        if recording is None:
            print(
                "  this check has no timeline; searching for a seed that catches the bug", file=out
            )
            return Caught(STATUS[violation.kind], _in_words(mutant, found, violation))
        write_page(report, recording, out)
    return Caught(STATUS[violation.kind], None)


def _in_words(mutant: Mutant, found: Kill, violation: Violation) -> Recording:
    """Build a text-only report of the bug, the check that caught it, and its message."""
    command = f"clusterconsensus simulate --mutant {mutant.name}"
    recorder = Recorder(title=f"{mutant.name}, caught by {found.how}", command=command)
    recorder.axis = "steps"
    recorder.say(f"the bug: {mutant.what}")
    recorder.say(f"it breaks {', '.join(mutant.violates)}")
    recorder.say(f"caught by {found.how}: {found.text}")
    recorder.violated(0.0, _best_known(mutant, found), violation.kind, found.text)
    return recorder.recording()


def _kind(mutant: Mutant, found: Kill) -> FindingKind:
    """Classify a finding as a crash, a liveness violation or a safety violation."""
    if found.rule.endswith(("Error", "Exception")):
        return "crash"
    if found.rule == "I-22":
        return "liveness"
    # A failed expectation names no rule, so use the rules that the bug is known to break.
    invariants = {rule for rule in mutant.violates if rule.startswith("I-")}
    return "liveness" if found.rule == EXPECT and invariants == {"I-22"} else "safety"


def _best_known(mutant: Mutant, found: Kill) -> str:
    """Return a violated rule that has its own explanation."""
    known = (found.rule, *mutant.violates)
    return next((rule for rule in known if rule in RULES or rule.startswith("I-")), known[1])


def _print_end(mutant: Mutant, out: TextIO) -> None:
    lines: list[str] = []
    with mutant.patch():
        story.run_story(story.find(mutant.story), lines.append)
    if len(lines) > SHOWN_LINES:
        print(f"  ({len(lines) - SHOWN_LINES} earlier lines)", file=out)
    for line in lines[-SHOWN_LINES:]:
        print(f"  {line}", file=out)
    print(file=out)


def _record(mutant: Mutant, found: Kill) -> Recording | None:
    """Run the check again and record it; return None if it has no timeline."""
    command = f"clusterconsensus simulate --mutant {mutant.name}"
    if mutant.story:
        recorder = story.make_recorder(mutant.story, f"{command} --story {mutant.story}")
        with mutant.patch():
            story.run_story(story.find(mutant.story), lambda line: None, recorder)
        return recorder.recording()
    if mutant.core_seeds is None or not found.how.startswith("core seeds"):
        return None
    seed = mutant.core_seeds[found.seeds - 1]
    recorder = Recorder(title=f"bare cores, seed {seed}", command=command, seed=seed, axis="steps")
    with mutant.patch():
        schedule = Schedule(seed)
        notes = schedule.cluster.transcript.notes = Notes(recorder)
        try:
            schedule.run()
        except Exception:
            kind = _kind(mutant, found)
            recorder.violated(notes.step(), found.rule, kind, found.text)
    return recorder.recording()
