"""Admission control: which connections a full listener keeps.

A client gets a slot with its first request, and an active client is never evicted for a new one.
Connections that have sent nothing are evicted first, then those that have been idle or slow for
``EVICTABLE_SECONDS``, so that they cannot lock others out. If no slot is free, the request is
refused with the reason.

Some slots are reserved for members, and for sending those refusals.

A line only makes its client faster. So a nearly full listener grants none, and a full one closes an
idle line, however recently it was used, before it refuses a request.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

from clusterconsensus.errors import OverloadedError
from clusterconsensus.transport.endpoint import RateLimitedLog

RESERVED_ONE_IN = 8
"""One in this many slots is not available to clients."""
LINE_SHARE = 0.75
"""Lines are granted while at most this fraction of the clients' slots is taken."""
EVICTABLE_SECONDS = 5.0
"""A client may be evicted once it has been idle, or sending one request, for this long."""
SEARCH_PAUSE_SECONDS = 0.1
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
    def may_close(self) -> bool: ...
    @property
    def has_input(self) -> bool: ...


class Admission[ConnectionT: Connection]:
    """The connections of one listener, and the choice of which to evict.

    Arguments:
        limit: The limit of open connections.
        is_member: Returns whether the request with this scope comes from a member.
    """

    def __init__(self, limit: int, is_member: Callable[[Mapping[str, Any]], bool]) -> None:
        self.limit = limit
        self.address = ""
        """The listener's address, for the log."""
        self.log = RateLimitedLog()
        self.emptied = asyncio.Event()
        """Set when the last connection has ended."""
        self._is_member = is_member
        self.client_slots = limit - limit // RESERVED_ONE_IN
        self.connections: dict[ConnectionT, None] = {}
        """All open connections."""
        self._newcomers: dict[ConnectionT, None] = {}
        """Connections without a request, or with a refused one; oldest first."""
        self._clients: dict[ConnectionT, None] = {}
        """Connections that hold a client slot."""
        self._lines: dict[ConnectionT, None] = {}
        """Those that have been upgraded, oldest first."""
        self._next_search_at = 0.0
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

    def client_slot_use(self) -> tuple[int, int]:
        """Return the number of client slots that are taken, and that of all."""
        return len(self._clients), self.client_slots

    def on_drained(self, connection: ConnectionT) -> None:
        """Stop counting a connection's write buffer."""
        self.unread_bytes -= self._blocked.pop(connection, 0)

    def enter(self, newest: ConnectionT) -> None:
        """Add a connection. If the listener is full, evict another one or drop this one."""
        if len(self.connections) >= self.limit:
            silent = (each for each in self._newcomers if each.may_close and not each.has_input)
            evicted = next(silent, None) or self._find_evictable(self.connections) or newest
            evicted.transport.abort()
            # Free its slot now: the new client's request may arrive before ``leave`` is called.
            self._clients.pop(evicted, None)
            self.log.warn(
                self.address,
                "crowd",
                f"{self.limit} connections are open, as many as max_connections and the limit of "
                "open files (ulimit -n) allow; idle ones are closed to admit new ones",
            )
        self.connections[newest] = self._newcomers[newest] = None

    def leave(self, connection: ConnectionT) -> None:
        """Remove a closed connection."""
        self.on_drained(connection)
        for group in (self.connections, self._newcomers, self._clients, self._lines):
            group.pop(connection, None)
        if not self.connections:
            self.emptied.set()

    def admit_request(self, connection: ConnectionT) -> OverloadedError | None:
        """Admit a request, or return the error if there is no slot for its client."""
        connection.is_member = self._is_member(connection.scope)
        if connection in self._clients:
            return None
        if not connection.is_member:
            if len(self._clients) >= self.client_slots:
                evicted = self._idle_line() or self._find_evictable(self._clients)
                if evicted is None:
                    refusal = OverloadedError(
                        f"{len(self._clients)} clients are connected here already: more are not "
                        "allowed by max_connections and the limit of open files (ulimit -n)"
                    )
                    self.log.warn(self.address, "clients", f"a client is refused: {refusal}")
                    return refusal
                del self._clients[evicted]
                evicted.transport.abort()
            self._clients[connection] = None
        self._newcomers.pop(connection, None)
        return None

    def admit_line(self, connection: ConnectionT) -> bool:
        """Return whether an admitted connection may become a line, and then count it as one."""
        if connection not in self._clients or len(self._clients) > LINE_SHARE * self.client_slots:
            return False
        self._lines[connection] = None
        return True

    def _idle_line(self) -> ConnectionT | None:
        return next((each for each in self._lines if each.may_close and not each.has_input), None)

    def _find_evictable(self, among: Iterable[ConnectionT]) -> ConnectionT | None:
        """Choose a connection to evict: the longest idle, then the slowest sender; members last."""
        now = next(iter(self.connections)).loop.time()
        if now < self._next_search_at:
            return None
        since = now - EVICTABLE_SECONDS
        candidates = [each for each in among if each.used_at <= since and each.may_close]
        candidates.sort(key=lambda each: (each.is_member, each.is_busy, each.used_at))
        found = next((each for each in candidates if not each.has_input), None)
        if found is None:
            self._next_search_at = now + SEARCH_PAUSE_SECONDS
        return found
