"""Virtual time: one ``World``, and an asyncio event loop for each simulated machine.

A ``World`` has one clock, a queue of ready callbacks and a heap of timers. It uses no threads,
sockets or real clocks. When no callback is ready, time jumps to the next timer, so idle time costs
nothing. A run depends only on the seed, not on the host, its speed or ``PYTHONHASHSEED``.

Each machine has its own ``SimulatedLoop``, on which asyncio code runs unchanged. A machine can
therefore be *paused* (callbacks wait while its clock runs, as with ``SIGSTOP``), *frozen* (its
clock stops too, as in a suspended virtual machine) or *killed* (its callbacks and tasks are
dropped), and its clock can drift.

Using a real socket, thread or sleep raises ``RealWorldError``.
"""

import asyncio
import contextvars
import heapq
import math
import random
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn

from clusterconsensus.simulation.world.guard import RealWorldError, simulated

MAX_EVENTS_IN_ONE_INSTANT = 1_000_000
"""More callbacks than this in one instant are treated as an infinite loop."""

_CLOCK_NOISE_SECONDS = 1e-6
"""Tolerance for rounding in time conversions. A larger difference means that the clock changed."""


class StalledError(RuntimeError):
    """The simulation deadlocked or reached its time limit before the main coroutine finished."""


class Killed(BaseException):
    """The exception that terminates the coroutines of a killed machine."""


class Handle:
    """A scheduled callback. ``when`` is a time on its loop's clock, or 0 for "immediately"."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context", "_when", "loop")

    def __init__(
        self,
        loop: SimulatedLoop,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> None:
        self.loop = loop
        self._when = when
        self._callback = callback
        self._args = args
        self._context = contextvars.copy_context() if context is None else context
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled

    def when(self) -> float:
        return self._when


class World:
    """The virtual clock and scheduler that all simulated machines share.

    Arguments:
        seed: The seed, which determines every random choice.

    Attributes:
        now: The true time, in seconds since the start.
        events: The number of callbacks that have run.
        outside: The event loop for test code. Its clock is exact, and faults do not affect it.
    """

    def __init__(self, seed: int = 0) -> None:
        self.seed = seed
        self.now = 0.0
        self.events = 0
        self._ready: deque[Handle] = deque()
        self._heap: list[tuple[float, int, Handle]] = []
        self._order = 0
        self._failure: BaseException | None = None
        self.outside = self.make_loop("outside")

    def make_loop(self, name: str) -> SimulatedLoop:
        """Create an event loop for one simulated process."""
        return SimulatedLoop(self, name)  # type: ignore[abstract]  # the rest is refused, see _REAL

    def chance(self, name: str) -> random.Random:
        """Return a random generator derived from the seed and ``name``. Generators with different
        names are independent of each other.
        """
        return random.Random(f"{self.seed}/{name}")

    def fail(self, error: BaseException) -> None:
        """Fail the simulation as soon as the current callback returns. The first error wins."""
        if self._failure is None:
            self._failure = error

    @property
    def failure(self) -> BaseException | None:
        """The error that failed the simulation, if any."""
        return self._failure

    # -- scheduling

    def call_at(self, when: float, callback: Callable[..., object], *args: Any) -> Handle:
        """Schedule a callback on the outside loop at a true time, in seconds."""
        return self.schedule(self.outside, when, callback, args)

    def schedule(
        self,
        loop: SimulatedLoop,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
    ) -> Handle:
        """Schedule a callback on a machine's loop at a true time, in seconds."""
        handle = Handle(loop, 0.0, callback, args, loop.context)
        self._order += 1
        heapq.heappush(self._heap, (when, self._order, handle))
        return handle

    def push(self, when: float, handle: Handle) -> None:
        """Add a timer at a true time. Used by ``SimulatedLoop``."""
        self._order += 1
        heapq.heappush(self._heap, (when if when > self.now else self.now, self._order, handle))

    def push_ready(self, handle: Handle) -> None:
        """Append a handle to the ready queue. Used by ``SimulatedLoop``."""
        self._ready.append(handle)

    # -- running

    def run[ResultT](
        self, main: Coroutine[Any, Any, ResultT], *, until: float = math.inf
    ) -> ResultT:
        """Run the simulation until a coroutine finishes, and return its result.

        Arguments:
            main: The coroutine, which runs on the outside loop.
            until: The time limit, in virtual seconds.

        Raises:
            StalledError: no event is left, or ``until`` was reached, before ``main`` finished.
            BaseException: the exception that ``main`` raised, or that was passed to ``fail``.
        """
        with simulated():
            task = self.outside.create_task(main)
            self._run(task, until)
            result: ResultT = task.result()
            return result

    def _run(self, task: asyncio.Task[Any], until: float) -> None:
        ready, heap = self._ready, self._heap
        popleft, pop, set_running = ready.popleft, heapq.heappop, events._set_running_loop
        instant_began = self.events
        running: SimulatedLoop | None = None
        count = self.events
        try:
            while not task.done():
                if ready:
                    handle = popleft()
                elif heap:
                    when, _, handle = pop(heap)
                    if when > self.now:
                        if when > until:
                            raise StalledError(f"timed out after {until} s of simulated time")
                        self.now = when
                        instant_began = count
                    if handle._when and not handle._cancelled and not handle.loop.is_due(handle):
                        continue
                else:
                    raise StalledError(
                        "deadlock: the main coroutine is waiting, but no event is left"
                    )
                if handle._cancelled:
                    continue
                loop = handle.loop
                if loop.is_held:
                    loop.hold(handle)
                    continue
                if loop is not running:
                    set_running(loop)
                    running = loop
                count += 1
                self.events = count
                try:
                    handle._context.run(handle._callback, *handle._args)
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as error:
                    message = f"a callback raised: {handle._callback!r}"
                    loop.call_exception_handler({"message": message, "exception": error})
                if self._failure is not None:
                    raise self._failure
                if count - instant_began > MAX_EVENTS_IN_ONE_INSTANT:
                    raise StalledError(f"livelock: time does not advance past {self.now} s")
        finally:
            self.events = count
            set_running(None)

    def close(self) -> None:
        """Drop all scheduled callbacks and end the outside loop. The world cannot run again."""
        self._ready.clear()
        self._heap.clear()
        self.outside.kill()


