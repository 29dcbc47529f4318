"""``clusterconsensus lock`` and ``kv``: programs that use a running store."""

from __future__ import annotations

import argparse
import asyncio

from clusterconsensus.cli.commands.member import explain
from clusterconsensus.errors import ConsensusError


def run(options: argparse.Namespace) -> int:
    """Do what a command line asks for (``store``); returns the exit status."""
    from clusterconsensus.cli.commands import kv, lock
    from clusterconsensus.cli.reaching import AdminClient

    async def main() -> int:
        async with AdminClient(options) as reach, await reach.store() as store:
            if options.command == "kv":
                return await kv.do(store, options)
            return await lock.hold(store, options.lock, options.program, options.ttl, options.wait)

    try:
        return asyncio.run(main())
    except ConsensusError as error:
        return explain(error)
