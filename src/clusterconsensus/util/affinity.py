"""Detection of calls from the wrong event loop, thread or process.

Each ``asyncio.run`` and each thread has its own event loop. A call across loops hangs, or fails
obscurely after it took effect. Objects therefore record the loop they were opened in and check it
at the start of each call.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from contextvars import Context
from threading import get_ident
from typing import NoReturn, Self
from weakref import WeakSet

from clusterconsensus.errors import ParticipantClosedError, WrongLoopError

NOT_STARTED = "the participant is not started: use it in 'async with', or await start() first"
"""The error of a call before the object has a loop. The blocking interface rewords it."""


def is_in_event_loop() -> bool:
    """Return whether an event loop runs in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class _Calls(threading.local):
    are_run_here = False


_calls = _Calls()


def mark_call_thread() -> None:
    """Note that an event loop waits for this thread, which runs the calls of its member."""
    _calls.are_run_here = True


def is_call_thread() -> bool:
    """Return whether ``mark_call_thread`` has marked this thread."""
    return _calls.are_run_here


def must_not_block() -> bool:
    """Return whether this thread runs an event loop, or the calls of a member."""
    return _calls.are_run_here or is_in_event_loop()


def call_soon_if_open(
    loop: asyncio.AbstractEventLoop, callback: Callable[[], object], context: Context | None = None
) -> bool:
    """Schedule a callback from any thread. Return False if the loop has closed."""
    try:
        loop.call_soon_threadsafe(callback, context=context)
    except RuntimeError:
        if not loop.is_closed():
            raise  # it comes from a signal handler
        return False
    return True


class ProcessBound:
    """An object that refuses to be pickled with a clear error, as do the objects that hold it."""

    def __copy__(self) -> Self:
        """Return a shallow copy, which stays in this process. ``copy`` would use ``__reduce__``."""
        made = object.__new__(type(self))
        vars(made).update(vars(self))
        return made

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a store, a member, a client and their objects, such as a lock or a counter, cannot be "
            "copied or passed to another process: pass the name, and create them in that process"
        )


class LoopAffinity:
    """The binding of an object to the currently running event loop.

    Arguments:
        what: The object's name in error messages, such as ``"participant 'a'"``.
        remedy: The alternative API that error messages recommend.
    """

    def __init__(self, what: str, remedy: str) -> None:
        self._what = what
        self._remedy = remedy
        self._loop = asyncio.get_running_loop()
        self._thread = threading.current_thread()
        self._thread_id = get_ident()
        """0 in a forked child."""
        self._process = os.getpid()
        _made.add(self)

    def check(self) -> None:
        """Reject a call from another event loop. If no loop is running, compare threads.

        Raises:
            WrongLoopError: the caller runs in another event loop or thread.
            ParticipantClosedError: this is a forked child.
        """
        running = asyncio._get_running_loop()
        if running is self._loop:
            return
        if os.getpid() != self._process:
            raise ParticipantClosedError(
                f"{self._what} was started in process {self._process} and cannot be used in its "
                f"forked child {os.getpid()}: start one after the fork"
            )
        if running is None and threading.current_thread() is self._thread:
            return
        if self._loop.is_closed():
            raise WrongLoopError(
                f"{self._what} was started in an event loop that has ended: each asyncio.run "
                "creates a new loop, so start, use and close it in the same one, or use "
                f"{self._remedy}"
            )
        raise WrongLoopError(
            f"{self._what} runs in another event loop, that of thread {self._thread.name!r}; the "
            "call had no effect. Run it in that loop with asyncio.run_coroutine_threadsafe, or "
            f"use {self._remedy}"
        )

    def check_process(self) -> None:
        """Reject a call from a forked child, but allow calls from any thread.

        Raises:
            ParticipantClosedError: this is a forked child.
        """
        if not self._thread_id:
            self.check()

    def on_forked(self) -> None:
        """Mark the object as unusable in this forked child; it still belongs to the parent."""
        self._thread_id = 0


_made: WeakSet[LoopAffinity] = WeakSet()


def _on_forked() -> None:
    for each in list(_made):
        each.on_forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)
