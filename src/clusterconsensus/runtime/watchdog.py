"""Reports a call of ``apply``, or a query, that does not return.

Such a call blocks the event loop, so a worker thread looks at it. The thread runs only while
the state is in use. It counts its own waits instead of reading a clock, so the time for which a
process was suspended does not count.
"""

import logging
import threading
import traceback
from collections.abc import Callable
from itertools import takewhile
from types import FrameType

from clusterconsensus.runtime.logger import LogBackoff, duration
from clusterconsensus.runtime.tracebacks import MAX_FRAMES
from clusterconsensus.runtime.worker import Worker
from clusterconsensus.state import Context
from clusterconsensus.util.frames import frame_of

REPORT_SECONDS = 10.0
LOOK_SECONDS = 0.5

_CALLING_MODULES = (
    "clusterconsensus.machine.cells.runner",
    "clusterconsensus.runtime.applier",
    "clusterconsensus.runtime.queries",
)

logger = logging.getLogger("clusterconsensus.runtime")


class Watchdog:
    """The observer of one member's calls. Must be created in the event loop.

    Arguments:
        member: The member's id.
        worker: A worker with a real thread, for this object alone.
        describe: Returns the method of a call, and its place in the log.
    """

    def __init__(
        self, member: str, worker: Worker, describe: Callable[[object, Context], str]
    ) -> None:
        self._member = member
        self._worker = worker
        self._describe = describe
        self._loop_thread_id = threading.get_ident()
        self._closed = threading.Event()
        self.call: tuple[object, Context | None] | None = None
        """The running change with its context, or the running query with None.

        The event loop sets it before each call, and must then ``wake`` the worker thread unless
        ``will_check`` is true.
        """
        self.will_check = False
        """Whether the worker is about to check ``call``, so that it need not be woken."""

    def wake(self) -> None:
        """Make the worker check ``call`` soon."""
        self.will_check = True
        self._worker.call(self._check_call, self._on_worker_done)

    def _on_worker_done(self, _: None, error: Exception | None) -> None:
        if error is not None:  # out of threads; the next call tries again
            self.will_check = False

    async def aclose(self) -> None:
        """End the thread."""
        self._closed.set()
        await self._worker.aclose()

    def _check_call(self) -> None:
        """Watch the call that the event loop is running, and report it while it does not return.

        Runs on the worker thread. The reports come at growing intervals.
        """
        # At interpreter exit, a worker may run its jobs in the loop's thread, which must not wait.
        if threading.get_ident() == self._loop_thread_id:
            return
        # Pause first. ``will_check`` is true meanwhile, which tells the event loop that it need not
        # wake this thread for each call.
        self._closed.wait(LOOK_SECONDS)
        self.will_check = False  # before reading ``call``, so that a later call wakes the worker
        call = self.call
        seconds = 0.0
        backoff = LogBackoff(REPORT_SECONDS)
        if call is None:
            return
        # Keep watching until the watchdog is closed or that call has returned.
        while not self._closed.wait(LOOK_SECONDS) and self.call is call:
            seconds += LOOK_SECONDS
            if backoff.is_due(seconds):
                self._report(call, seconds)

    def _report(self, call: tuple[object, Context | None], seconds: float) -> None:
        """Log that a change or a query has run for ``seconds``, with the event loop's stack."""
        subject, context = call  # a query has no context
        query = f"the query {getattr(subject, '__qualname__', type(subject).__name__)}"
        stack = application_stack(self._loop_thread_id)
        logger.error(
            "%s: %s has not returned after %s, and blocks this member. An endless one can stop "
            "every member: see 'A call never returns' in the runbook. "
            "Its stack (most recent call last):\n%s",
            self._member,
            query if context is None else self._describe(subject, context),
            duration(seconds),
            stack,
        )


def application_stack(thread_id: int) -> str:
    """Format a thread's stack, from the library's call of the application inwards."""

    def is_inside_call(frame_and_line: tuple[FrameType, int]) -> bool:
        frame, _ = frame_and_line
        return frame.f_globals.get("__name__") not in _CALLING_MODULES

    innermost_first = traceback.walk_stack(frame_of(thread_id))
    frames = takewhile(is_inside_call, innermost_first)
    lines = traceback.StackSummary.extract(frames, limit=MAX_FRAMES).format()
    return "".join(reversed(lines)).rstrip()
