"""Lets one coroutine serve blocking and async stores, in an event loop or in a job's thread.

The coroutine passes each call of its store through ``StoreCalls.done``. In an event loop, that
awaits the call. In a thread it blocks, so the coroutine never suspends, and ``drive`` runs it.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any, cast

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.sync.wrapper import BlockingWrapper, StoreLoop
from clusterconsensus.util.affinity import is_in_event_loop

type Work[ValueT] = Coroutine[Any, Any, ValueT]


def drive[ValueT](work: Work[ValueT]) -> ValueT:
    """Run a coroutine that never suspends, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        return cast(ValueT, end.value)
    raise RuntimeError("a task's step was suspended outside an event loop")


async def _collect_error[ValueT](call: Work[ValueT], errors: list[Exception]) -> ValueT | None:
    """Await a call without raising, because error trackers report each task that raises."""
    try:
        return await call
    except Exception as error:
        errors.append(error)
        return None


class StoreCalls:
    """The calls of one store. A thread can use an async store only if ``loop`` is its loop."""

    def __init__(self, store: Any, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self.store: BaseStore = store
        """A blocking or an async store. It is typed as async, since both have the same methods."""
        self.is_blocking = isinstance(store, BlockingWrapper)
        self._loop = loop

    async def done[ValueT](self, call: Work[ValueT]) -> ValueT:
        """Return the result of a call of the store, or of one of its recipes."""
        if self.is_blocking:
            return cast(ValueT, call)  # a blocking store has already returned the result
        if is_in_event_loop():
            return await call
        if self._loop is None or not self._loop.is_running():
            call.close()
            raise ParticipantClosedError("the event loop of the store has ended")
        errors: list[Exception] = []
        result = asyncio.run_coroutine_threadsafe(_collect_error(call, errors), self._loop).result()
        if errors:
            raise errors.pop()
        return cast(ValueT, result)

    async def in_loop[ValueT](self, work: Callable[[BaseStore], Work[ValueT]]) -> ValueT:
        """Call a coroutine function with the async store, in the event loop of that store."""
        store: Any = self.store
        if self.is_blocking:
            return StoreLoop(store).wait_for(work)
        return await self.done(work(store))

    async def pause(self, seconds: float) -> None:
        """Sleep, without blocking an event loop."""
        if is_in_event_loop():
            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)  # noqa: ASYNC251 - this thread has no event loop
