"""``clusterconsensus member``: list or change the members of a running cluster."""

import argparse
import contextlib
from typing import Any

from clusterconsensus import calls
from clusterconsensus.cli.catch_up import STALL_SECONDS, call_with_progress
from clusterconsensus.cli.cluster_view import fetch_view
from clusterconsensus.cli.connection import run_with_admin
from clusterconsensus.cli.output import print_json
from clusterconsensus.cli.tables import (
    plain_table,
    plain_text,
    table_console,
)
from clusterconsensus.client import Client
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import ConsensusError, NotAppliedError

CONFIRMATIONS = {
    "add": "added {id}",
    "remove": "removed {id}",
    "replace": "replaced {id}",
    "move": "moved {id}",
    "promote": "promoted {id}",
    "demote": "demoted {id}",
    "priority": "set the priority of {id} to {priority}",
}
STATUS_SECONDS = 2.0
"""The timeout of the calls that only select the confirmation."""


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    is_patient = options.timeout is None
    options.timeout = options.timeout or STALL_SECONDS
    return run_with_admin(options, lambda admin: _perform(admin, options, is_patient))


async def _perform(admin: AdminClient, options: argparse.Namespace, is_patient: bool) -> int:
    if options.action == "list":
        return await members(admin, as_json=options.json)
    call = call_of(options)
    async with await admin.client() as client:
        before = None if options.json else await _configuration(client)
        if isinstance(call, calls.Add | calls.Replace | calls.Promote):
            await call_with_progress(admin, client, call, is_patient=is_patient, quiet=options.json)
        else:
            await client.call(call)
        is_unchanged = before is not None and before == await _configuration(client)
    if options.json:
        print_json(action=options.action, member=options.id)
    elif is_unchanged:
        print(f"nothing changed: {options.id} is already in the requested state")
    else:
        print(CONFIRMATIONS[options.action].format_map(vars(options)))
    return 0


async def _configuration(client: Client) -> int | None:
    """Return the sequence of the configuration, or None if it is not known in time."""
    with contextlib.suppress(ConsensusError):
        await client.ping_master(timeout=STATUS_SECONDS)  # a read, so the member is then up to date
        return int((await client.status(timeout=STATUS_SECONDS))["configuration_sequence"])
    return None


async def members(admin: AdminClient, *, as_json: bool) -> int:
    """Print the members of the cluster.

    Raises:
        NotAppliedError: no member reported its status.
    """
    view = await fetch_view(admin, all_members=False)
    if view.known is None:
        raise NotAppliedError(f"failed to list the members: {view.summary}")
    seats: list[dict[str, Any]] = view.known["members"]
    if as_json:
        print_json(cluster=view.cluster, members=seats)
        return 0
    table = plain_table("member", "address", "standing", "priority")
    for seat in seats:
        standing = "learner, being promoted" if seat["promoting"] else seat["standing"]
        table.add_row(*map(plain_text, (seat["id"], seat["address"], standing, seat["priority"])))
    table_console().print(table)
    return 0


def call_of(options: argparse.Namespace) -> calls.Call:
    """Build the membership request for the given options."""
    name = options.id
    match options.action:
        case "add":
            return calls.Add(
                id=name,
                address=options.member_address,
                learner=options.learner,
                priority=options.priority,
            )
        case "remove":
            return calls.Remove(id=name, force=options.force)
        case "replace":
            return calls.Replace(id=name, address=options.member_address, force=options.force)
        case "move":
            return calls.Move(id=name, address=options.member_address)
        case "promote":
            return calls.Promote(id=name)
        case "demote":
            return calls.Demote(id=name, force=options.force)
        case _:
            return calls.Prioritize(id=name, priority=options.priority)
