"""Delivery of events to the application's event handler and to ``events()`` streams."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from clusterconsensus.calls import outcomes
from clusterconsensus.errors import ApplyError
from clusterconsensus.runtime.callbacks import Callbacks
from clusterconsensus.runtime.kinds import kind_of
from clusterconsensus.runtime.status import (
    BecameMaster,
    Committed,
    EventHandler,
    LostMaster,
    ParticipantEvent,
    Trouble,
)


class EventStream:
    """An asynchronous iterator over a participant's events, in order.

    A reader that lags too far loses the oldest events; a ``Trouble`` event reports how many. The
    stream ends when the participant stops, on ``aclose``, or when its last reference is dropped, as
    after a ``break`` from ``async for``.
    """

    def __init__(
        self,
        limit: int,
        commits: bool,
        on_close: Callable[[EventStream], None],
        check: Callable[[], None],
    ) -> None:
        self.commits = commits
        """Whether the stream includes ``Committed`` events."""
        self._check_reader = check
        """Called before each wait; raises if the reader is in the wrong event loop or process."""
        self._events: deque[ParticipantEvent] = deque(maxlen=limit)
        self.arrived = asyncio.Event()
        """Set to wake the reader when an event arrives or the stream ends."""
        self._on_close = on_close
        self._ended = False
        self._dropped = 0
        """The number of dropped events that the reader has not been notified of."""

    def put(self, event: ParticipantEvent) -> None:
        """Add an event."""
        self._dropped += len(self._events) == self._events.maxlen
        self._events.append(event)
        self.arrived.set()

    def end(self) -> None:
        """End the stream after the buffered events."""
        self._ended = True
        self.arrived.set()

    def __aiter__(self) -> EventStream:
        return self

    async def __anext__(self) -> ParticipantEvent:
        """Wait for the next event. If events were dropped, return a ``Trouble`` event first."""
        while not self._events:
            if self._ended:
                raise StopAsyncIteration
            self._check_reader()
            self.arrived.clear()
            await self.arrived.wait()
        if self._dropped:
            detail = f"{self._dropped} events were dropped: their reader was too slow (max_events)"
            self._dropped = 0
            return Trouble("events_dropped", detail)
        return self._events.popleft()

    async def aclose(self) -> None:
        """Unsubscribe from further events. Idempotent."""
        self.end()
        self._on_close(self)


class EventPublisher:
    """Dispatcher of events to the event handler and all open streams.

    Arguments:
        handler: The application's handler, called in event order on the event loop.
        decode_result: The codec's function for decoding results.
        max_events: The buffer size of each stream, and of the handler.
        state: The state machine.
    """

    def __init__(
        self,
        handler: EventHandler,
        decode_result: Callable[[bytes], Any],
        max_events: int,
        state: object = None,
    ) -> None:
        self._handler = handler
        self.callbacks = Callbacks(max_events)
        self._kind = kind_of(state)
        self._decode_result = decode_result
        self._max_events = max_events
        self._streams: WeakKeyDictionary[EventStream, asyncio.Event] = WeakKeyDictionary()
        """Maps each open stream to the ``asyncio.Event`` that wakes its reader.

        The keys are weak, so that an abandoned stream disappears. A stream with a waiting reader
        must stay, but asyncio holds tasks only weakly. The value therefore keeps the waiting task
        alive, and the task keeps its stream alive.
        """
        self._handles_commits = type(handler).on_commit is not EventHandler.on_commit
        """Whether the handler overrides ``on_commit``."""
        self.collect: Callable[[bool], None] = lambda wanted: None
        """Tells the applier whether to keep changes and results for ``publish_commit``. The
        participant sets this callback.
        """

    @property
    def wants_commits(self) -> bool:
        """Whether the handler or any stream subscribes to commits."""
        return self._handles_commits or any(stream.commits for stream in self._streams)

    def open(self, commits: bool, check: Callable[[], None]) -> EventStream:
        """Return a new stream that receives all future events.

        Arguments:
            commits: Whether to include ``Committed`` events.
            check: Raises if the reader waits in the wrong event loop or process.
        """
        stream = EventStream(self._max_events, commits, self._forget, check)
        self._streams[stream] = stream.arrived
        self.collect(self.wants_commits)
        return stream

    def _forget(self, stream: EventStream) -> None:
        if self._streams.pop(stream, None) is not None:
            self.collect(self.wants_commits)

    def publish(self, event: ParticipantEvent) -> None:
        """Deliver one event. Exceptions from the handler propagate to the caller."""
        for stream in self._streams:
            stream.put(event)
        if isinstance(event, BecameMaster):
            self.callbacks.call(self._handler.on_become_master)
        elif isinstance(event, LostMaster):
            self.callbacks.call(self._handler.on_lose_master)

    def publish_commit(self, sequence: int, changes: list[Any], encoded: list[bytes]) -> None:
        """Deliver the changes and decoded results of one entry to the streams and the handler.

        A failed change has its ``ApplyError`` in place of a result.
        """
        changes = list(map(self._kind.as_event, changes))
        results: list[Any] = []
        for outcome in encoded:
            try:
                results.append(outcomes.unpack(outcome, self._decode_result))
            except ApplyError as error:
                results.append(error)
        commit_streams = [stream for stream in self._streams if stream.commits]
        for stream in commit_streams:
            stream.put(Committed(sequence, changes, results))
        self.callbacks.call(self._handler.on_commit, sequence, changes, results)
        if not commit_streams:
            # The last such stream may have been dropped without ``aclose``. So tell the applier to
            # collect changes and results from now on only if the handler wants them.
            self.collect(self._handles_commits)

    def end(self) -> None:
        """End all streams because the participant has stopped."""
        for stream in self._streams:
            stream.end()
