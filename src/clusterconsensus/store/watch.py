"""WatchStream: every change of a range from a revision on, none left out and none twice.

A watch gets whole revisions. It begins with what history still holds and goes on with what is
applied; a reader that is too slow to take that as it comes reads history again, until history no
longer reaches back that far: then it is told so.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from weakref import WeakSet

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.errors import CompactedError
from clusterconsensus.store.keyspace import EVENT_BYTES, Keyspace, Revision
from clusterconsensus.store.operations import Event, FollowResult

MAX_WAITING_REVISIONS = 256
"""Revisions that wait for one reader; beyond it history is read again."""

MAX_EMPTY_KEYS = 64
"""Keys whose watches were left without a word, before they are looked for."""

GATHERED_BYTES = 1024 * 1024
"""Of events that are handed over at once."""


class Watch:
    """An asynchronous iterator of ``(revision, events)``."""

    def __init__(
        self,
        space: Callable[[], Keyspace],
        first: bytes,
        end: bytes | None,
        revision: int,
        on_close: Callable[[Watch], None],
        max_waiting: int = MAX_WAITING_REVISIONS,
    ) -> None:
        self.first = first
        self.end = end
        self.next_revision = revision
        """The revision from which on everything is still to be told."""
        self._space = space
        self._on_close = on_close
        self._max_waiting = max_waiting
        self._waiting: deque[Revision] = deque()
        self._behind = True
        """Whether history has to be read after what waits."""
        self._error: ConsensusError | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._arrived = asyncio.Event()

    def put(self, revision: int, events: tuple[Event, ...]) -> None:
        """Events of the range were applied."""
        if revision < self.next_revision:
            return
        if len(self._waiting) >= self._max_waiting:
            self._behind = True
        if not self._behind:
            self._waiting.append((revision, events))
        self._arrived.set()

    def fall_behind(self) -> None:
        """A snapshot has replaced the state, maybe in another thread: what was missed is in its
        history."""
        self._behind = True
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._arrived.set)

    def fail(self, error: ConsensusError) -> None:
        """Nothing more will come."""
        self._error = error
        self._arrived.set()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Revision:
        """The next revision in which something of the range changed.

        Raises:
            CompactedError: history no longer holds it; read the range and watch again from there.
        """
        self._loop = asyncio.get_running_loop()
        while True:
            if self._behind and not self._waiting:
                self._read_history()
            if self._waiting:
                found = self._waiting.popleft()
                self.next_revision = found[0] + 1
                return found
            if self._error is not None:
                self._on_close(self)
                raise self._error
            self._arrived.clear()
            await self._arrived.wait()

    async def gather(self, seconds: float) -> FollowResult:
        """Wait for something, give all that is there then, up to ``GATHERED_BYTES``, and end.

        Raises:
            CompactedError: as above.
        """
        found: list[Revision] = []
        size = 0
        try:
            async with asyncio.timeout(seconds):
                found.append(await anext(self))
        except TimeoutError:
            pass
        finally:
            self._on_close(self)
        while self._waiting and size < GATHERED_BYTES:
            found.append(self._waiting.popleft())
            self.next_revision = found[-1][0] + 1
            size += sum(EVENT_BYTES + len(event.kv.value) for event in found[-1][1])
        if not found and not self._behind:  # nothing up to the present revision
            self.next_revision = max(self.next_revision, self._space().revision + 1)
        return FollowResult(self.next_revision, tuple(found))

    def _read_history(self) -> None:
        space = self._space()
        if self.next_revision < space.compacted:
            self._on_close(self)
            raise CompactedError(
                f"revision {self.next_revision} is compacted; the oldest is {space.compacted}"
            )
        for revision, events in space.since(self.next_revision):
            found = events_in(events, self.first, self.end)
            if found:
                self._waiting.append((revision, found))
                if len(self._waiting) == self._max_waiting:
                    return
        self._behind = False

    async def aclose(self) -> None:
        """Watch no more."""
        self._on_close(self)
        self.fail(ParticipantClosedError("the watch is closed"))


def events_in(events: tuple[Event, ...], first: bytes, end: bytes | None) -> tuple[Event, ...]:
    """Those of a range."""
    if len(events) == 1:
        key = events[0].kv.key
        return events if key >= first and (end is None or key < end) else ()
    return tuple(
        event for event in events if event.kv.key >= first and (end is None or event.kv.key < end)
    )


class WatchHub:
    """Hands what is applied to everybody who watches it."""

    def __init__(self, space: Callable[[], Keyspace]) -> None:
        self.max_waiting = MAX_WAITING_REVISIONS
        """Of each watch that is opened."""
        self._space = space
        self._by_key: dict[bytes, WeakSet[Watch]] = {}
        """Those that watch one key only. Nobody else holds a watch that its reader has left."""
        self._most_keys = MAX_EMPTY_KEYS
        self._ranges: WeakSet[Watch] = WeakSet()
        self._closed: ConsensusError | None = None

    def __len__(self) -> int:
        return len(self._ranges) + sum(map(len, self._by_key.values()))

    def open(self, first: bytes, end: bytes | None, revision: int) -> Watch:
        """Watch a range from a revision on, past or future; 0 begins with the next one."""
        since = revision or self._space().revision + 1
        watch = Watch(self._space, first, end, since, self._forget, self.max_waiting)
        if self._closed is not None:
            watch.fail(self._closed)
        elif end == first + b"\0":
            self._by_key.setdefault(first, WeakSet()).add(watch)
            if len(self._by_key) > self._most_keys:
                self._by_key = {key: held for key, held in self._by_key.items() if held}
                self._most_keys = 2 * len(self._by_key) + MAX_EMPTY_KEYS
        else:
            self._ranges.add(watch)
        return watch

    def _forget(self, watch: Watch) -> None:
        self._ranges.discard(watch)
        held = self._by_key.get(watch.first)
        if held is not None:
            held.discard(watch)
            if not held:
                del self._by_key[watch.first]

    def on_revision(self, made: Revision) -> None:
        """A revision was applied here."""
        revision, events = made
        if self._by_key:
            for event in events:
                for watch in tuple(self._by_key.get(event.kv.key, ())):
                    watch.put(revision, events_in(events, watch.first, watch.end))
        for watch in tuple(self._ranges) if self._ranges else ():
            found = events_in(events, watch.first, watch.end)
            if found:
                watch.put(revision, found)

    def on_installed(self) -> None:
        """A snapshot has replaced the state."""
        for watch in (*self._ranges, *(each for held in self._by_key.values() for each in held)):
            watch.fall_behind()

    def close(self, error: ConsensusError) -> None:
        """End every watch."""
        self._closed = error
        for watch in (*self._ranges, *(each for held in self._by_key.values() for each in held)):
            watch.fail(error)
