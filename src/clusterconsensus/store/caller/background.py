"""Marks the requests whose errors the program never sees, such as lease renewals.

A client reports a restore only once, so it must not count such a request as the report.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context

is_background = ContextVar("clusterconsensus.is_background", default=False)


@contextmanager
def background(value: bool = True) -> Iterator[None]:
    """Set ``is_background`` for a block and for the tasks that it creates."""
    previous = is_background.get()
    is_background.set(value)
    try:
        yield
    except GeneratorExit:
        # The coroutine that contains the block is being closed. The garbage collector does that in
        # an unrelated context, so make ``finally`` leave that context's value as it is.
        previous = is_background.get()
        raise
    finally:
        is_background.set(previous)


def background_context() -> Context:
    """Return a copy of the current context for a task whose errors the program does not see."""
    context = copy_context()
    context.run(is_background.set, True)
    return context
