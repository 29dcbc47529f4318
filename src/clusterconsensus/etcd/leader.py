"""Ends calls that have waited too long for a leader."""

import asyncio
import math
from collections.abc import Callable

CHECK_SECONDS = 0.125


class LeaderMonitor:
    """Measures the time without a leader, with one timer for all calls."""

    def __init__(self, has_leader: Callable[[], bool]) -> None:
        self._has_leader = has_leader
        self._waiters: dict[Callable[[], None], tuple[float, float]] = {}
        """The start time and the allowed seconds of each callback."""
        self._leaderless_since = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def add(self, callback: Callable[[], None], seconds: float) -> None:
        """Call back once if there is no leader for ``seconds`` in a row, from now on."""
        loop = asyncio.get_running_loop()
        self._waiters[callback] = (loop.time(), seconds)
        if self._timer is None:
            self._leaderless_since = math.inf
            self._timer = loop.call_later(CHECK_SECONDS, self._check)

    def discard(self, callback: Callable[[], None]) -> None:
        """Remove a callback if it is still registered."""
        self._waiters.pop(callback, None)

    def _check(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CHECK_SECONDS, self._check) if self._waiters else None
        if self._has_leader():
            self._leaderless_since = math.inf
            return
        now = loop.time()
        self._leaderless_since = min(self._leaderless_since, now)
        for callback, (started, seconds) in tuple(self._waiters.items()):
            if now - max(started, self._leaderless_since) >= seconds:
                self.discard(callback)
                callback()
