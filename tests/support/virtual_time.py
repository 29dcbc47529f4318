"""Virtual time for the tests of periodic actions and timeouts."""

import asyncio
import selectors

from clusterconsensus.simulation.world.loop import World


def run(main):
    """Run a coroutine in an event loop whose clock starts at 0, and jumps to its next timer."""
    world = World(1)
    try:
        return world.run(main)
    finally:
        world.close()


class _IdleTimer(selectors.DefaultSelector):
    """A selector that adds up the timeouts which it has awaited in vain."""

    seconds = 0.0

    def select(self, timeout=None):
        ready = super().select(timeout)
        if timeout and not ready:
            self.seconds += timeout
        return ready


class _IdleTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self._idle = _IdleTimer()
        super().__init__(self._idle)

    def time(self):
        return self._idle.seconds


def run_with_sockets(main):
    """Run a coroutine with real I/O, on a clock that advances only while the loop is idle.

    No timeout expires because the process is computing, or is waiting for a CPU.
    """
    with asyncio.Runner(loop_factory=_IdleTimeLoop) as runner:
        return runner.run(main)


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
