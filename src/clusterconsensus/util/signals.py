"""Keeps a program's signal handlers out of the processes that its jobs and outboxes fork.

A child would inherit the handlers, and the socket by which they wake the event loop. The SIGTERM
with which a ``multiprocessing.Pool`` ends its workers would then stop the program instead of them.
"""

import os
import signal
import threading
from collections.abc import Iterable
from contextvars import ContextVar

_handled: list[int] = []
_in_context = ContextVar[tuple[int, ...]]("clusterconsensus.reset_signals", default=())
_forking = threading.local()
"""Has the signal mask that a thread had before its fork."""


def reset_in_children(numbers: Iterable[int]) -> None:
    """Give these signals their default actions in forked children. It replaces earlier calls."""
    _handled[:] = numbers


def reset_in_children_of_context(*numbers: int) -> None:
    """Do the same only for the children that this context forks."""
    _in_context.set(numbers)


def _numbers() -> list[int]:
    return [*_handled, *_in_context.get()]


def _block() -> None:
    """Defer the signals, because a pool may send one to a child that has not run yet."""
    numbers = _numbers()
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers) if numbers else None


def _restore_mask() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset() -> None:
    if numbers := _numbers():
        signal.set_wakeup_fd(-1)
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)
        _handled.clear()  # the child's own children keep the handlers that it installs
        _in_context.set(())
    _restore_mask()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_restore_mask, after_in_child=_reset)
