"""Detects that a member's own copy of the store has fallen behind its acknowledged changes.

A member with a hung disk, or one that is receiving a snapshot, still forwards changes to the
master. Its waiters therefore keep their leases, while its watches miss the release that they wait
for. To avoid blocking every later waiter in the cluster, they poll the master until the member has
caught up. The responses to their renewals drive the polling, so it needs no timer.
"""

import asyncio
import contextlib
from collections.abc import Iterator

LAG_SECONDS = 1.0
"""How long an acknowledged revision may stay unapplied, and the least time between two polls."""


class LagDetector:
    """The lag of one store object. A remote client never lags, because it changes members."""

    def __init__(self) -> None:
        self.is_lagging = False
        self._awaited_revision = 0
        """An acknowledged revision that the member should apply."""
        self._awaited_since = 0.0
        """When that revision was noted, or when the waiters last polled."""
        self._waits: dict[asyncio.Timeout, None] = {}
        """The timeouts of the waiters. Expiring one makes its waiter poll the master."""

    def observe(self, acknowledged: int, applied: int, now: float) -> None:
        """Update ``is_lagging`` after a response, and make the waiters poll if the member lags.

        ``acknowledged`` is the highest acknowledged revision, and ``applied`` is the member's own.
        The member lags if it has not applied an acknowledged revision within ``LAG_SECONDS``. Tasks
        that wait for a release, as of a lock, would then miss it in the member's own copy.
        """
        if applied >= self._awaited_revision:
            self.is_lagging = False
            self._awaited_revision = acknowledged
            self._awaited_since = now
        elif now - self._awaited_since >= LAG_SECONDS:
            self.is_lagging = True
            self._awaited_since = now  # so that polls are at least ``LAG_SECONDS`` apart
            waits = self._waits
            self._waits = {}
            for timeout in waits:  # a waiter whose timeout expires polls the master
                timeout.reschedule(asyncio.get_running_loop().time())

    @contextlib.contextmanager
    def expiring(self, timeout: asyncio.Timeout) -> Iterator[None]:
        """Make an active timeout expire when it is time to poll."""
        self._waits[timeout] = None
        try:
            yield
        finally:
            self._waits.pop(timeout, None)
