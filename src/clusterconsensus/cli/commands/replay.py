"""``clusterconsensus replay``: try an edit of a class on the calls that a member has logged."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Iterator

import msgspec

from clusterconsensus.cli.backup_common import run_reporting_errors
from clusterconsensus.cli.backup_files import ReportingFiles, input_file
from clusterconsensus.cli.output import print_json
from clusterconsensus.cli.progress import Progress, progress
from clusterconsensus.cli.replay.comparison import Comparison
from clusterconsensus.cli.replay.messages import SNAPSHOT, STATE_DIGEST, Code
from clusterconsensus.cli.replay.report import Difference, Report
from clusterconsensus.cli.replay.source import copy_source
from clusterconsensus.errors import DamagedError, SettingsError
from clusterconsensus.util.printable import LONGEST_ERROR, printable

STATUSES = {"equal": 0, "different": 1, "unchecked": 3, "raises": 5}
"""The exit status of each verdict."""


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_reporting_errors(_run, options)


def _run(options: argparse.Namespace) -> int:
    deployed = _code_directory("--previous", options.previous)
    edited = _code_directory("--current", options.current or os.getcwd())
    previous = Code("previous", options.previous_state or options.state, deployed, edited)
    current = Code("current", options.state, edited if options.current else "", edited)
    try:
        with input_file(options.source) as origin, progress(1.0, stream=sys.stderr) as display:
            report = _replay(origin, previous, current, display)
    except DamagedError as error:  # its usual exit status means a difference here
        raise SettingsError(str(error)) from error
    verdict = _verdict(report)
    if options.json:
        print_json(verdict=verdict, **msgspec.structs.asdict(report))
    else:
        for line in (*_summary(report), *_conclusion(report, verdict)):
            print(printable(line, LONGEST_ERROR))
    return STATUSES[verdict]


def _code_directory(option: str, path: str) -> str:
    if not os.path.isdir(path):
        raise SettingsError(f"{option} must be the directory that has the module, not {path!r}")
    return os.path.realpath(path)


def _replay(origin: str, previous: Code, current: Code, display: Progress) -> Report:
    """Compare from the oldest snapshot at which both versions of the code can begin."""
    files = ReportingFiles(display)
    with tempfile.TemporaryDirectory(prefix="clusterconsensus-") as scratch:
        path = os.path.join(scratch, "source")
        source = copy_source(files, origin, path)
        skipped = ""
        while True:
            comparison = Comparison(source, previous, current, display)
            comparison.report.skipped = skipped
            comparison.run()
            found = comparison.report.difference
            seq = comparison.obsolete_seq()
            if found is None or seq is None or seq > source.newest_snapshot_seq:
                break
            cause = found.call or found.path
            skipped = f"{cause} at log entry {found.seq} ({found.current or 'differs'})"
            source = copy_source(files, origin, path, earliest_seq=seq)
            if found.call and not source.calls:  # the method may still be in use
                break
    if fatal := comparison.previous_fatal:
        raise SettingsError(
            "--previous must be the code that the member runs, but it failed to replay the data: "
            f"it {fatal.outcome}"
        )
    return comparison.report


def _verdict(report: Report) -> str:
    if report.difference:
        return "different"
    if report.newly_raising:
        return "raises"
    lacks_states = SNAPSHOT in report.uncompared or STATE_DIGEST in report.uncompared
    return "unchecked" if lacks_states or not report.calls else "equal"


def _summary(report: Report) -> Iterator[str]:
    is_same_file = report.current_file == report.previous_file
    yield f"previous code: {report.previous_file}"
    yield f"current code:  {'the same file' if is_same_file else report.current_file}"
    yield f"replayed:      {report.calls:,} calls, from log entry {report.snapshot_seq + 1}"
    if report.skipped:
        yield f"skipped:       older calls, which a snapshot covers, because of {report.skipped}"
    if report.comparisons < report.calls and not report.difference:
        yield f"compared:      every result, and the states after {report.comparisons:,} calls"
    if report.uncompared:
        yield f"not compared:  {', '.join(report.uncompared)}"
    if report.unexercised:
        yield f"never called:  {', '.join(report.unexercised)}"


def _conclusion(report: Report, verdict: str) -> Iterator[str]:
    if report.difference:
        yield from _difference(report.difference)
    elif not report.calls:
        yield (
            "UNCHECKED: the input holds no calls. Pass the directory of a member that has served "
            "calls, or a backup that 'snapshot save DIRECTORY FILE' has made while the member ran."
        )
    elif verdict == "unchecked":
        yield (
            "UNCHECKED: the results are equal, but the states could not be compared. Give both "
            "versions the method state_digest."
        )
    elif report.newly_raising:
        yield from _newly_raising(report)
    else:
        yield "EQUAL: the current code repeats what these calls did."
        if report.new_version:
            yield f"No call newly raises with version {report.new_version} in force."


def _difference(found: Difference) -> Iterator[str]:
    place = f"after {found.call} in log entry" if found.call else "at log entry"
    yield f"DIFFERENT: {found.path}, {place} {found.seq}"
    if found.current:
        yield f"  previous: {found.previous}"
        yield f"  current:  {found.current}"
    if found.path == SNAPSHOT:
        yield "If only the format of the snapshot differs, define state_digest in both versions."
    if found.call:
        yield "Keep the old behaviour: raise the version, and branch on context.version."
        yield "If you have not edited what this call runs, check that it is deterministic."


def _newly_raising(report: Report) -> Iterator[str]:
    yield (
        f"RAISES: old calls are repeated correctly, but {report.newly_raising_count:,} would newly "
        f"raise with version {report.new_version} in force:"
    )
    for each in report.newly_raising:
        place = "repeated on the latest state" if each.is_repeated else f"log entry {each.seq}"
        yield f"  {place}: {each.call} {each.outcome}"
    if unlisted := report.newly_raising_count - len(report.newly_raising):
        yield f"  and {unlisted:,} more"
