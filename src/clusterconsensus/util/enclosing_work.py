"""Records which queue entries and ticks the calling code runs inside."""

from contextvars import ContextVar

enclosing_work = ContextVar[frozenset[int]]("clusterconsensus.work", default=frozenset())
"""The ids of their leases, some of which may have ended. The blocking interface carries the value
between a thread and the event loop."""
