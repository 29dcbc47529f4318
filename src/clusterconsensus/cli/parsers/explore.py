"""Options of ``explore``."""

from clusterconsensus.cli.parsers.common import (
    Commands,
    add_command,
    add_json,
)
from clusterconsensus.command_line import values


def add_to(commands: Commands) -> None:
    """Add ``explore``."""
    parser = add_command(
        commands,
        "explore",
        "model-check the protocol on a small cluster",
        "Run the consensus core through every order of messages, writes, crashes and elections "
        "within the given bounds, and check the invariants in every state.",
        "Exit status: 0 no violation; 1 violation found; 2 invalid options; 130 Ctrl-C.",
    )
    parser.add_argument(
        "--members",
        type=values.whole_number(1, 7),
        default=3,
        metavar="N",
        help="number of voters (default 3)",
    )
    for name, default, text in (
        ("ballots", 2, "maximum number of elections"),
        ("changes", 2, "maximum number of submitted changes"),
        ("crashes", 1, "maximum number of crashes, each followed by a restart"),
        ("hangs", 1, "maximum number of disk stalls"),
        ("losses", 1, "maximum number of lost messages"),
        ("repeats", 1, "maximum number of duplicated messages"),
        ("ticks", 1, "maximum number of timer ticks on a master"),
    ):
        parser.add_argument(
            f"--{name}",
            type=values.whole_number(0, 15),
            default=default,
            metavar="N",
            help=f"{text} (default {default})",
        )
    parser.add_argument(
        "--reorder", action="store_true", help="allow messages to arrive out of order"
    )
    parser.add_argument(
        "--states",
        type=values.whole_number(1, 10**9),
        default=200_000,
        metavar="N",
        help="stop after visiting N states (default 200000)",
    )
    parser.add_argument(
        "--mutant",
        type=values.text,
        metavar="NAME",
        help="enable this deliberate bug, to test the checks",
    )
    parser.add_argument(
        "--story",
        type=values.text,
        metavar="FILE",
        help="write the counterexample to a file that simulate --story can replay",
    )
    add_json(parser)
