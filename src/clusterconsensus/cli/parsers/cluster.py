"""The command lines of ``status``, ``top``, ``member`` and ``master``; what they do is in
``member``."""

from __future__ import annotations

import argparse
from typing import TypeVar

from clusterconsensus.cli.parsers.connection import add_reach, address, name

ParserT = TypeVar("ParserT", bound=argparse.ArgumentParser)

COMMANDS = ("status", "top", "member", "master")

STATUSES = (
    "Exit status: 0 done; {one}2 wrong options; 3 not done, and the same may work later (nobody "
    "answers, nobody leads); 4 refused; 5 not known to be done: it may still happen; 130 Ctrl-C."
)
ENVIRONMENT = (
    "Where the options --address, --cluster, --certificate, --key and --authority are missing, the "
    "environment is asked: CLUSTERCONSENSUS_ADDRESS (several with commas between them), "
    "CLUSTERCONSENSUS_CLUSTER and so on."
)


def add_running(commands: argparse._SubParsersAction[ParserT]) -> None:
    """All commands that ask the admin listeners of running members."""
    status = _add(
        commands,
        "status",
        "how a running cluster is",
        "Say how a running cluster is: what is wrong first, then each member.",
        one="1 something needs a person now; ",
    )
    _add_output(status)
    _add(commands, "top", "the same, live", "Show a running cluster live, until Ctrl-C.")
    _add_member(commands)
    _add_master(commands)


def _add(
    commands: argparse._SubParsersAction[ParserT], command: str, text: str, more: str, one: str = ""
) -> ParserT:
    parser = commands.add_parser(
        command,
        allow_abbrev=False,
        help=text,
        description=f"{more} {ENVIRONMENT}",
        epilog=STATUSES.format(one=one),
    )
    add_reach(parser)
    return parser


def _add_output(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--output",
        choices=("table", "json"),
        default="table",
        help="json prints nothing but one JSON object",
    )


def _add_member(commands: argparse._SubParsersAction[ParserT]) -> None:
    member = commands.add_parser(
        "member",
        allow_abbrev=False,
        help="who belongs to a running cluster: list and change it",
        description="List the members of a running cluster, and change who belongs to it.",
        epilog=STATUSES.format(one=""),
    )
    actions = member.add_subparsers(dest="action", metavar="ACTION", required=True)
    _add_output(_add(actions, "list", "all members", "List all members."))
    add = _add(
        actions,
        "add",
        "make a running process a member",
        "Make a process that runs on an empty directory a voter, or a learner, and wait until it "
        "is one.",
    )
    _add_id(add, moves=True)
    add.add_argument("--learner", action="store_true", help="it follows, and counts for nothing")
    add.add_argument(
        "--priority", type=int, default=1, metavar="N", help="who should lead (default 1; 0 never)"
    )
    remove = _add(actions, "remove", "remove a member for good", "Remove a member for good.")
    replace = _add(
        actions,
        "replace",
        "let an empty directory take a lost one's place",
        "Have a member that lost its disk, and runs on an empty directory, take its own place.",
    )
    move = _add(
        actions, "move", "tell a new address", "Tell where a member is reached from now on."
    )
    promote = _add(actions, "promote", "make a learner a voter", "Make a learner a voter.")
    demote = _add(actions, "demote", "make a voter a learner", "Make a voter a learner.")
    for parser in (remove, replace, move, promote, demote):
        _add_id(parser, moves=parser in (replace, move))
    for parser in (remove, replace, demote):
        parser.add_argument(
            "--force", action="store_true", help="even if too few living voters are left"
        )
    priority = _add(actions, "priority", "say who should lead", "Say who should lead.")
    _add_id(priority)
    priority.add_argument("priority", type=int, metavar="N", help="1 is usual; 0 never leads")


def _add_id(parser: argparse.ArgumentParser, *, moves: bool = False) -> None:
    parser.add_argument("id", type=name, metavar="ID", help="the member's id")
    if moves:
        parser.add_argument(
            "member_address",
            type=address,
            metavar="HOST:PORT",
            help="where the others reach it (not its admin listener)",
        )


def _add_master(commands: argparse._SubParsersAction[ParserT]) -> None:
    master = commands.add_parser(
        "master",
        allow_abbrev=False,
        help="who leads a running cluster: show and change it",
        description="Show who leads a running cluster, and hand the mastership over.",
        epilog=STATUSES.format(one=""),
    )
    actions = master.add_subparsers(dest="action", metavar="ACTION", required=True)
    show = _add(
        actions,
        "show",
        "who leads, proven by a round trip",
        "Say who leads, and how long it took to prove it: a majority is asked.",
    )
    _add_output(show)
    _add(
        actions,
        "elect",
        "have somebody lead where nobody does",
        "Ask one member after the other to stand for election, until one leads. It is for a "
        "cluster whose voters are there and do not lead by themselves, because they have the "
        "priority 0. A healthy master stays.",
    )
    transfer = _add(
        actions, "transfer", "hand over", "Hand the mastership over; nothing fails meanwhile."
    )
    transfer.add_argument(
        "id",
        type=name,
        nargs="?",
        metavar="ID",
        help="to whom; the master chooses if it is left out",
    )
