"""The exceptions to the rule that each job runs in a shallow copy of its loop's context variables.

Connections must outlive that copy, and Sentry's scope needs a deeper one. Neither asgiref nor
Sentry is imported here.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from contextvars import Context

from clusterconsensus.store.running.django_connections import idle_threads


def keep_connections(ended: Context) -> None:
    """Copy the connections of a job that has ended into the current context, for the next job.

    Django keeps its cache backends in an ``asgiref.local.Local``, like its language and time zone.
    A ``Local`` holds connections if all its attributes can be closed.
    """
    for variable, value in ended.items():
        if variable is idle_threads or (variable.name == "asgiref.local" and _can_close(value)):
            variable.set(value)


def _can_close(storage: object) -> bool:
    attributes = getattr(storage, "data", storage)  # older versions of asgiref use a plain dict
    if not (isinstance(attributes, dict) and attributes):
        return False
    methods = [getattr(type(each), "close", None) for each in attributes.values()]
    # An async connection belongs to an event loop, which the next job may not share.
    return all(callable(each) and not inspect.iscoroutinefunction(each) for each in methods)


def sentry_scope() -> contextlib.AbstractContextManager[object]:
    """Return a block at whose end Sentry forgets the user, tags and breadcrumbs set in it."""
    return getattr(sys.modules.get("sentry_sdk"), "isolation_scope", contextlib.nullcontext)()
