"""The watches of a ``StoreClient``: the position and the unread events of each.

The position is the only state that a watch needs to resume at any member, without a gap or a
repetition. A watch is subscribed at its first read. If its reader falls behind it is unsubscribed
until the reader catches up, so it delays no other watch and its memory is bounded.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from copy import copy
from typing import Self

from clusterconsensus.errors import (
    ConsensusError,
    OverloadedError,
    ParticipantClosedError,
    ReadFailedError,
)
from clusterconsensus.store import wire
from clusterconsensus.store.closing import AsyncClosing
from clusterconsensus.store.model.operations import Event, Range

Revision = tuple[int, tuple[Event, ...]]

MAX_UNREAD_BYTES = 4 * 1024 * 1024
"""Events that one watch buffers for its reader."""


class Cursor:
    """The state of one watch. It does not keep the reader's ``RemoteWatch`` alive."""

    __slots__ = (
        "changed",
        "error",
        "id",
        "keys",
        "next",
        "on_current",
        "outage",
        "unread",
        "unread_bytes",
    )

    def __init__(self, keys: Range) -> None:
        self.keys = keys
        self.next = keys.revision
        """The first revision that has not been received; 0 until the start is known."""
        self.id = 0
        """The id of its subscription, or 0. Ids are never reused, so late frames are ignored."""
        self.unread: deque[tuple[Revision, int]] = deque()
        """The revisions that the reader has not taken, each with its size in bytes."""
        self.unread_bytes = 0
        self.error: ConsensusError | None = None
        """Why the watch has ended."""
        self.outage: ConsensusError | None = None
        """An error to raise once, after which the watch continues."""
        self.changed = asyncio.Event()
        """Set to wake the reader."""
        self.on_current: Callable[[int, float], None] | None = None
        """Called at heartbeats with a revision up to which the reader has all events, and a time
        before which no later revision was acknowledged."""


class Subscriptions:
    """The watches that want events, and the changes to them that the member has not been sent.

    Arguments:
        on_added: Called after each new subscription.
    """

    def __init__(self, on_added: Callable[[], None]) -> None:
        self.active: dict[int, Cursor] = {}
        """The subscribed watches, by id."""
        self.added: dict[int, Cursor] = {}
        """The active watches that the member has not been sent yet."""
        self.removed: list[int] = []
        """The ids of the unsubscribed watches that the member still has."""
        self.reporting: dict[int, Cursor] = {}
        """The active watches that want to be told of heartbeats."""
        self.abandoned: deque[Cursor] = deque()
        """The watches that were garbage-collected without a close. Any thread may append."""
        self._on_added = on_added
        self._last_id = 0

    def add(self, cursor: Cursor) -> None:
        """Subscribe a watch at its position."""
        self.remove_abandoned()
        if len(self.active) >= wire.MAX_WATCHES:
            raise OverloadedError(
                f"this client has reached its limit of {wire.MAX_WATCHES} watches"
            )
        self._last_id += 1
        cursor.id = self._last_id
        self.active[cursor.id] = cursor
        self.added[cursor.id] = cursor
        if cursor.on_current is not None:
            self.reporting[cursor.id] = cursor
        self._on_added()

    def remove(self, cursor: Cursor) -> None:
        """Unsubscribe a watch, if it is subscribed."""
        id = cursor.id
        cursor.id = 0
        self.reporting.pop(id, None)
        if self.active.pop(id, None) is not None and self.added.pop(id, None) is None:
            self.removed.append(id)

    def remove_abandoned(self) -> None:
        """Unsubscribe the watches that were dropped without being closed."""
        while self.abandoned:
            self.remove(self.abandoned.popleft())

    def deliver(self, id: int, revision: int, events: tuple[Event, ...]) -> None:
        """Queue the events of one revision for a watch, unless it has ended or has had them."""
        cursor = self.active.get(id)
        if cursor is None or revision < cursor.next:
            return
        size = sum(map(wire.event_bytes, events))
        cursor.unread.append(((revision, events), size))
        cursor.unread_bytes += size
        cursor.next = revision + 1
        cursor.changed.set()
        if cursor.unread_bytes >= MAX_UNREAD_BYTES:
            # The reader has fallen behind. It subscribes again once it has read these events.
            self.remove(cursor)

    def advance(self, revision: int, last_id: int) -> None:
        """Record that the watches up to an id have received everything up to a revision.

        A quiet watch can then resume although the history since its last event was compacted.
        """
        for id, cursor in self.active.items():
            if id <= last_id and cursor.next <= revision:
                cursor.next = revision + 1

    def confirm(self, revision: int, last_id: int, current_at: float) -> None:
        """Report a heartbeat to the watches up to an id, unless they have unread events."""
        for id, cursor in self.reporting.items():
            if id <= last_id and not cursor.unread and cursor.on_current is not None:
                cursor.on_current(revision, current_at)

    def end(self, cursor: Cursor, error: ConsensusError) -> None:
        """End a watch. Its reader gets the unread events first."""
        self.remove(cursor)
        cursor.error = error
        cursor.changed.set()

    def end_all(self, error: ConsensusError) -> None:
        """End all subscribed watches."""
        for cursor in tuple(self.active.values()):
            self.end(cursor, error)

    def report_outage(self, error: ConsensusError | None) -> None:
        """Raise an error once in each reader, or withdraw it from those that have not seen it."""
        for cursor in self.active.values():
            cursor.outage = error
            cursor.changed.set()


