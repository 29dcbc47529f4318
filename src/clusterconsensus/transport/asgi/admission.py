"""Who may be connected to a listener when more come than it has places for.

A client gets its place with its first request, and keeps it as long as it goes on asking: nobody
who is at work makes room for somebody who comes. Who has neither asked nor sent anything for
``REST_SECONDS`` does, so that nobody is kept out by who is silent or slow; and before that, those
who have said nothing yet. Where no place is free, a request is answered with the reason.

Some places are never taken by clients: there is always one for a member, and for telling who comes
that there are too many.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from clusterconsensus.errors import OverloadedError
from clusterconsensus.transport.endpoint import RateLimitedLog

if TYPE_CHECKING:
    from clusterconsensus.transport.asgi.connection import HttpConnection

KEPT_PART = 8
"""Such a part of the places is not for clients."""
REST_SECONDS = 5.0
"""A client that is idle for so long, or whose request has been arriving for so long, makes room."""
LOOK_SECONDS = 0.1
"""Where nobody could make room, nobody is looked for again before this."""
MAX_UNREAD_BYTES = 128 * 1024 * 1024
"""Responses that all clients together may leave unread."""


class Admission:
    """Admission control of one listener: its connections, and who makes room.

    Arguments:
        most: How many may stand.
        is_member: Whether a request, of which the scope is given, is a member's.
    """

    def __init__(self, most: int, is_member: Callable[[Mapping[str, Any]], bool]) -> None:
        self.most = most
        self.address = ""
        """Where the listener listens."""
        self.log = RateLimitedLog()
        self.emptied = asyncio.Event()
        """Set when the last connection has ended."""
        self._is_member = is_member
        self.for_clients = most - most // KEPT_PART
        self.connections: dict[HttpConnection, None] = {}
        """Those that stand."""
        self._newcomers: dict[HttpConnection, None] = {}
        """Those that have asked nothing yet, or were refused; the oldest first."""
        self._clients: dict[HttpConnection, None] = {}
        """Those that have a client's place."""
        self._look_at = 0.0
        self._blocked: dict[HttpConnection, int] = {}
        """Buffered bytes of connections whose clients are not reading, longest blocked first."""
        self.unread_bytes = 0

    def on_blocked(self, connection: HttpConnection, size: int) -> None:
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

    def on_drained(self, connection: HttpConnection) -> None:
        """Stop counting a connection's write buffer."""
        self.unread_bytes -= self._blocked.pop(connection, 0)

    def enter(self, newest: HttpConnection) -> None:
        """A connection is made. Where there are too many another ends for it, or it for them."""
        if len(self.connections) >= self.most:
            silent = (held for held in self._newcomers if held.may_end and not held.has_news)
            leaving = next(silent, None) or self._rested(self.connections) or newest
            leaving.transport.abort()
            self.log.warn(
                self.address,
                "crowd",
                f"{self.most} connections stand, as many as max_connections and the limit of open "
                "files (ulimit -n) allow; who is silent makes room for who comes",
            )
        self.connections[newest] = self._newcomers[newest] = None

    def leave(self, connection: HttpConnection) -> None:
        """A connection has ended."""
        self.on_drained(connection)
        for where in (self.connections, self._newcomers, self._clients):
            where.pop(connection, None)
        if not self.connections:
            self.emptied.set()

    def ask(self, connection: HttpConnection) -> OverloadedError | None:
        """A request has begun. Returns why it is not taken, if there is no place for its client."""
        connection.is_member = self._is_member(connection.scope)
        if connection in self._clients:
            return None
        if not connection.is_member:
            if len(self._clients) >= self.for_clients:
                rested = self._rested(self._clients)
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

    def _rested(self, among: Iterable[HttpConnection]) -> HttpConnection | None:
        """Who makes room: the one that is idle longest, then the one whose request has been
        arriving for longest; members after all others."""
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
