"""Keeps the signal handlers of a command out of the processes that the application's code forks.

A child would inherit the handlers, and the socket by which they wake the event loop. The SIGTERM
with which a ``multiprocessing.Pool`` ends its workers would then stop the command instead of them.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterable

_handled: list[int] = []
_forking = threading.local()
"""Has the signal mask that a thread had before its fork."""


def reset_in_children(numbers: Iterable[int]) -> None:
    """Give these signals their default actions in forked children. It replaces earlier calls."""
    _handled[:] = numbers


def _block() -> None:
    """Defer the signals, because a pool may send one to a child that has not run yet."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _handled) if _handled else None


def _restore_mask() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset() -> None:
    if _handled:
        signal.set_wakeup_fd(-1)
    while _handled:  # the child's own children keep the handlers that it installs
        signal.signal(_handled.pop(), signal.SIG_DFL)
    _restore_mask()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_restore_mask, after_in_child=_reset)
