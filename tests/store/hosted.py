"""A member process that runs the documented recipes in a loop and prints each completion.

Arguments: its name, the members as JSON, its directory, the source of each recipe as JSON.
"""

import asyncio
import json
import sys
import textwrap
from contextlib import suppress

from clusterconsensus import ConsensusError
from clusterconsensus.store import BaseStore, Store


async def work(*_, **__):
    """Stands for whatever the recipes protect."""
    await asyncio.sleep(0.01)


NAMES = ("upload", "download", "read_report", "run_jobs", "send", "work")


for recipe in (
    BaseStore.lock,
    BaseStore.semaphore,
    BaseStore.read_lock,
    BaseStore.election,
    BaseStore.queue,
):
    recipe.__kwdefaults__["ttl"] = 1.0  # a killed process's leases expire quickly


async def change_jobs(store):
    while True:
        with suppress(ConsensusError):
            await store.put("jobs/1", "")
        await asyncio.sleep(0.05)


async def repeat(title, source, store, name):
    """Run one recipe, and leave room for the others."""
    space = {"rows": [], **dict.fromkeys(NAMES, work)}
    exec(f"async def recipe(store, name):\n{textwrap.indent(source, '    ')}", space)
    while True:
        try:
            await space["recipe"](store, name)
        except ConsensusError as error:
            print(f"{title}: {type(error).__name__}: {error}", file=sys.stderr, flush=True)
        else:
            sys.stdout.write(f"{title}\n")
            sys.stdout.flush()
        await asyncio.sleep(0.05)


async def main(name, members, directory, sources):
    async with (
        Store(name, members=json.loads(members), directory=directory) as store,
        asyncio.TaskGroup() as group,
    ):
        group.create_task(change_jobs(store))
        for title, source in json.loads(sources).items():
            group.create_task(repeat(title, source, store, name))


asyncio.run(main(*sys.argv[1:]))
