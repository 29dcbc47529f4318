"""Options of ``serve``."""

from __future__ import annotations

import argparse
import math
import socket
from collections.abc import Callable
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


def grants(text: str) -> list[tuple[str, list[str]]]:
    """Parse permissions by common name, such as ``patroni=read+submit,backup=admin``."""
    parsed = []
    for each in text.split(","):
        name, _, permissions = map(str.strip, each.rpartition("="))
        if not name:
            raise argparse.ArgumentTypeError(f"must be NAME=PERMISSION+..., not {each!r}")
        parsed.append((name, permissions.split("+")))
    return parsed


def quota(text: str) -> int:
    """Parse a quota, which cannot be zero."""
    if size := values.size(text):
        return size
    raise argparse.ArgumentTypeError("must be more than 0, such as 2GiB")


def or_unlimited(parse: Callable[[str], float]) -> Callable[[str], float]:
    """Extend a parser to read ``unlimited`` as infinity."""
    return lambda text: math.inf if text == "unlimited" else parse(text)


class _Extend(argparse.Action):
    """Joins the lists of a repeated option. They replace its default from the environment."""

    def __call__(self, parser: Any, namespace: Any, items: Any, option: str | None = None) -> None:
        earlier = getattr(namespace, self.dest)
        setattr(namespace, self.dest, [*earlier, *items] if isinstance(earlier, list) else items)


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

    def flag(name: str, help: str) -> None:
        default = from_environment(name.replace("-", "_"), "false")
        action = serve.add_argument(f"--{name}", action="store_true", default=default, help=help)
        action.type = values.boolean  # argparse converts the default only if serve needs it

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
        "etcd-advertise",
        type=lambda text: [url.strip().removesuffix("/") for url in text.split(",")],
        action=_Extend,
        metavar="URL,...",
        help="URLs of this member in etcd's member list (default: derived from --etcd)",
    )
    option(
        "etcd-allow",
        type=grants,
        action=_Extend,
        metavar="NAME=PERMISSIONS,...",
        help="permissions on the etcd port for certificates with this common name, such as "
        "patroni=read+submit; the permissions are read, submit and admin",
    )
    flag("etcd-allow-tls12", "accept TLS 1.2 on the etcd port, in addition to TLS 1.3")
    option(
        "etcd-progress-interval",
        type=values.duration,
        metavar="DURATION",
        help="time between progress notifications for idle etcd watches (default 5s)",
    )
    option(
        "quota",
        type=quota,
        metavar="SIZE",
        help="size limit of the store; must be the same on every host (default: keep the "
        "cluster's limit, initially 2GiB)",
    )
    option(
        "history-revisions",
        type=or_unlimited(values.whole_number(0, 2**63 - 1)),
        metavar="N",
        help="number of revisions to keep in the history, or 'unlimited' (default 10000)",
    )
    option(
        "history-age",
        type=or_unlimited(values.duration),
        metavar="DURATION",
        help="maximum age of the history, or 'unlimited' (default 1h)",
    )
    option(
        "history-size",
        type=or_unlimited(values.size),
        metavar="SIZE",
        help="maximum memory of the history, or 'unlimited' (default 64MiB)",
    )
    flag(
        "no-auto-compaction",
        "leave compaction to clients such as Kubernetes: the --history options default to "
        "'unlimited'",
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
    flag(
        "plain-text",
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
