"""The context variables of a job: a shallow copy of those of its loop.

Connections must outlive that copy, and Sentry's scope needs a deeper one. Neither Django nor Sentry
is imported here.
"""

from __future__ import annotations

import contextlib
import sys
from contextvars import Context, copy_context

from clusterconsensus.store.running.django_connections import idle_threads


def new_job_context() -> Context:
    """Return a copy of the current context, which shares its connections with later copies.

    Django creates a cache backend at its first use, in a context variable. So the backends are
    created here, before the copy; each connects when a job first uses it.
    """
    idle_threads.set(idle_threads.get({}))
    with contextlib.suppress(Exception):  # Django is not in use, or not configured
        caches = sys.modules["django.core.cache"].caches
        for alias in caches:
            with contextlib.suppress(Exception):  # the job that uses it gets the error
                caches[alias]
    return copy_context()


def sentry_scope() -> contextlib.AbstractContextManager[object]:
    """Return a block at whose end Sentry forgets the user, tags and breadcrumbs set in it."""
    return getattr(sys.modules.get("sentry_sdk"), "isolation_scope", contextlib.nullcontext)()
