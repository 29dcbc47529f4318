"""Options that say which running members are asked, and the types that they share with others."""

from __future__ import annotations

import argparse
import os
import re

_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")


def name(text: str) -> str:
    """A type for argparse: the name of a cluster or a member."""
    if not _NAME.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"must be 1 to 64 letters, digits, '.', '_' or '-', not {text!r}"
        )
    return text


def address(text: str) -> str:
    """A type for argparse: ``host:port``."""
    from clusterconsensus.errors import TransportError
    from clusterconsensus.transport.address import parse_address

    try:
        parse_address(text)
    except TransportError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


def told(option: str, default: str | None = None) -> str | None:
    """What the environment says where the command line says nothing. Containers are given a line of
    a file as it stands, with its quotes and with what Windows ends lines with."""
    text = os.environ.get(f"CLUSTERCONSENSUS_{option.upper()}", "").strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        text = text[1:-1].strip()
    return text or default


def add_reach(parser: argparse.ArgumentParser) -> None:
    """How to reach members: addresses and certificates."""
    reach = parser.add_argument_group("whom to ask")
    reach.add_argument(
        "--address",
        type=address,
        action="append",
        metavar="HOST:PORT",
        help="the admin listener of a member; may be repeated, and the first that answers is asked",
    )
    reach.add_argument(
        "--cluster",
        type=name,
        default=told("cluster"),
        metavar="NAME",
        help="which, if the process has several",
    )
    for option, text in (
        ("certificate", "this program's certificate"),
        ("key", "its private key"),
        ("authority", "the certificate of the authority that is believed"),
    ):
        reach.add_argument(
            f"--{option}", default=told(option), metavar="FILE", help=f"for TLS: {text}"
        )
    reach.add_argument(
        "--timeout", type=_seconds, default=10.0, metavar="S", help="seconds to try (default 10)"
    )


def addresses(options: argparse.Namespace) -> list[str]:
    """Those of the command line, or else those of the environment.

    Raises:
        TransportError: one of the environment is no address.
    """
    if options.address:
        return list(options.address)
    found = [each.strip() for each in (told("address") or "").split(",") if each.strip()]
    from clusterconsensus.transport.address import parse_address

    for each in found:
        parse_address(each)
    return found


def _seconds(text: str) -> float:
    """A type for argparse: seconds above 0."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number <= 86_400:
        raise argparse.ArgumentTypeError(f"must be seconds above 0, not {text!r}")
    return number
