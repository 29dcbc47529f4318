"""Options of ``kv``."""

from clusterconsensus.cli.parsers.common import (
    Commands,
    add_actions,
    add_command,
    add_json,
)
from clusterconsensus.cli.parsers.connection import add_connection

STATUSES = (
    "Exit status: 0 success; 1 key not found; 2 invalid options; 3 the cluster is unavailable, try "
    "again later; 4 request rejected; 5 outcome unknown: the change may still be applied."
)


def add_to(commands: Commands) -> None:
    """Add ``kv`` and its actions."""
    kv = add_command(commands, "kv", "read, write and watch the keys of a store", epilog=STATUSES)
    actions = add_actions(kv)
    for action, summary, key in (
        ("get", "print a key's value, or all keys and values under a prefix", "key to read"),
        ("put", "set the value of a key", "key to set"),
        ("delete", "delete a key, or all keys under a prefix", "key to delete"),
        ("watch", "print each change to a key until Ctrl-C", "key to watch"),
    ):
        parser = add_command(actions, action, summary, epilog=STATUSES)
        add_connection(parser)
        nargs = "?" if action == "delete" else None
        parser.add_argument("named", nargs=nargs, metavar="KEY", help=key)  # "key" is the TLS key
        if action == "put":
            parser.add_argument(
                "value", metavar="VALUE", help="new value; '-' reads it from standard input"
            )
        else:
            parser.add_argument(
                "--prefix", action="store_true", help="select all keys that begin with KEY"
            )
        if action == "delete":
            parser.add_argument(
                "--all", action="store_true", help="delete every key, also those of the recipes"
            )
        if action in ("get", "watch"):
            add_json(parser, "print one JSON object per line, with values in base64")
        else:
            add_json(parser, "print the result as a JSON object")
