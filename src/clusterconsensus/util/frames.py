"""Reads the position of another thread."""

from __future__ import annotations

import gc
import sys
import threading
from types import FrameType

_lock = threading.RLock()


def frame_of(ident: int) -> FrameType | None:
    """Return the innermost frame of a thread; None for a greenlet, or a thread that has ended.

    Python 3.11 can collect garbage while it has locked its list of threads for this. If a finalizer
    then lets another thread run, and that thread needs the list, the whole process deadlocks.
    """
    with _lock:
        if was_enabled := gc.isenabled():  # otherwise another thread may be about to enable it
            gc.disable()
        try:
            return sys._current_frames().get(ident)
        finally:
            if was_enabled:
                gc.enable()