class SimulatedLoop(asyncio.AbstractEventLoop):
    """An asyncio event loop on virtual time.

    Arguments:
        world: The world that schedules the loop's callbacks.
        name: A name for messages.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.context = contextvars.copy_context()
        self.is_held = False
        """Whether callbacks are suspended, because the machine is busy, paused, frozen or dead."""
        self.dead = False
        self._held: list[Handle] = []
        self._stopped = False
        self._busy_until = 0.0
        self._frozen_at: float | None = None
        self._rate = 1.0
        self._shift = 0.0
        self._floor = 0.0
        self._tasks: list[asyncio.Task[Any]] = []
        self._prune_at = 64

    def __repr__(self) -> str:
        return f"<SimulatedLoop {self.name} at {self.time():.6f} s>"

    # -- the clock

    def time(self) -> float:
        """Return this machine's monotonic time, in seconds."""
        if self._frozen_at is not None:
            return self._frozen_at
        now = max(self.world.now, self._busy_until) * self._rate + self._shift
        return now if now > self._floor else self._floor

    def set_rate(self, rate: float) -> None:
        """Set the speed of this machine's clock relative to true time."""
        now = self.time()
        self._rate = rate
        self._shift = now - self.world.now * rate

    def is_due(self, handle: Handle) -> bool:
        """Return whether a timer is due on this machine's clock. If not, reschedule it."""
        when = handle.when()
        remaining = when - self.time()
        if remaining > _CLOCK_NOISE_SECONDS and not self.is_held:
            self.world.push(self.world.now + remaining / self._rate, handle)
            return False
        if remaining > 0.0 and self._frozen_at is None:
            self._floor = when
        return True

    # -- fault injection

    def spend(self, seconds: float) -> None:
        """Make the current callback take ``seconds``. The machine's clock advances immediately, and
        its other callbacks wait until that time has passed.
        """
        world = self.world
        if self._busy_until <= world.now:
            self._busy_until = world.now
            self.is_held = True
            world.call_at(world.now + seconds, self._rest)
        self._busy_until += seconds

    def _rest(self) -> None:
        """End the busy period, or wait longer if it was extended."""
        world = self.world
        if self._busy_until > world.now + _CLOCK_NOISE_SECONDS:
            world.call_at(self._busy_until, self._rest)
        elif not self._stopped:
            self._go_on()

    def pause(self) -> None:
        """Suspend all callbacks while the clock keeps running, like ``SIGSTOP``."""
        self.is_held = self._stopped = True

    def freeze(self) -> None:
        """Suspend all callbacks and stop the clock, like a suspended virtual machine."""
        if self._frozen_at is None:
            self._frozen_at = self.time()
        self.is_held = self._stopped = True

    def resume(self) -> None:
        """Resume after ``pause`` or ``freeze``, and run the suspended callbacks in order."""
        if self.dead:
            return
        if self._frozen_at is not None:
            self._shift = self._frozen_at - self.world.now * self._rate
            self._frozen_at = None
            self._busy_until = 0.0
        self._stopped = False
        if self._busy_until <= self.world.now + _CLOCK_NOISE_SECONDS:
            self._go_on()

    def _go_on(self) -> None:
        if self.dead:
            return
        self.is_held = False
        held, self._held = self._held, []
        for handle in held:
            if not handle._when or self.is_due(handle):
                self.world.push_ready(handle)

    def kill(self) -> None:
        """Terminate all tasks immediately. Callbacks that their cleanup code schedules never
        run.
        """
        if self.dead:
            return
        self.dead = self.is_held = True
        self._held.clear()
        tasks, self._tasks = self._tasks, []
        running = events._get_running_loop()
        events._set_running_loop(self)
        try:
            for task in tasks:
                if not task.done():
                    _end(task)
        finally:
            events._set_running_loop(running)

    def hold(self, handle: Handle) -> None:
        """Keep a callback until the machine resumes, or drop it if the machine is dead."""
        if not self.dead:
            self._held.append(handle)

    # -- asyncio

    def call_soon(  # type: ignore[override]  # a handle is all that asyncio asks for
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        handle = Handle(self, 0.0, callback, args, context)
        if not self.dead:
            self.world.push_ready(handle)
        return handle

    def call_at(  # type: ignore[override]  # a handle is all that asyncio asks for
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        handle = Handle(self, when or 1e-9, callback, args, context)
        if not self.dead:
            world = self.world
            world.push(world.now + max(0.0, when - self.time()) / self._rate, handle)
        return handle

    def call_later(  # type: ignore[override]  # a handle is all that asyncio asks for
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_soon_threadsafe(  # type: ignore[override]  # a handle is all that asyncio asks for
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Handle:
        return self.call_soon(callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        options.pop("eager_start", None)
        task: asyncio.Task[Any] = asyncio.Task(coro, loop=self, **options)
        if self.dead:
            _end(task)
            return task
        self._tasks.append(task)
        if len(self._tasks) > self._prune_at:
            self._tasks = [held for held in self._tasks if not held.done()]
            self._prune_at = 64 + 2 * len(self._tasks)
        return task

    def get_debug(self) -> bool:
        return False

    def set_debug(self, enabled: bool) -> None:
        """Do nothing: a simulated loop has no debug mode."""

    def is_running(self) -> bool:
        return events._get_running_loop() is self

    def is_closed(self) -> bool:
        return self.dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fail the simulation with an unhandled exception, unless the machine is already dead."""
        error = context.get("exception")
        if self.dead or isinstance(error, Killed):
            return
        self.world.fail(error or RuntimeError(f"{self.name}: {context.get('message')}"))

    async def shutdown_asyncgens(self) -> None:
        """Do nothing: generators end with their machine."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing: a simulated loop has no executor."""


_REAL = frozenset(
    name
    for name in dir(asyncio.AbstractEventLoop)
    if name.startswith(("sock_", "add_", "remove_", "connect_", "subprocess_", "create_", "get"))
    or name in ("run_in_executor", "set_default_executor", "sendfile", "start_tls", "run_forever")
    or name in ("run_until_complete", "stop", "close")
) - {"create_future", "create_task", "get_debug", "get_exception_handler", "get_task_factory"}
"""The event loop methods that a simulated loop rejects."""


def _refusing(name: str) -> Callable[..., NoReturn]:
    def refuse(self: SimulatedLoop, *args: object, **options: object) -> NoReturn:
        raise RealWorldError(
            f"loop.{name} is not available in a simulation; a simulated machine must use the "
            "simulated interfaces of its participant"
        )

    return refuse


for _name in sorted(_REAL):
    setattr(SimulatedLoop, _name, _refusing(_name))


def _end(task: asyncio.Task[Any]) -> None:
    """Throw ``Killed`` into a task's coroutine until it ends, even if its cleanup code awaits.
    Suppress asyncio's warning about a destroyed pending task.
    """
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # asyncio's own
    coroutine = task.get_coro()
    if coroutine is None:  # an eager task that has ended
        return
    for _ in range(100):
        try:
            coroutine.throw(Killed())
        except BaseException:
            return
