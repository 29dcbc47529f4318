"""A hard limit on the time that a process takes to shut down.

A system call on a stuck disk cannot be cancelled, and any step of startup or shutdown may be
waiting for one. So the limit runs on its own thread and ends the process without cleanup, which the
journal treats like any crash. The thread starts early, because a process that has run out of memory
cannot start one.
"""

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

LOG_SECONDS = 0.3
"""How long to wait for the last log line, which may go to the same stuck disk."""

_log = logging.getLogger("clusterconsensus.serve")

_ends_at: dict[ExitDeadline, float] = {}
"""The running countdowns of this process."""
_snapshots: list[Callable[[], bool]] = []
"""For each closing snapshot, whether it is being encoded, as opposed to waiting for the disk."""


def seconds_until_exit() -> float:
    """Return the time until a deadline ends this process; infinite if none is running."""
    return min(_ends_at.values(), default=math.inf) - time.monotonic()


@contextmanager
def closing_snapshot(is_encoding: Callable[[], bool]) -> Iterator[None]:
    """Make it no failure if a deadline passes while a snapshot is encoded, since that is optional.

    A snapshot is abandoned in time, unless the application's code blocks one of its steps.
    """
    _snapshots.append(is_encoding)
    try:
        yield
    finally:
        _snapshots.remove(is_encoding)


class ExitDeadline:
    """Exits the process with ``status`` unless ``cancel`` follows ``start`` within ``seconds``."""

    def __init__(
        self, seconds: float, status: int, cause: str = "the disk may be slow or stuck"
    ) -> None:
        self.cause = cause
        """The likely reason for a timeout, for the log."""
        self.before_exit: Callable[[], object] | None = None
        """Prints what the exit would lose. It gets ``LOG_SECONDS`` too."""
        self._seconds = seconds
        self.status = status
        self._started = threading.Event()
        self._cancelled = threading.Event()
        threading.Thread(target=self._run, name="exit deadline", daemon=True).start()

    def start(self) -> None:
        """Start the countdown. Later calls do nothing."""
        if not self._started.is_set():
            _ends_at[self] = time.monotonic() + self._seconds
        self._started.set()

    def cancel(self) -> None:
        """Stop the countdown."""
        _ends_at.pop(self, None)
        self._cancelled.set()
        self._started.set()

    def _run(self) -> None:
        """Wait for the countdown, and exit the process unless it is cancelled."""
        self._started.wait()
        if self._cancelled.wait(self._seconds):
            return
        cause, status, level = self.cause, self.status, logging.ERROR
        outcome = "no acknowledged change is lost"
        if any(is_encoding() for is_encoding in _snapshots.copy()):
            cause, status, level = "the closing snapshot is slow", 0, logging.WARNING
            outcome += ", and the next start recovers from the log as after a crash"
        text = (
            f"shutdown timed out after {self._seconds:g} s; {cause}. Exiting now, without a clean "
            f"close; {outcome}"
        )
        # The log may be on the stuck disk, so write it from a thread that the exit can abandon.
        try:
            _call_briefly(lambda: _log.log(level, text))
            if self.before_exit is not None:
                _call_briefly(self.before_exit)
        finally:
            os._exit(status)


def _call_briefly(function: Callable[[], object]) -> None:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    thread.join(LOG_SECONDS)
