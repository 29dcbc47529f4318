"""The command lines of ``certs``; what they do is in ``certs``."""

from __future__ import annotations

import argparse
from typing import TypeVar

from clusterconsensus.calls import Permission
from clusterconsensus.cli.parsers.connection import name

ParserT = TypeVar("ParserT", bound=argparse.ArgumentParser)

MAX_DAYS = 36_500
STATUSES = (
    "Exit status: 0 done; 2 wrong options, or it is refused, and then nothing was written; "
    "130 Ctrl-C."
)


def add_certs(commands: argparse._SubParsersAction[ParserT]) -> None:
    """``certs authority``, ``certs member``, ``certs client`` and ``certs show``."""
    certs = commands.add_parser(
        "certs",
        allow_abbrev=False,
        help="certificates: an authority of your own, members, clients",
        description="Make a private authority and the certificates by which members and clients "
        "prove who they are.",
        epilog=STATUSES,
    )
    actions = certs.add_subparsers(dest="action", metavar="ACTION", required=True)
    authority = actions.add_parser(
        "authority",
        allow_abbrev=False,
        help="make an authority",
        description="Make an authority in a directory: authority.pem, which everybody gets, and "
        "authority.key, which nobody else may have: whoever has it can make members.",
        epilog=STATUSES,
    )
    _add_directory(authority, "where to; is made if it is missing")
    authority.add_argument(
        "--name",
        type=name,
        default="clusterconsensus",
        help="what people will read in it (default clusterconsensus)",
    )
    _add_making(authority, days=3650)

    member = actions.add_parser(
        "member",
        allow_abbrev=False,
        help="make a member's certificate",
        description="Make the certificate of one process: member-ID.pem and member-ID.key. It "
        "speaks for the members named here, and for no others.",
        epilog=STATUSES,
    )
    _add_directory(member, "the authority's")
    member.add_argument(
        "ids",
        type=name,
        nargs="+",
        metavar="ID",
        help="the member's id; several if the process has several clusters",
    )
    member.add_argument(
        "--host",
        action="append",
        default=[],
        metavar="HOST",
        help="also hold this host name or IP address, for programs that compare it, such as curl; "
        "may be repeated",
    )
    _add_making(member, days=365)

    client = actions.add_parser(
        "client",
        allow_abbrev=False,
        help="make the certificate of a program that is no member",
        description="Make the certificate of a program that asks members: client-NAME.pem and "
        "client-NAME.key.",
        epilog=STATUSES,
    )
    _add_directory(client, "the authority's")
    client.add_argument("name", type=name, metavar="NAME", help="of the program, for people")
    for permission, text in (
        (Permission.SUBMIT, "it may have changes applied"),
        (Permission.READ, "it may ask the state and the status"),
        (Permission.ADMIN, "it may change who belongs to the cluster and who leads"),
    ):
        client.add_argument(
            f"--{permission}",
            action="append_const",
            dest="permissions",
            const=permission,
            help=text,
        )
    _add_making(client, days=365)
    client.set_defaults(refuse=client.error)

    show = actions.add_parser(
        "show",
        allow_abbrev=False,
        help="whom certificates speak for, and until when",
        description="Say whom the certificates in a file speak for, and until when.",
        epilog="Exit status: 0 all are good; 1 one has ended, ends within --days, or has not "
        "begun; 2 wrong options, or the file cannot be read; 130 Ctrl-C.",
    )
    show.add_argument("file", metavar="FILE", help="in PEM")
    show.add_argument(
        "--days", type=_days, default=0, metavar="N", help="complain so early (default 0)"
    )


def _days(text: str) -> int:
    """A type for argparse: a number of days."""
    if not (text.isascii() and text.isdecimal() and int(text) <= MAX_DAYS):
        raise argparse.ArgumentTypeError(f"must be 0 to {MAX_DAYS} days, not {text!r}")
    return int(text)


def _add_directory(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("directory", metavar="DIRECTORY", help=text)


def _add_making(parser: argparse.ArgumentParser, days: int) -> None:
    parser.add_argument(
        "--days",
        type=_days,
        default=days,
        metavar="N",
        help=f"how long it is good (default {days})",
    )
    parser.add_argument(
        "--replace", action="store_true", help="overwrite what is there; without it that is refused"
    )
