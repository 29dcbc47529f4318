"""Options of ``status``, ``top``, ``member`` and ``master``."""

import argparse

from clusterconsensus.cli.parsers.common import (
    Commands,
    add_actions,
    add_command,
    add_json,
)
from clusterconsensus.cli.parsers.connection import add_connection
from clusterconsensus.command_line import values

STATUSES = (
    "Exit status: 0 success; {one}2 invalid options; 3 no response or no master, try again later; "
    "4 request rejected; 5 outcome unknown: the change may still be applied; 130 Ctrl-C."
)
PATIENT = "Unless --timeout is given, wait for as long as the member makes progress catching up."
PRIORITY = "election priority: a higher one is preferred, and 0 does not start elections by itself"


def add_to(commands: Commands) -> None:
    """Add the commands that show and administer a running cluster."""
    status = _add(
        commands,
        "status",
        "show the health of a running cluster",
        "Show the problems of a running cluster, if any, and the state of each member.",
        one="1 a finding is an error, or no master has answered; ",
    )
    _add_output(status)
    _add(
        commands,
        "top",
        "show a live view of a running cluster until Ctrl-C",
        json="print each update as one line of JSON",
    )
    _add_member(commands)
    _add_master(commands)


def _add(
    commands: Commands,
    name: str,
    summary: str,
    description: str = "",
    one: str = "",
    json: str = "print only a JSON object",
) -> argparse.ArgumentParser:
    parser = add_command(commands, name, summary, description, STATUSES.format(one=one))
    add_connection(parser)
    add_json(parser, json)
    return parser


class _OutputFormat(argparse.Action):
    """The ``--output`` option, which is another spelling of ``--json``."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        namespace.json = values == "json"


def _add_output(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--output",
        choices=("table", "json"),
        action=_OutputFormat,
        help="output format; json is the same as --json (default table)",
    )


def _add_member(commands: Commands) -> None:
    summary = "list or change the members of a running cluster"
    actions = add_actions(add_command(commands, "member", summary, epilog=STATUSES.format(one="")))
    _add_output(_add(actions, "list", "list all members"))
    add = _add(
        actions,
        "add",
        "add a member",
        "Add a member and wait until it has joined. Start it on an empty directory first.",
    )
    _add_id(add, with_address=True)
    add.add_argument("--learner", action="store_true", help="add it as a non-voting member")
    add.add_argument(
        "--priority", type=values.integer, default=1, metavar="N", help=f"{PRIORITY} (default 1)"
    )
    remove = _add(actions, "remove", "remove a member permanently")
    replace = _add(
        actions,
        "replace",
        "readmit a member that lost its data",
        "Readmit a member that lost its data. Start it on an empty directory first.",
    )
    move = _add(actions, "move", "change the address of a member")
    promote = _add(actions, "promote", "make a learner (a non-voting member) a voter")
    demote = _add(actions, "demote", "make a voter a learner (a non-voting member)")
    for parser in (remove, replace, move, promote, demote):
        _add_id(parser, with_address=parser in (replace, move))
    for parser in (add, replace, promote):
        parser.set_defaults(timeout=None)
        parser.description = f"{parser.description} {PATIENT}"
    for parser in (remove, replace, demote):
        parser.add_argument(
            "--force",
            action="store_true",
            help="proceed even if the remaining reachable voters would not form a majority",
        )
    priority = _add(actions, "priority", "set the election priority of a member")
    _add_id(priority)
    priority.add_argument(
        "priority", type=values.integer, metavar="N", help=f"{PRIORITY} (normally 1)"
    )


def _add_id(parser: argparse.ArgumentParser, *, with_address: bool = False) -> None:
    parser.add_argument("id", type=values.name, metavar="ID", help="id of the member")
    if with_address:
        parser.add_argument(
            "member_address",
            type=values.address,
            metavar="HOST:PORT",
            help="address that the other members connect to (not the admin listener)",
        )


def _add_master(commands: Commands) -> None:
    summary = "show or change the master of a running cluster"
    actions = add_actions(add_command(commands, "master", summary, epilog=STATUSES.format(one="")))
    show = _add(
        actions,
        "show",
        "show the current master",
        "Show the current master, and how long a majority took to confirm it.",
    )
    _add_output(show)
    _add(
        actions,
        "elect",
        "start an election in a cluster that has no master",
        "Start an election on one member after another until one becomes master. Use this when all "
        "reachable voters have priority 0. A healthy master is not replaced. Diverged members are "
        "tried last: the state of such a member replaces the acknowledged one.",
    )
    _add(
        actions,
        "reset-clock",
        "set the replicated clock back to the members' clocks",
        "Set the replicated clock back to the members' clocks, if it is ahead of them. Correct "
        "those first. Delayed entries are adjusted, and ticks that ran early run again.",
    )
    transfer = _add(
        actions,
        "transfer",
        "make another member the master",
        "Make another member the master. Requests do not fail during the transfer.",
    )
    transfer.add_argument(
        "id",
        type=values.name,
        nargs="?",
        metavar="ID",
        help="id of the new master (default: chosen by the current master)",
    )
