"""The caller of one system, which also starts its servers. Arguments: ``MODULE CLASS``."""

import importlib
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import uvloop

from bench.compare.classes import bank
from bench.compare.classes.system import Host
from bench.compare.classes.turn import Turn
from bench.engine.cluster.child import serve
from bench.support.processes import Command, die_with_parent


async def measure(command: Command) -> dict[str, float]:
    module, name = sys.argv[2:]
    kind = getattr(importlib.import_module(f"{__package__}.{module}"), name)
    async with AsyncExitStack() as stack:
        host = Host(Path(command.path), stack)
        records = await bank.start(host)
        system = kind(host)
        await system.start()
        return await Turn(system, records, command.seconds).run(calls_only=command.do == "calls")


if __name__ == "__main__":
    die_with_parent()
    uvloop.run(serve(measure))
