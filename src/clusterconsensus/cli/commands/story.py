"""``clusterconsensus simulate --story``: run one story and print its trace.

A story is a script of commands for consensus cores (see ``verification.cores.story``). The recorded
output in the file is ignored; only expectations and invariants can fail.
"""

import argparse
import shlex
import sys
import traceback
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import msgspec

from clusterconsensus.cli.failure_report import CRASH, SAFETY, print_paragraph, write_page
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.report.recording import FindingKind, Recorder
from clusterconsensus.util.limited_input import read_file
from clusterconsensus.verification import mutants, stories
from clusterconsensus.verification.cores import story as scripts
from clusterconsensus.verification.cores.recorder import Notes
from clusterconsensus.verification.cores.story import Story, StoryError

SHIPPED = Path(stories.__file__).parent

MAX_STORY_BYTES = 4 * 1024 * 1024


class UnreadableError(ValueError):
    """A story file is unreadable or contains an invalid command."""


class Ended(msgspec.Struct, frozen=True):
    """The failure that ended a story.

    Attributes:
        line: The number and text of the failing line.
        rule: The rule that is broken; "" for an expectation.
        text: The failure message.
        is_crash: Whether the failure was an unexpected exception instead of a failed check.
    """

    line: str
    rule: str
    text: str
    is_crash: bool = False


def names() -> tuple[str, ...]:
    """Return the names of the built-in stories."""
    return tuple(sorted(path.stem for path in SHIPPED.glob("*.txt")))


def find(name: str) -> str:
    """Return the text of a story.

    Arguments:
        name: A file path, or the name of a built-in story.

    Raises:
        UnreadableError: the story does not exist, is unreadable or is too large.
    """
    path = Path(name)
    if not path.is_file():
        if name not in names():
            raise UnreadableError(f"no file {name!r}, and no story of that name")
        path = SHIPPED / f"{name}.txt"
    try:
        return read_file(path, MAX_STORY_BYTES).decode("utf-8-sig")
    except OSError as error:
        raise UnreadableError(f"{path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UnreadableError(f"{path} cannot be read: {error}") from error


def run_story(
    text: str, say: Callable[[str], None], recorder: Recorder | None = None
) -> Ended | None:
    """Run a story.

    Arguments:
        text: The story's script.
        say: Called with each line of the script and of the members' actual output.
        recorder: Records the events, with step numbers as times.

    Returns:
        The failure, or None if the story passed.

    Raises:
        UnreadableError: a command is invalid.
    """
    story = Story()
    notes = story.cluster.transcript.notes = None if recorder is None else Notes(recorder)
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith("    "):
            continue
        say(line)
        if not line.startswith("> "):
            continue
        if notes is not None and not line.startswith("> expect"):
            notes.recorder.did(notes.step(), line[2:])
        place = f"line {number}, {line[2:]}"
        try:
            output = story.command(line[2:])
        except Exception as error:
            for each in story.cluster.transcript.told:
                say(f"    {each}")
            ended = _classify(place, error)
            if notes is not None:
                kind: FindingKind = "crash" if ended.is_crash else "safety"
                rule = ended.rule or "expect"
                notes.recorder.violated(notes.step(), rule, kind, ended.text)
            return ended
        for each in output:
            say(f"    {each}")
        if notes is not None and line == "> heal":
            for member in story.cluster.by_id:
                for other in story.cluster.by_id:
                    notes.healed(member, other)
    return None


def _classify(place: str, error: Exception) -> Ended:
    text = str(error)
    if isinstance(error, BrokenError):
        return Ended(place, error.rule, error.text)
    if isinstance(error, AssertionError):
        rule, colon, rest = text.partition(": ")
        is_rule = bool(colon) and not isinstance(error, StoryError) and " " not in rule
        return Ended(place, rule if is_rule else "", rest if is_rule else text)
    frames = traceback.extract_tb(error.__traceback__)
    if frames and frames[-1].filename == scripts.__file__:
        raise UnreadableError(f"{place}: invalid command ({type(error).__name__}: {error})")
    return Ended(place, type(error).__name__, f"{type(error).__name__}: {text}", is_crash=True)


def run(options: argparse.Namespace) -> int:
    """Run the selected story, with the selected deliberate bug if there is one.

    Returns:
        0 if the story passed, 1 if a check failed, 4 after an unexpected exception.
    """
    try:
        text = find(options.story)
        recorder = None
        if options.report is not None:
            bug = f" --mutant {options.mutant}" if options.mutant else ""
            recorder = make_recorder(
                options.story,
                f"clusterconsensus simulate --story {shlex.quote(options.story)}{bug}",
            )
        with mutants.apply(options.mutant) if options.mutant else nullcontext():
            ended = run_story(text, print, recorder)
    except UnreadableError as error:
        options.refuse(f"--story: {error}")
    if ended is not None:
        print()
        print_paragraph(f"failed: {describe(ended)}", sys.stdout)
    if recorder is not None:
        write_page(Path(options.report), recorder.recording(), sys.stdout)
    if ended is None:
        return 0
    return CRASH if ended.is_crash else SAFETY


def make_recorder(name: str, command: str) -> Recorder:
    """Create a recorder for a story."""
    return Recorder(title=f"story {Path(name).stem}", command=command, axis="steps")


def describe(ended: Ended) -> str:
    """Describe a story's failure in one line."""
    rule = f"{ended.rule}: " if ended.rule and not ended.is_crash else ""
    return f"{ended.line}: {rule}{ended.text}"
