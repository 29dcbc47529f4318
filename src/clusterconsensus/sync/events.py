"""Hearing in any thread what happens to a participant."""

from __future__ import annotations

import threading
from typing import Self

from clusterconsensus.runtime import events as runtime
from clusterconsensus.runtime.status import ParticipantEvent
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.call_queue import Call


class EventStream:
    """What happened since ``events()`` was called, in order; ends when the participant stops.

    An iterator that blocks until something happens. A reader that falls too far behind loses the
    oldest events and is told how many. Leaving it unread costs no more than its limit; ``close``,
    from any thread, ends it.
    """

    def __init__(self, bridge: Bridge, stream: runtime.EventStream) -> None:
        self._bridge = bridge
        self._stream = stream
        self._reading = threading.Lock()
        self._next: Call[ParticipantEvent | None] | None = None
        """The event that is being waited for; whoever waited may have been interrupted."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ParticipantEvent:
        with self._reading:
            if self._next is None:
                self._next = self._bridge.begin(self._read)
            event = self._bridge.wait(self._next)
            self._next = None
        if event is None:
            raise StopIteration
        return event

    async def _read(self) -> ParticipantEvent | None:
        return await anext(self._stream, None)

    def close(self) -> None:
        """Hear no more. Safe to repeat."""
        self._bridge.call(self._stream.aclose)
