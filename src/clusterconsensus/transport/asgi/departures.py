"""Notices clients that disconnect while their requests wait."""

import asyncio
import math
from contextvars import Context
from typing import Any

lazy from starlette.types import Receive

REPEAT_SECONDS = 0.5
"""The pause after a message that follows a request's body, and is no disconnect."""
SWEEP_SECONDS = 0.05
"""A request is listened to after at most this long."""


async def disconnect_of(receive: Receive) -> None:
    """Wait until a client disconnects. The body of its request must have been read."""
    while (await receive())["type"] != "http.disconnect":  # noqa: ASYNC110
        # Middleware that has read the body may return it again and again, without ever waiting.
        await asyncio.sleep(REPEAT_SECONDS)


class Departures:
    """Cancels the tasks of requests whose clients have disconnected.

    Listening needs a task, which would slow down small requests. So one timer starts those tasks,
    for the requests that are still open by then.
    """

    def __init__(self) -> None:
        self._unheard: dict[asyncio.Task[Any], Receive] = {}
        self._listeners: dict[asyncio.Task[Any], asyncio.Task[None]] = {}
        self._sweep_at = -math.inf

    def add(self, receive: Receive) -> asyncio.Task[Any]:
        """Cancel the current task if its client disconnects, until it is passed to ``remove``."""
        task = asyncio.current_task()
        assert task is not None
        self._unheard[task] = receive
        loop = task.get_loop()
        if (now := loop.time()) >= self._sweep_at:
            self._sweep_at = now + SWEEP_SECONDS
            loop.call_at(self._sweep_at, self._sweep, context=Context())
        return task

    def remove(self, task: asyncio.Task[Any]) -> None:
        """Stop listening for the client of a task."""
        if self._unheard.pop(task, None) is None:
            self._listeners.pop(task).cancel()

    def _sweep(self) -> None:
        self._sweep_at = -math.inf
        while self._unheard:
            task, receive = self._unheard.popitem()
            self._listeners[task] = task.get_loop().create_task(
                _cancel_on_disconnect(task, receive)
            )


async def _cancel_on_disconnect(task: asyncio.Task[Any], receive: Receive) -> None:
    await disconnect_of(receive)
    task.cancel()
