"""Awaits a coroutine in another context, without the cost and the suspension of a task."""

import types
from collections.abc import Coroutine, Generator
from contextvars import Context
from typing import cast


@types.coroutine
def in_context[ResultT](
    context: Context, work: Coroutine[object, None, ResultT]
) -> Generator[object, None, ResultT]:
    """Run each step of a coroutine in a context, and return its result."""
    try:
        awaited = context.run(work.send, None)
        while True:
            try:
                yield awaited
            except BaseException as error:  # such as a cancellation
                awaited = context.run(work.throw, error)
            else:
                awaited = context.run(work.send, None)
    except StopIteration as stop:
        return cast(ResultT, stop.value)
