"""``clusterconsensus master``: show, elect or transfer the master."""

from __future__ import annotations

import argparse

from clusterconsensus import calls
from clusterconsensus.cli.connection import run_with_admin
from clusterconsensus.cli.output import print_json
from clusterconsensus.client import Client
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import ElectionError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.printable import printable
from clusterconsensus.runtime.logger import duration


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_with_admin(options, lambda admin: _perform(admin, options))


async def _perform(admin: AdminClient, options: argparse.Namespace) -> int:
    if options.action == "elect":
        return await elect(admin, as_json=options.json)
    async with await admin.client() as client:
        if options.action == "show":
            return await master(client, as_json=options.json)
        await client.call(calls.Transfer(id=options.id or ""))
    if options.json:
        print_json(action="transfer", member=options.id)
    else:
        print(f"handed over to {options.id or 'another member'}")
    return 0


async def master(client: Client, *, as_json: bool) -> int:
    """Print the master, after a majority has confirmed it."""
    seconds = await client.ping_master()
    found = await client.status()
    leader = found["master"] or {"id": "", "address": ""}
    if as_json:
        print_json(master=leader, ballot=found["ballot"], seconds=seconds)
    else:
        leader = f"{printable(leader['id'])} ({printable(leader['address'])})"
        print(f"{leader} is master; confirmed in {duration(seconds)}")
    return 0


async def elect(admin: AdminClient, *, as_json: bool) -> int:
    """Start an election on each member in turn until one wins, and print the master.

    Raises:
        ElectionError: no member could be elected.
        OutcomeUnknownError: no member was elected, and at least one did not respond.
    """
    await admin.cluster()  # moves a responsive member to the front
    refusals = []
    kind: type[ElectionError | OutcomeUnknownError] = ElectionError
    for address in tuple(admin.addresses):
        async with await admin.client(address) as client:
            try:
                await client.start_election()
            except (ElectionError, NotAppliedError, OutcomeUnknownError) as error:
                refusals.append(f"{address}: {error}")
                if isinstance(error, OutcomeUnknownError):
                    kind = OutcomeUnknownError
            else:
                return await master(client, as_json=as_json)
    raise kind("; ".join(refusals))
