"""Options of ``call`` and ``read``."""

from clusterconsensus.cli.parsers.common import Commands, add_command
from clusterconsensus.cli.parsers.connection import add_connection

STATUSES = (
    "Exit status: 0 success; 2 invalid options; 3 the cluster is unavailable, try again later; "
    "4 the request was rejected, or the method refused or raised"
)
UNKNOWN = "; 5 outcome unknown: the call may still take effect"


def add_to(commands: Commands) -> None:
    """Add ``call`` and ``read``."""
    for name, summary, subject, statuses in (
        ("call", "call a method of a class once, and print its result", "METHOD", UNKNOWN),
        ("read", "run a query of a class, and print its result", "QUERY", ""),
    ):
        parser = add_command(commands, name, summary, epilog=f"{STATUSES}{statuses}.")
        add_connection(parser)
        parser.add_argument("method", metavar=subject, help=f"name of the {subject.lower()}")
        parser.add_argument(
            "arguments",
            nargs="*",
            default=[],
            metavar="JSON",
            help="positional argument, such as 7, true or '{\"count\": 2}'; other text is a "
            "string, and '-' reads one argument from standard input",
        )
