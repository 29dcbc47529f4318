"""Reads the position of another thread."""

from __future__ import annotations

import contextlib
import gc
import sys
import threading
from collections.abc import Iterator
from types import FrameType

_lock = threading.RLock()


def frame_of(ident: int) -> FrameType | None:
    """Return the innermost frame of a thread; None for a greenlet, or a thread that has ended."""
    with no_collection():
        return sys._current_frames().get(ident)


def count_python_threads() -> int:
    """Count the threads that run Python code, including those that ``threading`` does not know."""
    with no_collection():
        return len(sys._current_frames())


@contextlib.contextmanager
def no_collection() -> Iterator[None]:
    """Enclose calls of ``sys._current_frames``, or a fork.

    Python 3.11 can collect garbage while it has locked its list of threads for that. If a finalizer
    then lets another thread run, and that thread needs the list, the whole process deadlocks.
    """
    with _lock:
        if was_enabled := gc.isenabled():  # otherwise another thread may be about to enable it
            gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()
