"""Admission control: which connections a full listener keeps.

A client gets a slot with its first request, and an active client is never evicted for a new one.
Connections that have sent nothing are evicted first, then those that have been idle or slow for
``REST_SECONDS``, so that they cannot lock others out. If no slot is free, the request is refused
with the reason.

Some slots are reserved for members, and for sending those refusals.

A line only makes its client faster. So a nearly full listener grants none, and a full one closes an
idle line, however recently it was used, before it refuses a request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Generic, Protocol, TypeVar

from clusterconsensus.errors import OverloadedError
from clusterconsensus.transport.endpoint import RateLimitedLog

KEPT_PART = 8
"""One in this many slots is not available to clients."""
LINE_PART = 0.75
"""Lines are granted while at most this fraction of the clients' slots is taken."""
REST_SECONDS = 5.0
"""A client may be evicted once it has been idle, or sending one request, for this long."""
LOOK_SECONDS = 0.1
"""The pause after a search that found no connection to evict."""
MAX_UNREAD_BYTES = 128 * 1024 * 1024
"""Responses that all clients together may leave unread."""


class Connection(Protocol):
    """The part of ``connection.HttpConnection`` that admission control uses."""

    loop: asyncio.AbstractEventLoop
    transport: asyncio.Transport
    scope: Any
    used_at: float
    is_member: bool

    @property
    def is_busy(self) -> bool: ...
    @property
    def may_end(self) -> bool: ...
    @property
    def has_news(self) -> bool: ...


ConnectionT = TypeVar("ConnectionT", bound=Connection)


class Admission(Generic[ConnectionT]):
    """The connections of one listener, and the choice of which to evict.

    Arguments:
        most: The limit of open connections.
        is_member: Returns whether the request with this scope comes from a member.
    """

    def __init__(self, most: int, is_member: Callable[[Mapping[str, Any]], bool]) -> None:
        self.most = most
        self.address = ""
        """The listener's address, for the log."""
        self.log = RateLimitedLog()
        self.emptied = asyncio.Event()
        """Set when the last connection has ended."""
        self._is_member = is_member
        self.for_clients = most - most // KEPT_PART
        self.connections: dict[ConnectionT, None] = {}
        """All open connections."""
        self._newcomers: dict[ConnectionT, None] = {}
        """Connections without a request, or with a refused one; oldest first."""
        self._clients: dict[ConnectionT, None] = {}
        """Connections that hold a client slot."""
        self._lines: dict[ConnectionT, None] = {}
        """Those that have been upgraded, oldest first."""
        self._look_at = 0.0
        self._blocked: dict[ConnectionT, int] = {}
        """Buffered bytes of connections whose clients are not reading, longest blocked first."""
        self.unread_bytes = 0

    def on_blocked(self, connection: ConnectionT, size: int) -> None:
        """Count a full write buffer. Above the budget, drop the clients that stalled first."""
        self.on_drained(connection)
        while self._blocked and self.unread_bytes + size > MAX_UNREAD_BYTES:
            stalled = next(iter(self._blocked))
            self.on_drained(stalled)
            stalled.transport.abort()
            self.log.warn(
                self.address,
                "unread",
                f"dropped a client that is not reading: unread responses exceed {MAX_UNREAD_BYTES} "
                "bytes",
            )
        self._blocked[connection] = size
        self.unread_bytes += size

    def has_spare_room(self, size: int) -> bool:
        """Return whether a response would leave half of the budget for unread responses free."""
        return self.unread_bytes + size <= MAX_UNREAD_BYTES // 2

    def on_drained(self, connection: ConnectionT) -> None:
        """Stop counting a connection's write buffer."""
        self.unread_bytes -= self._blocked.pop(connection, 0)

    def enter(self, newest: ConnectionT) -> None:
        """Add a connection. If the listener is full, evict another one or drop this one."""
        if len(self.connections) >= self.most:
            silent = (held for held in self._newcomers if held.may_end and not held.has_news)
            leaving = next(silent, None) or self._rested(self.connections) or newest
            leaving.transport.abort()
            # Free its slot now: the new client's request may arrive before ``leave`` is called.
            self._clients.pop(leaving, None)
            self.log.warn(
                self.address,
                "crowd",
                f"{self.most} connections are open, as many as max_connections and the limit of "
                "open files (ulimit -n) allow; idle ones are closed to admit new ones",
            )
        self.connections[newest] = self._newcomers[newest] = None

    def leave(self, connection: ConnectionT) -> None:
        """Remove a closed connection."""
        self.on_drained(connection)
        for where in (self.connections, self._newcomers, self._clients, self._lines):
            where.pop(connection, None)
        if not self.connections:
            self.emptied.set()

    def ask(self, connection: ConnectionT) -> OverloadedError | None:
        """Admit a request, or return the error if there is no slot for its client."""
        connection.is_member = self._is_member(connection.scope)
        if connection in self._clients:
            return None
        if not connection.is_member:
            if len(self._clients) >= self.for_clients:
                rested = self._idle_line() or self._rested(self._clients)
                if rested is None:
                    refusal = OverloadedError(
                        f"{len(self._clients)} clients are connected here already: more are not "
                        "allowed by max_connections and the limit of open files (ulimit -n)"
                    )
                    self.log.warn(self.address, "clients", f"a client is refused: {refusal}")
                    return refusal
                del self._clients[rested]
                rested.transport.abort()
            self._clients[connection] = None
        self._newcomers.pop(connection, None)
        return None

    def admit_line(self, connection: ConnectionT) -> bool:
        """Return whether an admitted connection may become a line, and then count it as one."""
        if connection not in self._clients or len(self._clients) > LINE_PART * self.for_clients:
            return False
        self._lines[connection] = None
        return True

    def _idle_line(self) -> ConnectionT | None:
        return next((held for held in self._lines if held.may_end and not held.has_news), None)

    def _rested(self, among: Iterable[ConnectionT]) -> ConnectionT | None:
        """Choose a connection to evict: the longest idle, then the slowest sender; members last."""
        now = next(iter(self.connections)).loop.time()
        if now < self._look_at:
            return None
        since = now - REST_SECONDS
        free = [held for held in among if held.used_at <= since and held.may_end]
        free.sort(key=lambda held: (held.is_member, held.is_busy, held.used_at))
        found = next((held for held in free if not held.has_news), None)
        if found is None:
            self._look_at = now + LOOK_SECONDS
        return found
