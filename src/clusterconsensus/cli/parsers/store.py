"""The command lines of ``serve``, ``lock`` and ``kv``."""

from __future__ import annotations

import argparse
import socket
from typing import TypeVar

from clusterconsensus.cli.parsers.connection import add_reach, address, name, told

ParserT = TypeVar("ParserT", bound=argparse.ArgumentParser)

COMMANDS = ("serve", "lock", "kv")

CLIENT_ADDRESS = "127.0.0.1:7200"
"""Where ``serve`` answers clients unless it is told otherwise: on this host alone."""


def add_store(commands: argparse._SubParsersAction[ParserT]) -> None:
    """The commands that keep a store and use one."""
    _add_serve(commands)
    _add_lock(commands)
    _add_kv(commands)


def members(text: str) -> dict[str, str]:
    """A type for argparse: ``a=10.0.0.1:7001,b=10.0.0.2:7001``."""
    found: dict[str, str] = {}
    for each in filter(None, map(str.strip, text.replace("\n", ",").split(","))):
        id, equals, where = each.partition("=")
        if not equals:
            raise argparse.ArgumentTypeError(
                f"{each!r} is no member: write them as a=HOST:PORT,b=HOST:PORT"
            )
        if id in found:
            raise argparse.ArgumentTypeError(f"member {id!r} is named twice")
        found[name(id)] = address(where)
    if not found:
        raise argparse.ArgumentTypeError("no member is named: a=HOST:PORT,b=HOST:PORT")
    return found


def setting(text: str) -> tuple[str, str]:
    """A type for argparse: ``NAME=VALUE``."""
    key, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"must be NAME=VALUE, not {text!r}")
    return key, value


def _add_serve(commands: argparse._SubParsersAction[ParserT]) -> None:
    serve = commands.add_parser(
        "serve",
        allow_abbrev=False,
        help="a member of a store, for programs that cannot embed one",
        description="Run a member of a cluster that keeps a store: for programs in other "
        "languages, in several processes, or in a shell. The same command line on every host forms "
        "the cluster, and starts a member again after anything that may happen. Each option but "
        "--set is taken from the environment, too: CLUSTERCONSENSUS_NAME, "
        "CLUSTERCONSENSUS_MEMBERS, ...",
        epilog="SIGTERM and Ctrl-C end it in good order. Exit status: 0 ended so; 1 trouble ended "
        "it; 2 wrong options.",
    )
    serve.add_argument(
        "--name",
        type=name,
        default=told("name", socket.gethostname().partition(".")[0]),
        metavar="ID",
        help="this member's id (default: the name of this host, %(default)s)",
    )
    serve.add_argument(
        "--members",
        type=members,
        default=told("members"),
        required=told("members") is None,
        metavar="A=HOST:PORT,...",
        help="all members that form the cluster and where they reach each other; the same on "
        "every host",
    )
    serve.add_argument(
        "--directory",
        default=told("directory"),
        required=told("directory") is None,
        metavar="PATH",
        help="where this member keeps everything",
    )
    serve.add_argument(
        "--listen",
        type=address,
        default=told("listen"),
        metavar="HOST:PORT",
        help="where it listens for the others, if not at its own address in --members",
    )
    serve.add_argument(
        "--client",
        type=address,
        default=told("client", CLIENT_ADDRESS),
        metavar="HOST:PORT",
        help="where it answers clients, shows its page and its metrics (default %(default)s)",
    )
    serve.add_argument(
        "--others",
        type=members,
        default=told("others"),
        metavar="A=HOST:PORT,...",
        help="where the other members answer clients, if not on their own hosts at the port of "
        "--client: for several members on one host",
    )
    serve.add_argument(
        "--etcd",
        type=address,
        default=told("etcd"),
        metavar="HOST:PORT",
        help="where it answers clients of etcd's v3 interface, such as etcdctl (usually port 2379)",
    )
    serve.add_argument(
        "--probes",
        type=address,
        default=told("probes"),
        metavar="HOST:PORT",
        help="where it answers /livez, /readyz and /metrics without TLS",
    )
    serve.add_argument(
        "--cluster",
        type=name,
        default=told("cluster", "store"),
        metavar="NAME",
        help="the cluster's name (default %(default)s)",
    )
    for option, text in (
        ("certificate", "this member's certificate"),
        ("key", "its private key"),
        ("authority", "the certificate of the authority that is believed"),
    ):
        serve.add_argument(
            f"--{option}", default=told(option), metavar="FILE", help=f"for TLS: {text}"
        )
    serve.add_argument(
        "--plain-text",
        action="store_true",
        default=(told("plain_text") or "").lower() in ("1", "true", "yes"),
        help="without TLS listen on other addresses than this host's own, too: everybody who "
        "reaches them can do everything",
    )
    serve.add_argument(
        "--set",
        type=setting,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting of the member, such as election_timeout_seconds=2; may be repeated",
    )


def _add_lock(commands: argparse._SubParsersAction[ParserT]) -> None:
    lock = commands.add_parser(
        "lock",
        allow_abbrev=False,
        help="run a command while holding a lock of a store",
        description="Wait for a lock of a store and run a command while it is held: on one host at "
        "a time. The command finds a number in CLUSTERCONSENSUS_TOKEN that is higher for each "
        "later holder. Should the lock be lost, the command is ended by SIGTERM, and by SIGKILL a "
        "little later.",
        usage="%(prog)s [OPTIONS] NAME -- COMMAND [ARGUMENT ...]",
        epilog="Exit status: the command's own; 75 the lock was not free in time; 76 it was lost.",
    )
    add_reach(lock)
    lock.add_argument("lock", metavar="NAME", help="of the lock")
    lock.add_argument("program", nargs="+", metavar="COMMAND", help="what is run, behind --")
    lock.add_argument(
        "--ttl",
        type=float,
        default=10.0,
        metavar="S",
        help="seconds until somebody else gets it if this host dies (default %(default)g)",
    )
    lock.add_argument(
        "--wait",
        type=float,
        metavar="S",
        help="give up if it is not free after so many seconds; 0 does not wait at all",
    )


def _add_kv(commands: argparse._SubParsersAction[ParserT]) -> None:
    kv = commands.add_parser(
        "kv",
        allow_abbrev=False,
        help="read, write and watch the keys of a store",
        description="Read, write and watch the keys of a store.",
        epilog="Exit status: 0 done; 1 there is no such key; 2 wrong options; 3 not done, and the "
        "same may work later; 4 refused; 5 not known to be done.",
    )
    actions = kv.add_subparsers(dest="action", metavar="ACTION", required=True)
    for action, text in (
        ("get", "print the value of a key, or every key with its value"),
        ("put", "set a key"),
        ("delete", "remove a key, or all that begin so"),
        ("watch", "print each change of a key, until Ctrl-C"),
    ):
        parser = actions.add_parser(action, allow_abbrev=False, help=text, description=text)
        add_reach(parser)
        parser.add_argument("named", metavar="KEY")  # --key is a file
        if action == "put":
            parser.add_argument("value", metavar="VALUE", help="'-' reads the standard input")
        else:
            parser.add_argument(
                "--prefix", action="store_true", help="all keys that begin with KEY"
            )
            parser.add_argument(
                "--json", action="store_true", help="one JSON object a line, values in base64"
            )
