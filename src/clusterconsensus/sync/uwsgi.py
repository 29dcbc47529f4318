"""Support of uWSGI's forks and thread options.

uWSGI forks in C. By default it runs none of Python's fork hooks and does not hold the interpreter
lock meanwhile, so a worker can inherit that lock from a thread that it does not have. No loop
thread may therefore run in the process that loads the application before the fork.
"""

import os
import sys
import weakref
from collections.abc import Callable
from typing import Any

from clusterconsensus.errors import UnsupportedError

NO_THREADS = (
    "uWSGI runs no threads between requests, so members stop, and leases and mirrors are not kept "
    "up to date: set the option enable-threads"
)


def _server() -> Any:
    """Return the module that uWSGI provides to its applications, or None."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "has_threads") else None


def is_running() -> bool:
    """Return whether uWSGI runs this interpreter."""
    return _server() is not None


def stops_threads() -> bool:
    """Return whether uWSGI stops other threads between requests, its default before 2.0.27."""
    return is_running() and not _server().has_threads


def is_before_fork() -> bool:
    """Return whether uWSGI forks its workers from this process."""
    server = _server()
    if server is None:
        return False
    if master := server.masterpid():
        return bool(master == os.getpid())
    return bool(server.worker_id() == 0 and server.numproc > 1)


def check_threads() -> None:
    """Raise ``UnsupportedError`` if a member would stop between requests."""
    if stops_threads():
        raise UnsupportedError(NO_THREADS)


def check_fork() -> None:
    """Raise ``UnsupportedError`` if uWSGI forks this process without Python's fork hooks."""
    if not is_before_fork():
        return
    value = _server().opt.get("py-call-uwsgi-fork-hooks", b"false")
    if isinstance(value, bytes) and value.lower() in (b"false", b"off", b"no", b"n", b"0"):
        raise UnsupportedError(
            "the call was refused, because uWSGI forks its workers from this process: set the "
            "option lazy-apps, or make calls only in the workers"
        )


def call_after_fork(function: Callable[[], None]) -> None:
    """Call a function in each process that uWSGI forks from this one.

    uWSGI has a single hook, which the application or ``uwsgidecorators`` may assign later. That
    drops this hook's last reference, and it is then installed again around the new one.
    """
    if not is_before_fork():
        return
    previous = getattr(_server(), "post_fork_hook", None)

    def hook() -> None:
        function()
        if previous is not None:
            previous()

    weakref.finalize(hook, call_after_fork, function).atexit = False
    _server().post_fork_hook = hook
