"""A future that wakes many waiting tasks efficiently.

An ``asyncio.Future`` schedules one callback per waiter, so waking 64 readers takes longer than
confirming their read. A ``SharedFuture`` wakes all of them in one callback. It satisfies
``asyncio.isfuture``, but can only be awaited, and only from tasks.

Cancelling a task normally cancels the future it awaits. Here it wakes all waiters instead: asyncio
cancels that task, and the others resume waiting.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from contextvars import Context


class SharedFuture:
    """An awaitable shared by many tasks of one event loop."""

    __slots__ = (
        "_asyncio_future_blocking",
        "_is_wake_scheduled",
        "_loop",
        "_waiters",
        "done",
        "error",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Create a future that many tasks can await, and that stays usable if one is cancelled."""
        self._asyncio_future_blocking = False  # by this attribute, asyncio recognizes a future
        self._loop = loop
        self._waiters: deque[tuple[Callable[[SharedFuture], object], Context]] = deque()
        """The callback that resumes each waiting task, with the context in which it must run."""
        self._is_wake_scheduled = False
        self.done = False
        self.error: Exception | None = None
        """The exception raised in every waiter, if any."""

    @property
    def waiting(self) -> int:
        """The number of waiting tasks."""
        return len(self._waiters)

    def settle(self, error: Exception | None = None) -> None:
        """Complete or fail the future. Waiters resume in the next event loop iteration."""
        if not self.done:
            self.done = True
            self.error = error
            self._wake_soon()

    def settle_now(self) -> None:
        """Complete the future, and run each waiter until it suspends. No task may call this."""
        self.done = True
        self._wake()

    def __await__(self) -> Generator[SharedFuture]:
        """Suspend the task until the future is settled, and raise its error if it has one."""
        while not self.done:  # another waiter's cancellation wakes this task too
            self._asyncio_future_blocking = True  # asyncio requires it of a yielded future
            yield self
        if self.error is not None:
            try:
                raise self.error.with_traceback(None)
            finally:
                del self  # or the traceback would form a cycle that keeps the waiter's frames

    def _wake_soon(self) -> None:
        if self._waiters and not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            self._loop.call_soon(self._wake)

    def _wake(self) -> None:
        """Resume each task that is waiting now, in its own context."""
        self._is_wake_scheduled = False
        waiters = self._waiters
        try:
            for _ in range(len(waiters)):  # tasks that wait again are appended after these
                resume, context = waiters.popleft()
                context.run(resume, self)
        except BaseException:
            # An interrupt in a task stops the event loop. Wake the rest if the loop is restarted.
            self._wake_soon()
            raise

    # The methods that asyncio.Task requires, besides _loop and _asyncio_future_blocking.

    def add_done_callback(
        self, resume: Callable[[SharedFuture], object], *, context: Context
    ) -> None:
        """Register the wake-up callback of a waiting task."""
        self._waiters.append((resume, context))

    def result(self) -> None:
        """Return None to the woken task; ``__await__`` delivers the actual outcome."""

    def cancel(self, msg: object = None) -> bool:
        """Wake all waiters because one was cancelled. The future itself is not cancelled."""
        self._wake_soon()
        return False
