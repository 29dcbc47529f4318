"""A participant's events, readable from any thread."""

import asyncio
from collections import deque
from typing import Any, Self

from clusterconsensus.runtime import events as runtime
from clusterconsensus.runtime.status import ParticipantEvent
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.threads import check_timeout


class EventStream:
    """A blocking iterator over the events since ``events()``, until the participant stops.

    A reader that lags too far loses the oldest events and receives their count, so an unread stream
    uses bounded memory. ``close`` ends the stream from any thread.
    """

    def __init__(self, bridge: Bridge[Any], stream: runtime.EventStream) -> None:
        self._bridge = bridge
        self._stream = stream
        self._reading = asyncio.Lock()
        self._fetched: deque[ParticipantEvent] = deque()
        """Keeps an event whose reader was interrupted."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ParticipantEvent:
        return self.next()

    def next(self, timeout: float | None = None) -> ParticipantEvent:
        """Wait for the next event and return it.

        Raises:
            TimeoutError: no event arrived within ``timeout`` seconds. The stream stays open.
            StopIteration: the stream has ended.
        """
        check_timeout(timeout)
        while self._bridge.call(lambda: self._fetch(timeout)):
            try:
                return self._fetched.popleft()
            except IndexError:  # another thread took it
                continue
        raise StopIteration

    async def _fetch(self, timeout: float | None) -> bool:
        async with asyncio.timeout(timeout), self._reading:
            if not self._fetched:
                event = await anext(self._stream, None)
                if event is None:
                    return False
                self._fetched.append(event)
            return True

    def close(self) -> None:
        """End the stream. Idempotent."""
        self._bridge.call(self._stream.aclose)
