"""``clusterconsensus status``: print the health of a running cluster."""

import argparse

from clusterconsensus.cli.cluster_view import fetch_view
from clusterconsensus.cli.connection import run_with_admin
from clusterconsensus.cli.output import print_json
from clusterconsensus.cli.tables import (
    headline,
    member_table,
    table_console,
)
from clusterconsensus.client.admin import AdminClient

UNHEALTHY = 1


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_with_admin(options, lambda admin: status(admin, as_json=options.json))


async def status(admin: AdminClient, *, as_json: bool) -> int:
    """Print the cluster's health; return 1 if it needs an operator's attention."""
    view = await fetch_view(admin)
    serious = any(finding["level"] == "error" for finding in view.findings)
    if as_json:
        print_json(**view.as_dict())
    else:
        console = table_console()
        # In a pipe each finding is one line, so that a search finds all of it.
        width = console.width if console.is_terminal else None
        console.print(headline(view, width), soft_wrap=True)
        console.print(member_table(view, console.width))
    return UNHEALTHY if serious or view.master is None else 0
