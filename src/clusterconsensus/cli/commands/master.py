"""``clusterconsensus master``: show, elect or transfer the master, or reset its clock."""

import argparse
import asyncio
import contextlib
import sys

from clusterconsensus import calls
from clusterconsensus.cli.connection import run_with_admin
from clusterconsensus.cli.output import print_json
from clusterconsensus.client import Client
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import (
    ConsensusError,
    DivergedError,
    ElectionError,
    NotAppliedError,
    OutcomeUnknownError,
)
from clusterconsensus.runtime.logger import duration
from clusterconsensus.util.printable import printable

DIVERGED = "had diverged, and its results replace the acknowledged ones"


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_with_admin(options, lambda admin: _perform(admin, options))


async def _perform(admin: AdminClient, options: argparse.Namespace) -> int:
    if options.action == "elect":
        return await elect(admin, as_json=options.json)
    async with await admin.client() as client:
        if options.action == "show":
            return await master(client, as_json=options.json)
        if options.action == "reset-clock":
            return await reset_clock(client, as_json=options.json)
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


async def reset_clock(client: Client, *, as_json: bool) -> int:
    """Set the replicated clock back to the members' clocks."""
    await client.reset_clock()
    if as_json:
        print_json(action="reset-clock")
    else:
        print("the replicated clock is not ahead of the majority's clocks")
    return 0


async def elect(admin: AdminClient, *, as_json: bool) -> int:
    """Start an election on each member in turn until one wins, and print the master.

    Unreachable members come after the others, and diverged members last, because their state
    replaces the acknowledged one.

    Raises:
        ElectionError: no member could be elected.
        OutcomeUnknownError: no member was elected, and at least one did not respond.
    """
    await admin.cluster()  # moves a responsive member to the front
    refusals = []
    kind: type[ElectionError | OutcomeUnknownError] = ElectionError
    addresses = tuple(admin.addresses)
    found = await asyncio.gather(*(_is_diverged(admin, address) for address in addresses))
    diverged = dict(zip(addresses, found, strict=True))
    for address in sorted(addresses, key=lambda each: (False, None, True).index(diverged[each])):
        async with await admin.client(address) as client:
            try:
                await client.start_election()
            except ConsensusError as error:
                of_one_member = (ElectionError, NotAppliedError, DivergedError, OutcomeUnknownError)
                # The bare class means that the address does not lead to a member.
                if not isinstance(error, of_one_member) and type(error) is not ConsensusError:
                    raise
                refusals.append(f"{address}: {error}")
                if isinstance(error, OutcomeUnknownError):
                    kind = OutcomeUnknownError
            else:
                return await master(client, as_json=as_json)
            finally:
                # The request ends the quarantine even if the election then fails.
                if diverged[address] and not await _is_diverged(admin, address):
                    print(f"warning: {address} {DIVERGED}", file=sys.stderr)
    raise kind("; ".join(refusals))


async def _is_diverged(admin: AdminClient, address: str) -> bool | None:
    """Return whether a member has diverged, or None if it is unreachable."""
    with contextlib.suppress(ConsensusError):  # the election reports an unreachable member
        async with await admin.client(address) as client:
            return bool((await client.status())["diverged"])
    return None
