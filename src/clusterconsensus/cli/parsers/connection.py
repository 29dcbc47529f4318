"""Options for connecting to running members."""

from __future__ import annotations

import argparse
import re

from clusterconsensus.cli.parsers import values
from clusterconsensus.cli.parsers.common import from_environment
from clusterconsensus.errors import SettingsError

_HTTPS = re.compile(r"^https://", re.IGNORECASE)


def add_connection(parser: argparse.ArgumentParser) -> None:
    """Add the options for addresses, cluster name, TLS and timeout."""
    group = parser.add_argument_group(
        "connection",
        "Except for --timeout, these default to environment variables: CLUSTERCONSENSUS_ADDRESS, "
        "CLUSTERCONSENSUS_CLUSTER and so on.",
    )
    group.add_argument(
        "--address",
        type=_address_list,
        action="extend",
        metavar="HOST:PORT",
        help="address or URL of a member's admin listener (--client of serve); repeat the option "
        "or use commas to give several, and the first that responds is used",
    )
    group.add_argument(
        "--cluster",
        type=values.name,
        default=from_environment("cluster"),
        metavar="NAME",
        help="cluster name; needed only if the listener serves several clusters",
    )
    add_tls(group, "client")
    group.add_argument(
        "--timeout",
        type=_timeout,
        default=10.0,
        metavar="DURATION",
        help="time limit for a request, including retries (default 10s)",
    )


def add_tls(parser: argparse._ActionsContainer, owner: str) -> None:
    """Add the three TLS file options of a client or a member."""
    for option, text in (
        ("certificate", f"TLS certificate of this {owner}"),
        ("key", "private key of the TLS certificate"),
        ("authority", "certificate of the trusted certificate authority (CA)"),
    ):
        parser.add_argument(
            f"--{option}", default=from_environment(option), metavar="FILE", help=text
        )


def addresses(options: argparse.Namespace) -> list[str]:
    """Return the ``host:port`` addresses from the command line, or else from the environment.

    Raises:
        SettingsError: an address is invalid, or it is an HTTPS URL and TLS is not configured.
    """
    try:
        given = options.address or _address_list(from_environment("address") or "")
    except argparse.ArgumentTypeError as error:
        raise SettingsError(f"CLUSTERCONSENSUS_ADDRESS: {error}") from None
    for each in given:
        if _HTTPS.match(each) and not options.certificate:
            raise SettingsError(f"{each} needs --certificate, --key and --authority")
    return [_host_and_port(each) for each in given]


def _host_and_port(text: str) -> str:
    return values.address(_HTTPS.sub("http://", text))


def _address_list(text: str) -> list[str]:
    """Split and validate a list of addresses. URLs keep their scheme."""
    found = text.replace(",", " ").split()
    for each in found:
        _host_and_port(each)
    return found


def _timeout(text: str) -> float:
    seconds = values.duration(text)
    if not 0 < seconds <= 86_400:
        raise argparse.ArgumentTypeError(f"must be above 0 and at most 24h, not {text!r}")
    return seconds
