"""A guard that rejects real sockets, threads, processes and sleeps inside a simulation.

The guard affects only the thread that runs the simulation, and only during the run. Its audit hook
also shows which files a ``DiskState`` opens.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn


class RealWorldError(RuntimeError):
    """Simulated code tried to use a real resource, which the message names."""


_simulating = False
_thread = 0
_guarded = False
_open_watchers: dict[int, Callable[[str], None]] = {}
"""The callbacks of ``watching_opens``, by thread."""

_FORBIDDEN = {
    "_thread.start_new_thread": "a thread",
    "_thread.start_joinable_thread": "a thread",
    "socket.__new__": "a socket",
    "socket.getaddrinfo": "the resolver",
    "socket.gethostbyname": "the resolver",
    "subprocess.Popen": "a process",
    "os.fork": "a process",
    "os.forkpty": "a process",
    "os.posix_spawn": "a process",
    "os.system": "a process",
    "time.sleep": "a real sleep",
}


def _in_simulation() -> bool:
    return _simulating and threading.get_ident() == _thread


def _guard(event: str, arguments: tuple[Any, ...]) -> None:
    """Reject forbidden audit events in the thread that runs a simulation."""
    if event in _FORBIDDEN and _in_simulation():
        _refuse(event, _FORBIDDEN[event])
    watcher = _open_watchers.get(threading.get_ident()) if _open_watchers else None
    if watcher is not None and (path := _opened_path(event, arguments)):
        watcher(path)


def _opened_path(event: str, arguments: tuple[Any, ...]) -> str:
    """Return the file that an audit event opens, or "" if there is none or it is unknown."""
    if event not in ("open", "sqlite3.connect"):
        return ""
    if not isinstance(arguments[0], str | bytes | os.PathLike):
        return ""  # a descriptor
    path = os.fsdecode(arguments[0])
    # A relative name may refer to a directory's descriptor in ``os.open``, or be a URI of SQLite.
    is_plain_open = event == "open" and arguments[1] is not None
    return path if is_plain_open or os.path.isabs(path) else ""


def _add_hook() -> None:
    global _guarded
    if not _guarded:
        sys.addaudithook(_guard)
        _guarded = True


@contextmanager
def watching_opens(watcher: Callable[[str], None]) -> Iterator[None]:
    """Report the path of each file that the current thread is about to open in the block."""
    _add_hook()
    _open_watchers[threading.get_ident()] = watcher
    try:
        yield
    finally:
        del _open_watchers[threading.get_ident()]


def _refuse(what: str, wanted: str) -> NoReturn:
    raise RealWorldError(
        f"{what}: a simulated machine cannot use {wanted}; it must use the simulated interfaces "
        "of its participant"
    )


@contextmanager
def simulated() -> Iterator[None]:
    """Guard the current thread for the duration of a simulation.

    Audit hooks detect sockets and processes. Not every Python version audits sleeps and threads, so
    those functions are patched. Other threads are unaffected.
    """
    global _simulating, _thread
    if _simulating:
        raise RealWorldError("a world cannot run inside another one")
    _add_hook()
    real_sleep, real_start = time.sleep, threading.Thread.start

    def sleep(seconds: Any) -> None:
        if _in_simulation():
            _refuse("time.sleep", "a real sleep")
        real_sleep(seconds)

    def start(self: threading.Thread) -> None:
        if _in_simulation():
            _refuse("threading.Thread.start", "a thread")
        real_start(self)

    _simulating, _thread = True, threading.get_ident()
    time.sleep = sleep
    threading.Thread.start = start  # type: ignore[method-assign]  # put back below
    try:
        yield
    finally:
        time.sleep = real_sleep
        threading.Thread.start = real_start  # type: ignore[method-assign]  # as it was
        _simulating = False
