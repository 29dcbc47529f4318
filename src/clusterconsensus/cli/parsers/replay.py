"""Options of ``replay``."""

from clusterconsensus.cli.parsers.common import Commands, add_command, add_json
from clusterconsensus.command_line import values


def add_to(commands: Commands) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "replay",
        "try an edit of a class on a member's logged calls",
        "Replay a member's logged calls with the previous and the current code, and name the first "
        "call and value that differ. Then repeat the calls with the new version in force, and list "
        "those that newly raise. The input is only read, and its member may be running.",
        "Exit status: 0 equal; 1 different; 2 invalid options, input or code; 3 there are no "
        "calls, or the states cannot be compared; 4 the disk is full; 5 equal, but calls newly "
        "raise with the new version; 130 Ctrl-C.",
    )
    parser.add_argument(
        "source",
        type=values.path,
        metavar="SOURCE",
        help="data directory of a member, or a backup of one; '-' reads standard input",
    )
    parser.add_argument(
        "--state",
        required=True,
        type=values.text,
        metavar="MODULE:CLASS",
        help="class of the state, or a function that creates it",
    )
    parser.add_argument(
        "--previous",
        required=True,
        type=values.path,
        metavar="DIRECTORY",
        help="directory from which to import the code that the member runs",
    )
    parser.add_argument(
        "--current",
        type=values.path,
        metavar="DIRECTORY",
        help="directory from which to import the edited code (default: the working directory, "
        "then the installed packages)",
    )
    parser.add_argument(
        "--previous-state",
        type=values.text,
        metavar="MODULE:CLASS",
        help="name of the state in the previous code (default: --state)",
    )
    add_json(parser)
