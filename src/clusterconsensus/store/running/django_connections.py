"""Replaces Django's broken or expired database connections, as Django does around each request.
It also clears the query log that they keep with ``DEBUG=True``.

Django is never imported here: a program that has not imported its ORM has no connections.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

CANCEL_SECONDS = 1.0


def refresh() -> None:
    """Close the stale connections of this thread. The next query opens a new one."""
    if _is_in_use():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if not connection.in_atomic_block:  # such as the transaction of a test
                connection.queries_log.clear()
                connection.close_if_unusable_or_obsolete()


def of_thread() -> list[Any]:
    """Return this thread's connection objects, which connect at their first query."""
    return list(sys.modules["django.db"].connections.all()) if _is_in_use() else []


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
    for each in connections:
        with contextlib.suppress(Exception):
            each.close()
        with contextlib.suppress(AttributeError):
            del sys.modules["django.db"].connections[each.alias]


@contextlib.contextmanager
def own_thread() -> Iterator[None]:
    """Give an async job its own thread for queries, and so its own connections, like a request."""
    if not _is_in_use():
        yield
        return
    # Leaving a ``ThreadSensitiveContext`` block would wait for a query that hangs, in some versions
    # by blocking the event loop.
    asgiref = sys.modules["asgiref.sync"]
    adapter, context = asgiref.SyncToAsync, asgiref.ThreadSensitiveContext()
    token = adapter.thread_sensitive_context.set(context)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # the garbage collector runs in another context
            adapter.thread_sensitive_context.reset(token)
        if thread := adapter.context_to_thread_executor.pop(context, None):
            thread.submit(sys.modules["django.db"].connections.close_all)
            thread.shutdown(wait=False)


def _is_in_use() -> bool:
    # Another thread may be in the middle of the import.
    has_orm = hasattr(sys.modules.get("django.db"), "connections")
    return has_orm and bool(sys.modules["django.conf"].settings.configured)