class RemoteWatch(AsyncClosing):
    """An asynchronous iterator of ``(revision, events)``. A cancelled read loses nothing.

    Arguments:
        keys: The range, and the first revision; 0 for the next one.
        find_start: Returns a task that finds the store's next revision.
        check: Raises if the client cannot be used here and now.
    """

    def __init__(
        self,
        subscriptions: Subscriptions,
        keys: Range,
        find_start: Callable[[], asyncio.Future[int]],
        check: Callable[[], None],
    ) -> None:
        self.entry_timeout: float | None = None
        """How many seconds ``async with`` waits for the start; None for no limit."""
        self._subscriptions = subscriptions
        self._cursor = Cursor(keys)
        self._find_start = find_start
        """Returns a task that reads the store's next revision."""
        self._check_client_usable = check
        self._start_read: asyncio.Future[int] | None = None
        """The task that finds the first revision; None once that is known."""
        if not keys.revision:  # 0 means that the watch starts at the store's next revision
            self._request_start()

    def _request_start(self) -> None:
        """Begin to find the first revision, and wake the reader when that has ended."""
        changed = self._cursor.changed
        self._start_read = self._find_start()
        self._start_read.add_done_callback(lambda _: changed.set())

    def report_currency(self, on_current: Callable[[int, float], None]) -> None:
        """See ``HeartbeatWatch``."""
        self._cursor.on_current = on_current

    def __del__(self) -> None:
        if self._cursor.id:
            self._subscriptions.abandoned.append(self._cursor)

    async def __aenter__(self) -> Self:
        """Wait until the watch's first revision is known, for at most ``entry_timeout``.

        A failure or a timeout is not raised here, but by the first read.
        """
        if self._start_read is not None:
            self._check_client_usable()
            done, _ = await asyncio.wait([self._start_read], timeout=self.entry_timeout)
            if not done:
                self._cursor.outage = ReadFailedError(
                    f"the watch did not start within {self.entry_timeout:g} s; it may miss writes"
                )
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Revision:
        """Return the next revision with its events. Subscribe first, if that is necessary."""
        cursor = self._cursor
        while not cursor.unread:
            # An error ends the watch, whereas an outage is raised only once.
            error = cursor.error or cursor.outage
            cursor.outage = None
            if error is not None:
                raise copy(error)
            self._check_client_usable()
            # A watch without a given revision reads the store's next one first. Use that result
            # once it has arrived.
            if self._start_read is not None and self._start_read.done():
                start = self._start_read
                self._start_read = None
                if (failure := start.exception()) is not None:
                    self._request_start()  # for the next read
                    raise copy(failure)
                cursor.next = start.result()
            # The watch is not subscribed before its first read, or after its reader fell behind.
            if self._start_read is None and not cursor.id:
                self._subscriptions.add(cursor)
            cursor.changed.clear()
            await cursor.changed.wait()
        revision, size = cursor.unread.popleft()
        cursor.unread_bytes -= size
        return revision

    async def aclose(self) -> None:
        """End the watch, without waiting for the network."""
        self._cursor.unread.clear()
        self._subscriptions.end(self._cursor, ParticipantClosedError("the watch is closed"))
