"""Virtual time for the tests of periodic actions."""

import asyncio

from clusterconsensus.simulation.world.loop import World


def run(main):
    """Run a coroutine in an event loop whose clock starts at 0, and jumps to its next timer."""
    world = World(1)
    try:
        return world.run(main)
    finally:
        world.close()


def now():
    return asyncio.get_running_loop().time()


async def seconds_with(act, count, seconds):
    """Call ``act`` once a second, and return the seconds at which ``count()`` has risen."""
    found, before = [], count()
    for second in range(seconds):
        act()
        if count() > before:
            found.append(second)
        before = count()
        await asyncio.sleep(1)
    return found
