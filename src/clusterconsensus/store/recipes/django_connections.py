"""Replaces Django's broken or expired database connections, as Django does around each request.
It also clears the query log that they keep with ``DEBUG=True``.

Django is never imported here: a program that has not imported its ORM has no connections.
"""

from __future__ import annotations

import sys


def refresh() -> None:
    """Close the stale connections of this thread. The next query opens a new one."""
    if _is_in_use():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if not connection.in_atomic_block:  # such as the transaction of a test
                connection.queries_log.clear()
                connection.close_if_unusable_or_obsolete()


async def refresh_async() -> None:
    """Close the stale connections of the thread in which Django runs async queries."""
    if _is_in_use():
        await sys.modules["asgiref.sync"].sync_to_async(refresh)()


def _is_in_use() -> bool:
    # Another thread may be in the middle of the import.
    has_orm = hasattr(sys.modules.get("django.db"), "connections")
    return has_orm and bool(sys.modules["django.conf"].settings.configured)
