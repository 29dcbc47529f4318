"""Options of ``serve``."""

from __future__ import annotations

import argparse
import socket
from typing import Any

from clusterconsensus.cli.parsers import values
from clusterconsensus.cli.parsers.common import (
    Commands,
    add_command,
    from_environment,
)
from clusterconsensus.cli.parsers.connection import add_tls

CLIENT_ADDRESS = "127.0.0.1:7200"
"""The default address for clients, reachable only from this host."""


def members(text: str) -> dict[str, str]:
    """Parse a member list such as ``a=10.0.0.1:7001,b=10.0.0.2:7001``."""
    found: dict[str, str] = {}
    for each in filter(None, map(str.strip, text.replace("\n", ",").split(","))):
        id, equals, address = map(str.strip, each.partition("="))
        if not equals:
            raise argparse.ArgumentTypeError(
                f"invalid member {each!r}: write the list as a=HOST:PORT,b=HOST:PORT"
            )
        if id in found:
            raise argparse.ArgumentTypeError(f"member {id!r} is named twice")
        found[values.name(id)] = values.address(address)
    if not found:
        raise argparse.ArgumentTypeError("the list is empty: write it as a=HOST:PORT,b=HOST:PORT")
    return found


def setting(text: str) -> tuple[str, str]:
    """Parse ``NAME=VALUE``; convert a duration to seconds and a size to bytes."""
    name, equals, value = map(str.strip, text.partition("="))
    if not equals:
        raise argparse.ArgumentTypeError(f"must be NAME=VALUE, not {text!r}")
    name = name.replace("-", "_")
    if value[-1:].isalpha():
        try:
            if name.endswith("_seconds"):
                value = str(values.duration(value))
            elif "_bytes" in name:
                value = str(values.size(value.removesuffix("/s")))
        except argparse.ArgumentTypeError as error:
            raise argparse.ArgumentTypeError(f"{name} {error}") from None
    return name, value


def add_to(commands: Commands) -> None:
    """Add ``serve``."""
    serve = add_command(
        commands,
        "serve",
        "run a store member as a standalone server",
        "Run a store member for programs that do not embed one, such as shell scripts and programs "
        "in other languages. Use the same command on every host, both to create the cluster and to "
        "restart a member. Every option except --set defaults to an environment variable: "
        "CLUSTERCONSENSUS_NAME, CLUSTERCONSENSUS_MEMBERS and so on.",
        "SIGTERM and Ctrl-C shut the member down cleanly. Exit status: 0 clean shutdown; "
        "1 the member failed; 2 invalid options.",
    )

    def option(name: str, default: str | None = None, required: bool = False, **more: Any) -> None:
        default = from_environment(name.replace("-", "_"), default)
        serve.add_argument(f"--{name}", default=default, required=required and not default, **more)

    option(
        "name",
        socket.gethostname().partition(".")[0],
        type=values.name,
        metavar="ID",
        help="id of this member (default: the host name, %(default)s)",
    )
    option(
        "members",
        required=True,
        type=members,
        metavar="A=HOST:PORT,...",
        help="ids and peer addresses of all members; must be the same on every host",
    )
    option("directory", required=True, metavar="PATH", help="data directory of this member")
    option(
        "listen",
        type=values.address,
        metavar="HOST:PORT",
        help="address to listen on for other members (default: this member's entry in --members)",
    )
    option(
        "client",
        CLIENT_ADDRESS,
        type=values.address,
        metavar="HOST:PORT",
        help="address to listen on for clients, the admin page and metrics (default %(default)s)",
    )
    option(
        "others",
        type=members,
        metavar="A=HOST:PORT,...",
        help="client addresses of the other members (default: their hosts, with the port of "
        "--client); needed when several members run on one host",
    )
    option(
        "etcd",
        type=values.address,
        metavar="HOST:PORT",
        help="address to listen on for etcd v3 clients such as etcdctl (usually port 2379)",
    )
    option(
        "probes",
        type=values.address,
        metavar="HOST:PORT",
        help="address that serves /livez, /readyz and /metrics without TLS",
    )
    option(
        "cluster",
        "store",
        type=values.name,
        metavar="NAME",
        help="cluster name (default %(default)s)",
    )
    add_tls(serve, "member")
    serve.add_argument(
        "--plain-text",
        action="store_true",
        default=(from_environment("plain_text") or "").lower() in ("1", "true", "yes"),
        help="allow non-loopback addresses without TLS; anyone who can connect gets full access",
    )
    serve.add_argument(
        "--set",
        type=setting,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="change a setting, such as election_timeout_seconds=2s or snapshot_log_bytes=64MiB; "
        "may be repeated",
    )
