"""The large results that clients are still receiving from this member (X7).

Above ``max_session_bytes``, the master closes idle sessions. It cannot see that a client is
fetching a result from another member, and may have to repeat its request. So that member keeps the
session in use, by logging an empty batch under a number that no client uses.
"""

import asyncio
from contextlib import suppress
from contextvars import Context
from typing import NamedTuple

from clusterconsensus.errors import OverloadedError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.requests.client_requests import ClientRequests
from clusterconsensus.util.clock import duration_clock

MAX_BYTES = 512 * 1024 * 1024
"""The results that may wait for their connections. One client's calls return less at a time."""
RENEW_SECONDS = 2.0
"""A session that was last used this long ago is used again, while its client is fetching."""
RENEWAL_NUMBER = 0


class Fetch(NamedTuple):
    """One result that a client is receiving."""

    session: int
    """Its session's number in the session table; 0 if it has none."""
    size_bytes: int


class Fetches:
    """The fetches at one running member."""

    def __init__(self, host: Host, requests: ClientRequests) -> None:
        self._host = host
        self._requests = requests
        self._loop = asyncio.get_running_loop()
        self._clock = duration_clock(self._loop)  # the clock that stamps a session's ``used_at``
        self._count_by_session: dict[int, int] = {}
        self._size_bytes = 0
        self._has_timer = False

    def has_room(self, size_bytes: int) -> bool:
        """Return whether a further result may wait in memory until its connection takes it."""
        return self._size_bytes + size_bytes <= MAX_BYTES

    def begin(self, session: int, size_bytes: int) -> Fetch:
        """Count a result, and keep its session open until ``end`` is called."""
        self._size_bytes += size_bytes
        self._count_by_session[session] = self._count_by_session.get(session, 0) + 1
        if not self._has_timer:
            self._has_timer = True
            self._loop.call_soon(self._renew_all, context=Context())
        return Fetch(session, size_bytes)

    def end(self, fetch: Fetch) -> None:
        """Note that the connection has taken a result, or is closed."""
        self._size_bytes -= fetch.size_bytes
        self._count_by_session[fetch.session] -= 1

    def _renew_all(self) -> None:
        """Renew the sessions that have had a fetch since the previous call."""
        sessions = self._count_by_session
        self._has_timer = bool(sessions) and self._host.serving
        if self._has_timer:
            self._count_by_session = {each: count for each, count in sessions.items() if count}
            self._loop.call_later(RENEW_SECONDS / 2, self._renew_all)
            for session in sessions:
                self._renew(session)

    def _renew(self, number: int) -> None:
        session = self._host.parts.applier.sessions.get(number)
        if session is None or self._clock() < session.used_at + RENEW_SECONDS:
            return
        if not self._requests.is_pending(number, RENEWAL_NUMBER):
            with suppress(OverloadedError):
                outcome = self._requests.submit(number, RENEWAL_NUMBER, [], 0, None)
                outcome.add_done_callback(asyncio.Future.exception)  # only its entry matters
