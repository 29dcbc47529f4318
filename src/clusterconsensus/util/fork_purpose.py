"""Shows the library's fork hooks why a child was forked."""

from contextvars import ContextVar

only_computes = ContextVar("only_computes", default=False)
"""Whether the child only computes a result for its parent, and so must start no store."""
