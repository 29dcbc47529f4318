"""The context variables of a watched query.

A query may read them like arguments, so watches share a run only if theirs are the same. Sentry's
scopes are new for each request, and would prevent all sharing. They are left out of the key, and
therefore of the context too: a result cannot depend on the scope of another user.
"""

from collections.abc import Hashable
from contextvars import Context, ContextVar, copy_context


def query_context() -> Context:
    """Return the context in which the caller's watched query runs."""
    context = Context()
    for variable, value in _variables():
        context.run(variable.set, value)
    return context


def context_key() -> Hashable:
    """Return a key for ``query_context``, which keeps the values alive, so no ``id`` is reused."""
    return frozenset([(variable, id(value)) for variable, value in _variables()])


def _variables() -> list[tuple[ContextVar[object], object]]:
    items = copy_context().items()
    return [item for item in items if type(item[1]).__module__ != "sentry_sdk.scope"]
