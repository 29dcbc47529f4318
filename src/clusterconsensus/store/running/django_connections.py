"""Replaces Django's broken or expired database connections, as Django does around each request.
It also clears the query log that they keep with ``DEBUG=True``.

Django is never imported here: a program that has not imported its ORM has no connections.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator


def refresh() -> None:
    """Close the stale connections of this thread. The next query opens a new one."""
    if _is_in_use():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if not connection.in_atomic_block:  # such as the transaction of a test
                connection.queries_log.clear()
                connection.close_if_unusable_or_obsolete()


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
