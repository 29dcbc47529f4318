"""Runs a group of processes under load while its members are killed."""

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from tests.support.patience import PATIENCE
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import Group, check

SEED = how_many(1, random.randrange(1, 1_000_000), "CLUSTERCONSENSUS_KILL_SEED")


def run(
    base: Path,
    names: str,
    story: Callable[[Group], Awaitable[None]],
    seconds: float = PATIENCE,
    **more: Any,
) -> None:
    """Form a group, run a fault scenario, and check the final state. ``more`` is passed to
    ``Group``."""

    async def main() -> None:
        group = Group(base, names, SEED, **more)
        try:
            async with asyncio.timeout(seconds):
                await group.form()
                await group.progress()
                await story(group)
                check(group, await group.finish())
        except BaseException:
            print(f"seed {SEED}\n{group.logs()}", file=sys.stderr)
            raise
        finally:
            await group.close()

    asyncio.run(main())


async def kill_one(group: Group, name: str) -> None:
    """Kill a member; the others go on; it comes back."""
    others = [other for other in group.names if other != name]
    await group.kill(name)
    await group.progress(*others)
    await group.restart(name)
    await group.progress(name)


async def kill_master(group: Group) -> None:
    await kill_one(group, await group.master())
