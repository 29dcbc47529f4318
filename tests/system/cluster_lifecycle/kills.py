"""Runs a group of processes under load while its members suffer faults."""

import asyncio
import contextlib
import random
import signal
import sys
import textwrap
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from tests.support.patience import PATIENCE
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import Group, RefusedError, check

SEED = how_many(1, random.randrange(1, 1_000_000), "CLUSTERCONSENSUS_KILL_SEED")
STAMPED_HISTORY = Path(__file__).with_name("stamped_history.py").read_text()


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


async def kill_follower(group: Group) -> None:
    master = await group.master()
    await kill_one(group, group.chance.choice([name for name in group.names if name != master]))


async def kill_two(group: Group) -> None:
    """Kill the majority; nothing can be acknowledged until one of them is back."""
    names = group.chance.sample(group.names, 2)
    await group.kill(*names)
    await group.restart(*names)
    await group.progress()


async def kill_all(group: Group) -> None:
    await group.kill(*group.names)
    await group.restart(*group.names)
    await group.progress()


async def kill_while_it_starts(group: Group) -> None:
    """Kill a member again at any moment of its start."""
    name = group.chance.choice(group.names)
    await group.kill(name)
    starting = asyncio.ensure_future(group.start(name))
    await asyncio.sleep(group.chance.random() * 0.3)
    if name in group.running:
        await group.kill(name)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    if name in group.running:
        await group.kill(name)
    await group.restart(name)
    await group.progress()


async def stop_master(group: Group) -> None:
    """Freeze the master, which must be replaced and do no harm when resumed (C-23)."""
    name = await group.master()
    others = [other for other in group.names if other != name]
    stopped = group.running[name]
    stopped.signal(signal.SIGSTOP)
    try:
        assert await group.master(*others) != name
        await group.progress(*others)
    finally:
        stopped.signal(signal.SIGCONT)
    await group.progress()


async def stop_and_kill(group: Group) -> None:
    """Kill the new master while the old one is frozen."""
    name = await group.master()
    others = [other for other in group.names if other != name]
    stopped = group.running[name]
    stopped.signal(signal.SIGSTOP)
    try:
        new = await group.master(*others)
        await group.kill(new)
    finally:
        stopped.signal(signal.SIGCONT)
    await group.progress(*(other for other in group.names if other != new))
    await group.restart(new)
    await group.progress()


async def partition_master(group: Group) -> None:
    """Isolate the master, whose clients go on calling it. The others must replace it."""
    name = await group.master()
    others = [other for other in group.names if other != name]
    for other in others:
        await group.running[name].ask("cut", id=other)
        await group.running[other].ask("cut", id=name)
    await group.master(*others)
    await group.progress(*others)
    await heal(group)


async def deafen_master(group: Group) -> None:
    """Lose only the messages to the master, so that its entries arrive but none commits."""
    name = await group.master()
    others = [other for other in group.names if other != name]
    for other in others:
        await group.running[other].ask("cut", id=name)
    await group.master(*others)
    await group.progress(*others)
    await heal(group)


async def heal(group: Group) -> None:
    for child in group.running.values():
        await child.ask("heal")
    await group.progress()


async def hand_over(group: Group) -> None:
    """Make another member the master. An election may foil an attempt."""
    while True:
        master = await group.master()
        successor = group.chance.choice([name for name in group.names if name != master])
        with contextlib.suppress(RefusedError):
            await group.running[master].ask("transfer", id=successor)
            break
    await group.progress()


def edited(source: str, statements: str, attribute: str = "") -> str:
    """Add statements to the method of ``stamped_history``, and perhaps an attribute."""
    body = textwrap.indent(textwrap.dedent(statements), 8 * " ")
    source = source.replace("# further attributes", f"{attribute}\n    # further attributes")
    return source.replace("# further statements", f"\n{body}\n        # further statements")


def edit(group: Group, statements: str, attribute: str = "") -> None:
    """Change the class for the members that start from now on, without a new version."""
    assert group.program is not None
    group.program.write_text(edited(group.program.read_text(), statements, attribute))


async def deploy_edit(group: Group) -> None:
    """Restart one member with a class that computes other results. The rest keep theirs for now."""
    name = f"calls_{group.chance.randrange(10**9)}"
    if group.chance.random() < 0.5:
        edit(group, f"stamp += ' {name}'")
    else:
        edit(group, f"self.{name} += 1", f"{name}: int = 0")
    await kill_one(group, group.chance.choice(group.names))
