"""Replaces Django's broken or expired database connections, as Django does around each request.
It also clears the query log that they keep with ``DEBUG=True``.

Django is never imported here: a program that has not imported its ORM has no connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator

_closing: set[asyncio.Task[None]] = set()


def refresh() -> None:
    """Close the stale connections of this thread. The next query opens a new one."""
    if _is_in_use():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if not connection.in_atomic_block:  # such as the transaction of a test
                connection.queries_log.clear()
                connection.close_if_unusable_or_obsolete()


@contextlib.asynccontextmanager
async def own_thread() -> AsyncIterator[None]:
    """Give an async job its own thread for queries, and so its own connections, like a request."""
    if not _is_in_use():
        yield
        return
    # Leaving a ``ThreadSensitiveContext`` block would wait for a query that hangs, in some versions
    # by blocking the event loop. This way, the thread ends when its context is collected.
    asgiref = sys.modules["asgiref.sync"]
    variable = asgiref.SyncToAsync.thread_sensitive_context
    token = variable.set(asgiref.ThreadSensitiveContext())
    try:
        yield
    finally:
        closing = asyncio.create_task(asgiref.sync_to_async(_close_all)())
        _closing.add(closing)
        closing.add_done_callback(_closing.discard)
        variable.reset(token)
        if not ((task := asyncio.current_task()) and task.cancelling()):
            await asyncio.wait([closing])


def _close_all() -> None:
    with contextlib.suppress(Exception):  # the job's outcome stands
        sys.modules["django.db"].connections.close_all()


def _is_in_use() -> bool:
    # Another thread may be in the middle of the import.
    has_orm = hasattr(sys.modules.get("django.db"), "connections")
    return has_orm and bool(sys.modules["django.conf"].settings.configured)
