"""Ends a process that runs nothing but a member when it has run out of memory.

Under ``ulimit -d`` or ``-v``, or without overcommit, the kernel refuses memory instead of killing
the process. Any allocation can then fail, also those of a clean stop. The event loop drops a
callback that fails, and ``Thread.start`` waits for ever for a thread that fails early. So the
process exits without cleanup, which the journal treats like any crash.

CPython needs memory to enter some exception handlers, and retries for ever without releasing the
GIL. No thread can end the process then, so under such a limit the guard keeps postponing a timer
of the kernel. The timer counts CPU time, which a frozen process or a slow disk does not use.
"""

import asyncio
import mmap
import os
import resource
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

CHECK_SECONDS = 0.25
STUCK_CPU_SECONDS = 5.0
"""SIGPROF ends a process with a memory limit that uses this much CPU time between two checks."""
SPARE_BYTES = 2 * 1024 * 1024
"""A process that cannot get this much is out of memory: Python takes it in pieces of 1 MiB."""
REASON = (
    b"clusterconsensus: the member ran out of memory; raise its limit (ulimit -d, -v) or lower the "
    b"quota. Exiting now; no acknowledged change is lost\n"
)

_M_ARENA_MAX = -8
"""The option of glibc's ``mallopt`` that limits the number of arenas."""


@contextmanager
def memory_guard(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Exit with status 1 at an unhandled ``MemoryError``, or when no memory is left.

    A thread detects the lack of memory by trying an allocation regularly.

    Out of memory, Python can also spin for ever while holding the GIL, which blocks that thread.
    So if the process has a memory limit, the thread arms a kernel timer as a watchdog, and keeps
    postponing it. A spin stops the postponing, and the timer's SIGPROF then kills the process.
    """
    _limit_malloc_arenas()
    ended = threading.Event()
    kill_timer_armed = threading.Event()
    earlier_hook = threading.excepthook

    def postpone_timer() -> None:
        """Postpone the kernel's timer from the loop too: a busy loop may starve the thread."""
        if kill_timer_armed.is_set():
            signal.setitimer(signal.ITIMER_PROF, STUCK_CPU_SECONDS)
        loop.call_later(STUCK_CPU_SECONDS / 5, postpone_timer)

    def on_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        _exit_if_memory_error(context.get("exception"))
        loop.default_exception_handler(context)

    def on_thread_error(details: threading.ExceptHookArgs) -> None:
        _exit_if_memory_error(details.exc_value)
        earlier_hook(details)

    loop.set_exception_handler(on_loop_error)
    threading.excepthook = on_thread_error
    loop.call_soon(postpone_timer)
    guard = threading.Thread(
        target=_watch, args=[ended, kill_timer_armed], name="memory guard", daemon=True
    )
    guard.start()
    try:
        yield
    finally:
        threading.excepthook = earlier_hook
        ended.set()
        guard.join()
        if kill_timer_armed.is_set():
            kill_timer_armed.clear()
            signal.setitimer(signal.ITIMER_PROF, 0)


def _limit_malloc_arenas() -> None:
    """Under ``ulimit -v``, keep glibc from reserving 64 MiB of addresses for each new thread."""
    is_configured = "MALLOC_ARENA_MAX" in os.environ
    if not is_configured and resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        with suppress(ImportError, AttributeError):  # Python can lack ctypes, and libc the function
            import ctypes

            ctypes.pythonapi.mallopt(_M_ARENA_MAX, 1)


def _watch(ended: threading.Event, kill_timer_armed: threading.Event) -> None:
    """Exit the process once a trial allocation fails. Runs in a thread until ``ended`` is set.

    Under a memory limit, also keep postponing a kernel timer. It kills the process if Python, out
    of memory, spins without releasing the GIL.
    """
    try:
        while not ended.wait(CHECK_SECONDS):
            mmap.mmap(-1, SPARE_BYTES, mmap.MAP_PRIVATE).close()  # no page is touched
            if kill_timer_armed.is_set() or _has_memory_limit():
                kill_timer_armed.set()
                signal.setitimer(signal.ITIMER_PROF, STUCK_CPU_SECONDS)
    except MemoryError, OSError, RuntimeError:  # the last for a lock that cannot be allocated
        _exit()


def _has_memory_limit() -> bool:
    kinds = resource.RLIMIT_DATA, resource.RLIMIT_AS
    return any(resource.getrlimit(kind)[0] != resource.RLIM_INFINITY for kind in kinds)


def _exit_if_memory_error(error: object) -> None:
    if isinstance(error, MemoryError):
        _exit()


def _exit() -> None:
    try:
        os.write(2, REASON)  # logging needs memory
    finally:
        os._exit(1)
