"""Options of ``demo``."""

import argparse

from clusterconsensus.cli.parsers.common import (
    Commands,
    add_command,
    add_json,
)
from clusterconsensus.command_line import values

MIN_MEMBERS, MAX_MEMBERS = 1, 9
MIN_SECONDS, MAX_SECONDS = 3.0, 600.0
DEFAULT_SECONDS = 24.0


def add_to(commands: Commands) -> None:
    """Add ``demo``."""
    parser = add_command(
        commands,
        "demo",
        "run a local cluster and kill its master repeatedly",
        "Start a cluster of real processes on this machine and transfer money between bank "
        "accounts while the master is killed repeatedly. Then check against the clients' records "
        "that no acknowledged transfer was lost or applied twice.",
        "Exit status: 0 the check passed; 1 a transfer was lost or applied twice; 2 invalid "
        "options; 3 the demo could not finish; 130 Ctrl-C.",
    )
    parser.add_argument(
        "--members",
        type=values.whole_number(MIN_MEMBERS, MAX_MEMBERS),
        default=3,
        metavar="N",
        help=f"number of member processes, {MIN_MEMBERS} to {MAX_MEMBERS} (default 3)",
    )
    parser.add_argument(
        "--seconds",
        type=values.duration_between(MIN_SECONDS, MAX_SECONDS),
        default=DEFAULT_SECONDS,
        metavar="DURATION",
        help="length of the run, not counting startup and the final check "
        f"(default {DEFAULT_SECONDS:g})",
    )
    parser.add_argument(
        "--seed",
        type=values.whole_number(0, 2**63 - 1),
        metavar="N",
        help="random seed for transfers and faults (default: a new one each time)",
    )
    parser.add_argument(
        "--keep",
        action="store_true",
        help="keep the data directories and print their location (they are always kept "
        "if the check fails)",
    )
    add_json(parser)
    parser.add_argument(
        "--dashboard", action="store_true", help="serve the admin page on each member"
    )
    # For tests: members break the promise of durability, and the check must notice.
    variants = parser.add_mutually_exclusive_group()
    variants.add_argument("--unsafe-acknowledge-early", action="store_true", help=argparse.SUPPRESS)
    # For tests: the bank is a class with random results, and the check compares those too.
    variants.add_argument("--nondeterministic", action="store_true", help=argparse.SUPPRESS)
