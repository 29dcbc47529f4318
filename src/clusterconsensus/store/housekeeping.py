"""What the master of a store does by itself: ending leases whose time is over, and compacting
history.

Both are proposed as ordinary changes, so every member does them at the same place of the log. Each
member notes by its own monotonic clock when a lease was renewed; a new master gives every lease
its whole time again. The proposal to end a lease names how often it was renewed, so a renewal that
comes first in the log makes it void.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Awaitable, Callable
from heapq import heapify, heappop, heappush

import msgspec

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.operations import Change, Compact, Result, RevokeLease
from clusterconsensus.store.state import StoreState

AGAIN_SECONDS = 1.0
"""How long after a failed proposal the next one is made."""

LOOK_SECONDS = 1.0
"""How often history is looked at."""

AT_ONCE = 64
"""Leases that are ended side by side."""


class HistoryRetention(msgspec.Struct, frozen=True, kw_only=True):
    """How much history a store keeps.

    Arguments:
        revisions: So many of the latest revisions can be read and watched ...
        seconds: ... for at most so long ...
        bytes: ... as long as they take no more memory than this.
    """

    revisions: int = 10_000
    seconds: float = 3600.0
    bytes: int = 64 * 1024 * 1024


class Housekeeping:
    """Runs on every member, and acts on the master.

    Arguments:
        state: This member's state.
        propose: Submits a change.
        leads: Whether this member is master.
        clock: Monotonic seconds.
        window: How much history is kept.
    """

    def __init__(
        self,
        state: StoreState,
        propose: Callable[[Change], Awaitable[Result]],
        leads: Callable[[], bool],
        clock: Callable[[], float],
        window: HistoryRetention,
    ) -> None:
        self._state = state
        state.on_lease = self.on_lease
        self._propose = propose
        self._leads = leads
        self._clock = clock
        self._window = window
        self._renewed_at: dict[int, float] = {}
        self._due: list[tuple[float, int]] = []
        """A heap of when to look at a lease, at the earliest."""
        self._led = False
        self._leases = state.leases
        """Those that ``_due`` knows; a snapshot brings others."""
        self._marks: deque[tuple[float, int]] = deque()
        """When which revision was the present one."""
        self._compacted_at = clock()
        self._changed = asyncio.Event()

    def on_lease(self, id: int) -> None:
        """A lease was granted, renewed or ended here."""
        lease = self._state.leases.get(id)
        if lease is None:
            self._renewed_at.pop(id, None)
            return
        is_new = id not in self._renewed_at
        self._renewed_at[id] = now = self._clock()
        if is_new and self._led:
            heappush(self._due, (now + lease.ttl, id))
            if self._due[0][1] == id:
                self._changed.set()

    def seconds_left(self, id: int) -> float:
        """How long a lease lives without another renewal, as far as this member can tell."""
        lease = self._state.leases.get(id)
        if lease is None:
            return 0.0
        now = self._clock()
        return max(0.0, self._renewed_at.get(id, now) + lease.ttl - now)

    def _begin(self) -> None:
        """This member leads: every lease has its whole time from now on."""
        now, self._leases = self._clock(), self._state.leases
        self._renewed_at = dict.fromkeys(self._state.leases, now)
        self._due = [(now + lease.ttl, lease.id) for lease in self._state.leases.values()]
        heapify(self._due)

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            leads = self._leads()
            if leads and not (self._led and self._leases is self._state.leases):
                self._begin()
            self._led = leads
            if leads:
                await self._end_leases()
                await self._compact()
            soonest = self._due[0][0] if leads and self._due else math.inf
            wait = min(LOOK_SECONDS, max(0.0, soonest - self._clock()))
            self._changed.clear()
            try:
                async with asyncio.timeout(wait):
                    await self._changed.wait()
            except TimeoutError:
                pass

    async def _end_leases(self) -> None:
        now = self._clock()
        over: list[RevokeLease] = []
        while self._due and self._due[0][0] <= now and len(over) < AT_ONCE:
            _, id = heappop(self._due)
            lease, renewed_at = self._state.leases.get(id), self._renewed_at.get(id)
            if lease is None or renewed_at is None:
                continue
            ends_at = renewed_at + lease.ttl
            if ends_at > now:
                heappush(self._due, (ends_at, id))
            else:
                over.append(RevokeLease(id, lease.renewals))
                heappush(self._due, (now + AGAIN_SECONDS, id))  # should this come to nothing
        await asyncio.gather(*map(self._try, over))

    async def _compact(self) -> None:
        space, now, window = self._state.space, self._clock(), self._window
        self._marks.append((now, space.revision))
        oldest = space.revision - window.revisions
        while self._marks and now - self._marks[0][0] > window.seconds:
            oldest = max(oldest, self._marks.popleft()[1])
        if space.history_bytes > window.bytes:
            oldest = max(oldest, space.revision_within(window.bytes // 2))
        # Seldom, and much at a time: each proposal is an entry of the log.
        if (
            oldest - space.compacted > window.revisions // 10
            or (oldest > space.compacted and space.history_bytes > window.bytes)
            or (oldest > space.compacted and now - self._compacted_at > window.seconds / 10)
        ):
            self._compacted_at = now
            await self._try(Compact(oldest))

    async def _try(self, change: Change) -> None:
        with contextlib.suppress(ConsensusError):  # looked at again
            await self._propose(change)
