"""Daemon threads of the operating system, for processes in which gevent may patch ``threading``.

Early releases of Python 3.11 corrupt their memory if they exit before a new thread has begun to
run. ``Thread.start`` waits for that. Here the exit waits instead, so that no fork is delayed.
"""

import _thread
import atexit
import os
import sys
from collections.abc import Callable
from typing import Any

START_SECONDS = 2.0
"""The longest that an exit waits for a new thread."""

_starting: set[_thread.LockType] = set()
"""For each thread that has not run yet, a lock that it will release."""


def start_os_thread(target: Callable[[], None]) -> None:
    """Start a thread, without waiting for it."""
    started = _unpatched("allocate_lock")()
    started.acquire()

    def run() -> None:
        _starting.discard(started)
        started.release()
        target()

    try:
        _starting.add(started)
        _unpatched("start_new_thread")(run, ())
    except RuntimeError:  # out of threads
        _starting.discard(started)
        raise


def _unpatched(name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return getattr(_thread, name) if monkey is None else monkey.get_original("_thread", name)


@atexit.register  # on import, so that it runs after the exit handlers that may start threads
def _wait_for_starts() -> None:
    for started in tuple(_starting):
        started.acquire(timeout=START_SECONDS)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_starting.clear)
