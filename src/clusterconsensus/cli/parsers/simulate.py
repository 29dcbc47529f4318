"""Options of ``simulate``."""

import argparse

from clusterconsensus.cli.parsers.common import (
    Commands,
    add_command,
)
from clusterconsensus.command_line import values
from clusterconsensus.config.values import items


def _names(text: str) -> tuple[str, ...]:
    """Parse a list of names; ``none`` is the empty list."""
    return () if text == "none" else tuple(items(text) or [text])


def _numbers(text: str) -> tuple[int, ...]:
    """Parse a list of numbers; ``none`` is the empty list."""
    if not all(name.isdecimal() for name in _names(text)):
        raise argparse.ArgumentTypeError(f"must be numbers such as 2,5 or none, not {text!r}")
    return tuple(map(int, _names(text)))


def add_to(commands: Commands) -> None:
    """Add ``simulate``."""
    parser = add_command(
        commands,
        "simulate",
        "test simulated clusters with injected faults",
        "Run one simulated cluster per seed: the real code on virtual time, with a simulated "
        "network and disks. The seed determines the faults, so a run is reproducible. After the "
        "faults end, all guarantees are checked.",
        "Exit status: 0 no violation; 1 safety violation; 2 invalid options; 3 liveness violation; "
        "4 unexpected exception; 5 a required rare code path was never reached; 130 Ctrl-C.",
    )
    seeds = parser.add_argument_group("seeds")
    seed_number = values.whole_number(0, 2**63 - 1)
    seeds.add_argument(
        "--seeds",
        type=values.whole_number(1, 10**9),
        metavar="N",
        help="number of seeds to run (default 100)",
    )
    seeds.add_argument(
        "--first-seed", type=seed_number, metavar="N", help="first seed to run (default 0)"
    )
    seeds.add_argument(
        "--seed", type=seed_number, metavar="N", help="run only this seed and print details"
    )
    seeds.add_argument(
        "--minutes",
        type=values.duration_between(0.01, 100_000, "minutes"),
        metavar="M",
        help="run new seeds for M minutes of real time",
    )
    what = parser.add_argument_group("scenario (the seed chooses anything not specified)")
    what.add_argument(
        "--members", type=values.whole_number(1, 7), metavar="N", help="number of voters, 1 to 7"
    )
    what.add_argument(
        "--seconds",
        type=values.duration_between(0.5, 3600),
        metavar="DURATION",
        help="simulated time during which faults are injected",
    )
    what.add_argument(
        "--faults",
        type=_names,
        metavar="A,B",
        help="fault types to inject (see --list-faults), 'none' or 'all'",
    )
    what.add_argument(
        "--workload",
        type=values.text,
        metavar="NAME",
        help="workload, such as map, bank, lock, or store for all recipes; with --state, "
        "the function that generates changes, as package.module:function",
    )
    what.add_argument(
        "--state",
        type=values.text,
        metavar="NAME",
        help="your own state machine to check and simulate, as package.module:Factory",
    )
    what.add_argument(
        "--state-version",
        type=values.whole_number(1, 2**31 - 2),
        metavar="N",
        help="with --state: the declared version to run (default: the newest)",
    )
    what.add_argument(
        "--outbox-handlers",
        type=values.text,
        metavar="NAME",
        help="with --state: a list of OutboxHandler that supply results, as package.module:name",
    )
    what.add_argument(
        "--actions",
        type=_numbers,
        metavar="N,N",
        help="with --seed: inject only these numbered actions of the fault plan, or 'none'",
    )
    what.add_argument(
        "--until",
        type=values.duration_between(0.01, 3600),
        metavar="DURATION",
        help="with --seed: stop injecting faults after this much simulated time",
    )
    what.add_argument(
        "--mutant",
        type=values.text,
        metavar="NAME",
        help="enable this deliberate bug, to test the checks",
    )
    what.add_argument(
        "--story",
        type=values.text,
        metavar="FILE",
        help="run a scripted scenario (a file or a built-in name) instead of seeds",
    )
    how = parser.add_argument_group("execution and output")
    how.add_argument(
        "--jobs",
        type=values.whole_number(1, 256),
        metavar="N",
        help="number of worker processes (default: one per CPU core); always 1 on Windows",
    )
    how.add_argument("--keep-going", action="store_true", help="do not stop at the first failure")
    how.add_argument(
        "--require-rare",
        action=argparse.BooleanOptionalAction,
        help="fail if a tracked rare code path was never reached (default: on for 200 or more "
        "seeds, or 1000 with --minutes)",
    )
    how.add_argument(
        "--report",
        type=values.text,
        metavar="FILE",
        help="write an HTML timeline of the failure, or of the run of --seed",
    )
    how.add_argument("--verbose", action="store_true", help="with --seed: print the full log")
    how.add_argument("--json", action="store_true", help="print one line of JSON per seed")
    lists = parser.add_argument_group("listings")
    lists.add_argument("--list-faults", action="store_true", help="list all fault types")
    lists.add_argument("--list-mutants", action="store_true", help="list all deliberate bugs")
