"""Replaces Django's broken or expired database connections, as Django does around each request.
It also clears the query log that they keep with ``DEBUG=True``.

Django is never imported here: a program that has not imported its ORM has no connections.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Any

CANCEL_SECONDS = 1.0

idle_threads = ContextVar[dict[int, list[Any]]]("clusterconsensus.idle_threads")
"""By process id, asgiref's handles of the threads that a loop keeps for their open connections."""


def refresh() -> None:
    """Close the stale connections of this thread. The next query opens a new one."""
    if _is_in_use():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if not connection.in_atomic_block:  # such as the transaction of a test
                connection.queries_log.clear()
                connection.close_if_unusable_or_obsolete()


def of_thread() -> list[Any]:
    """Return this thread's connection objects, which connect at their first query."""
    connections, found = sys.modules["django.db"].connections if _is_in_use() else {}, []
    for alias in connections:
        with contextlib.suppress(Exception):  # only a job that uses it needs its driver
            found.append(connections[alias])
    return found


def cancel_queries(connections: list[Any], frames: Iterable[FrameType]) -> None:
    """Cancel the query for which another thread waits, if its frames show one.

    The thread then wakes up. Even after a kill, the server would go on, and keep its locks.
    """
    if not any(each.f_globals.get("__name__") == "django.db.backends.utils" for each in frames):
        return
    for each in connections:
        with contextlib.suppress(Exception):  # it is closed, or the server is unreachable
            if each.vendor == "sqlite":
                each.connection.interrupt()
            elif hasattr(each.connection, "cancel_safe"):  # psycopg 3.2
                each.connection.cancel_safe(timeout=CANCEL_SECONDS)
            elif each.vendor == "postgresql":
                each.connection.cancel()


def discard(connections: list[Any]) -> None:
    """Close and forget this thread's connections, which an interruption can leave in any state."""
    with contextlib.suppress(Exception):  # a response may be left unread
        sys.modules["django.core.cache"].caches.close_all()
    for each in connections:
        with contextlib.suppress(Exception):
            each.close()
        with contextlib.suppress(AttributeError):
            del sys.modules["django.db"].connections[each.alias]


@contextlib.contextmanager
def own_thread() -> Iterator[None]:
    """Give an async job its own thread for queries. A later job reuses persistent connections."""
    if not _is_in_use():
        yield
        return
    # Leaving a ``ThreadSensitiveContext`` block would wait for a query that hangs, in some versions
    # by blocking the event loop.
    asgiref = sys.modules["asgiref.sync"]
    adapter, idle = asgiref.SyncToAsync, idle_threads.get({}).setdefault(os.getpid(), [])
    context = idle.pop() if idle else asgiref.ThreadSensitiveContext()
    threads = adapter.context_to_thread_executor

    def release() -> None:
        """Keep the thread if it has a clean connection. This waits for the job's last query."""
        connections = sys.modules["django.db"].connections
        with contextlib.suppress(Exception):
            refresh()
            kept = [each for each in connections.all(initialized_only=True) if each.connection]
            if kept and not any(each.in_atomic_block for each in kept):
                idle.append(context)
                return
        threads.pop(context).shutdown(wait=False)
        connections.close_all()

    with contextlib.suppress(Exception):
        refresh()  # those of the event loop itself, with DJANGO_ALLOW_ASYNC_UNSAFE
    if context in threads:
        threads[context].submit(refresh)
    token = adapter.thread_sensitive_context.set(context)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # the garbage collector runs in another context
            adapter.thread_sensitive_context.reset(token)
        if context in threads:
            threads[context].submit(release)


def _is_in_use() -> bool:
    # Another thread may be in the middle of the import.
    has_orm = hasattr(sys.modules.get("django.db"), "connections")
    return has_orm and bool(sys.modules["django.conf"].settings.configured)
