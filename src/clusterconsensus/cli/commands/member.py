"""``clusterconsensus status``, ``top``, ``member`` and ``master``: for running members.

They ask the admin listener of any member. What goes wrong is one sentence on standard error, with
another one that says what to do, and the exit status tells whether trying again makes sense.
"""

from __future__ import annotations

import argparse
import asyncio
import sys

from clusterconsensus import calls
from clusterconsensus.calls import Call
from clusterconsensus.errors import (
    ConsensusError,
    DeniedError,
    MembershipPendingError,
    NoMasterError,
    NotAppliedError,
    Outcome,
    OutcomeUnknownError,
    ReadFailedError,
    SettingsError,
)
from clusterconsensus.printable import LONGEST_ERROR, printable

WRONG_OPTIONS = 2
NOT_NOW = 3
REFUSED = 4
NOT_KNOWN = 5

WHO_IS_MISSING = "'status' tells who is missing"
MAY_HAPPEN = "it may still happen: look with 'member list' before you repeat it"

HINTS: tuple[tuple[type[ConsensusError], str], ...] = (
    (DeniedError, "use a certificate with that permission: clusterconsensus certs client"),
    (MembershipPendingError, "'member list' shows whether it has come about"),
    (OutcomeUnknownError, MAY_HAPPEN),
    (NoMasterError, WHO_IS_MISSING),
    (ReadFailedError, WHO_IS_MISSING),
    (
        NotAppliedError,
        "does the member run, and has it an admin listener there, with TLS as here?",
    ),
)
"""What to do, by the kind of the error."""


def run(options: argparse.Namespace) -> int:
    """Do what a command line asks for (``cluster``).

    Returns:
        The exit status: 0 done, 1 the cluster needs a person, 2 wrong options, 3 not done and the
        same may work later, 4 refused, 5 not known.
    """
    from clusterconsensus.cli.commands import status
    from clusterconsensus.cli.reaching import AdminClient

    async def main() -> int:
        async with AdminClient(options) as reach:
            if options.command == "top":
                return await status.top(reach)
            if options.command == "status":
                return await status.status(reach, as_json=options.output == "json")
            if options.action == "list":
                return await status.members(reach, as_json=options.output == "json")
            if options.action == "elect":
                return await status.elect(reach)
            async with await reach.client() as client:
                if options.action == "show":
                    return await status.master(client, as_json=options.output == "json")
                await client.call(call_of(options))
            print(f"{DONE[options.action]} {options.id or 'another'}")
            return 0

    try:
        return asyncio.run(main())
    except ConsensusError as error:
        return explain(error)


DONE = {
    "add": "added",
    "remove": "removed",
    "replace": "replaced",
    "move": "moved",
    "promote": "promoted",
    "demote": "demoted",
    "priority": "told the priority of",
    "transfer": "handed over to",
}


def call_of(options: argparse.Namespace) -> Call:
    """What a command line asks a member for."""
    name = options.id or ""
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
        case "priority":
            return calls.Prioritize(id=name, priority=options.priority)
        case _:
            return calls.Transfer(id=name)


def explain(error: ConsensusError) -> int:
    """Say what went wrong and what to do; the exit status."""
    sys.stdout.flush()
    sys.stderr.write(f"clusterconsensus: {printable(error, LONGEST_ERROR)}\n")
    hint = next((text for kind, text in HINTS if isinstance(error, kind)), "")
    if hint:
        sys.stderr.write(f"  {hint}\n")
    if isinstance(error, SettingsError):
        return WRONG_OPTIONS
    if error.outcome is Outcome.UNKNOWN or isinstance(error, MembershipPendingError):
        return NOT_KNOWN
    return NOT_NOW if error.retryable else REFUSED
