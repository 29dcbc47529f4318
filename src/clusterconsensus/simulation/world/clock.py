"""The monotonic clock of a simulated machine (``Environment.clock``).

It follows the event loop's clock, which may run fast or slow and stops while the machine is frozen.
In addition it can jump, and it can count frozen time as a boot-time clock does.
"""

from clusterconsensus.simulation.world.loop import SimulatedLoop, World


class BootClock:
    """One machine's clock.

    Arguments:
        world: The source of true time.
        counts_sleep: Whether the clock advances while the machine is frozen.
    """

    def __init__(self, world: World, *, counts_sleep: bool) -> None:
        self._world = world
        self._counts_sleep = counts_sleep
        self._loop: SimulatedLoop | None = None
        self._shift = 0.0
        self._asleep_since: float | None = None
        self.rate = 1.0
        """The clock's speed relative to true time."""
        self.steady_since = 0.0
        """The true time of the last rate change, stop or jump."""

    def attach(self, loop: SimulatedLoop | None) -> None:
        """Follow the loop of a new process, or no loop after the process has ended."""
        self._loop = loop
        self._asleep_since = None
        self.steady_since = self._world.now
        if loop is not None:
            loop.set_rate(self.rate)

    def time(self) -> float:
        """Return the time in seconds. Only differences are meaningful."""
        base = self._world.now if self._loop is None else self._loop.time()
        return base + self._shift + self._slept()

    def _slept(self) -> float:
        if self._asleep_since is None:
            return 0.0
        return (self._world.now - self._asleep_since) * self.rate

    def set_rate(self, rate: float) -> None:
        """Change the clock's speed."""
        if self._asleep_since is not None:
            self._shift += self._slept()
            self._asleep_since = self._world.now
        self.rate = rate
        self.steady_since = self._world.now
        if self._loop is not None:
            self._loop.set_rate(rate)

    def jump(self, seconds: float) -> None:
        """Move the clock forward, or backward if ``seconds`` is negative."""
        self._shift += seconds
        self.steady_since = self._world.now

    def freeze(self) -> None:
        """Suspend the machine, including the clock of its event loop."""
        if self._loop is not None:
            if self._counts_sleep and self._asleep_since is None:
                self._asleep_since = self._world.now
            self._loop.freeze()

    def resume(self) -> None:
        """Resume after a freeze or pause."""
        self._shift += self._slept()
        self._asleep_since = None
        self.steady_since = self._world.now
        if self._loop is not None and self._loop.is_held:
            self._loop.resume()
