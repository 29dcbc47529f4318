"""Reads the position of another thread, and pauses the garbage collector."""

import contextlib
import gc
import sys
import threading
from collections.abc import Iterator
from types import FrameType

_lock = threading.RLock()


def frame_of(ident: int) -> FrameType | None:
    """Return the innermost frame of a thread; None for a greenlet, or a thread that has ended."""
    return sys._current_frames().get(ident)


def count_python_threads() -> int:
    """Count the threads that run Python code, including those that ``threading`` does not know."""
    return len(sys._current_frames())


@contextlib.contextmanager
def no_collection() -> Iterator[None]:
    """Keep the garbage collector from running during a fork."""
    with _lock:
        if was_enabled := gc.isenabled():  # otherwise another thread may be about to enable it
            gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()
