"""Fail if an operation makes more Python calls than ``calls.json`` records for this Python."""

import argparse
import importlib.util
import json
import sys
from pathlib import Path

from clusterconsensus.storage.disk_thread import library
from tools.budgets.cluster import MeasurementError
from tools.budgets.measurement import OPERATIONS, measure

RECORDS = Path(__file__).with_name("calls.json")
PYTHON = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
TOLERANCE_PERCENT = 3
RUNS = 3
"""How many clusters give a recorded figure, and how many must agree that it is exceeded."""

LOWER = "python -m tools.budgets.calls --lower"


def check(operations, path=RECORDS, measure=measure):
    """Exit with an error if an operation exceeds its record in every run."""
    recorded = json.loads(path.read_text()).get(PYTHON, {})
    if missing := [each for each in operations if each not in recorded]:
        sys.exit(
            f"{path.name} has no figures for {', '.join(missing)} on {PYTHON}, so nothing was "
            f"checked: use a recorded Python, or record this one with '{LOWER}'"
        )
    for _ in range(RUNS):
        calls = {each: round(found.total(), 1) for each, found in measure(operations).items()}
        for each, count in calls.items():
            change = count / recorded[each] - 1
            print(f"{each:16}{count:8,} calls, {recorded[each]:,} recorded ({change:+.1%})")
        operations = [
            each for each in calls if 100 * calls[each] > (100 + TOLERANCE_PERCENT) * recorded[each]
        ]
        if not operations:
            return
    sys.exit(
        f"{', '.join(operations)} exceeded the calls in {path.name} by more than "
        f"{TOLERANCE_PERCENT}% in {RUNS} runs: 'python -m tools.budgets.calls --list' shows where"
    )


def lower(operations, path=RECORDS, measure=measure):
    """Record the median of several runs where it is lower than the record, or none exists."""
    records = json.loads(path.read_text())
    recorded = records.setdefault(PYTHON, {})
    runs = [measure(operations) for _ in range(RUNS)]
    for each in operations:
        counts = sorted(round(run[each].total(), 1) for run in runs)
        median = counts[RUNS // 2]
        recorded[each] = min(median, recorded.get(each, median))
        print(f"{each:16}{recorded[each]:8,} calls recorded, measured {counts}")
    path.write_text(json.dumps(records, indent=2, sort_keys=True) + "\n")


def list_functions(operations):
    """Print the calls of each function, in an order and a form that suit ``diff``."""
    for operation, calls in measure(operations).items():
        lines = (f"{operation} {_short(name)} {count:g}" for name, count in calls.items())
        print(*sorted(lines), sep="\n")


def _short(name):
    folders = [each for each in sys.path if name.startswith(f"{each}/")]
    return name.removeprefix(f"{max(folders, key=len, default='')}/")


def main():
    parser = argparse.ArgumentParser(prog="python -m tools.budgets.calls", description=__doc__)
    parser.add_argument("--only", action="append", choices=OPERATIONS, help="measure this one")
    actions = parser.add_mutually_exclusive_group()
    for flag, action, text in [
        ("--lower", lower, "lower the recorded figures, and add missing ones"),
        ("--list", list_functions, "print the calls of each function"),
    ]:
        actions.add_argument(flag, dest="action", action="store_const", const=action, help=text)
    options = parser.parse_args()
    if not (library() and importlib.util.find_spec("uvloop")):
        sys.exit("the figures need Linux, uvloop and the C library: install cc, and 'make clean'")
    try:
        (options.action or check)(
            [each for each in OPERATIONS if each in (options.only or OPERATIONS)]
        )
    except MeasurementError as error:
        sys.exit(f"failed to count the calls: {error}")


if __name__ == "__main__":
    main()
