"""Finds the entry that kills its process, by running suspects one at a time.

When a process dies, its entries are delivered again, and those deliveries do not count towards
``max_tries``. An entry that has lost two consumers is a *suspect*, and gets a *window* of fixed
length. No other entry or tick starts in that window. The suspect waits for the running ones, and
records in the store that it is alone. Only a death after that can bury it.

After a window that has delayed other work, that work gets twice the time before the next. Suspects
are set aside until their turn, so that their consumers reach the entries behind them.

Some entries are never alone, so each further loss lowers the standard of proof: first a death in
the window counts, and finally any death. That bounds the deaths that a culprit can cause.
"""

from __future__ import annotations

import asyncio
import contextlib

from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.caller.waiting import LEAST_SECONDS, OUTAGE_RETRY_SECONDS, Deadline
from clusterconsensus.store.model.layout import Deliveries, QueueKeys
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Put,
    RevokeLease,
)
from clusterconsensus.util.enclosing_work import enclosing_work

SUSPECT_LOSSES = 2
"""An entry is a suspect when it has lost this many consumers."""

SPARE_LOSSES = 3
"""After this many losses more than ``max_tries``, any death counts. A culprit that dies in its
window is buried before its neighbours get there."""

WINDOW_SECONDS = 28.0
"""The length of a window, including the suspect's wait for the running jobs."""

WAIT_SECONDS = WINDOW_SECONDS / 2
"""The limit of that wait, and of the time for which a suspect is set aside at once."""

REST_FACTOR = 2
"""The time between two windows, as a multiple of the first one's length. Other work then has at
least half of the time even from the start of one window to the end of the next."""

TURN_SECONDS = 0.1
"""Suspects that were set aside return one by one at this interval, because only one can start."""

RECORD_SECONDS = 1.0
"""How much longer others wait for the store to record the end of a window."""


class Window:
    """The turn of one suspect, which has claimed the entry ``name`` under ``lease``."""

    def __init__(
        self, store: KeyStore, keys: QueueKeys, name: bytes, lease: Acquisition, past: Deliveries
    ) -> None:
        self._store, self._keys, self._name, self._past = store, keys, name, past
        self.lease = lease
        self.began = _now()
        self.has_delayed = False
        """Whether other work, apart from suspects, has waited for it."""
        self.wanted, self.ended = asyncio.Event(), asyncio.Event()

    async def blame(self, counts: bool) -> bool:
        """Record whether a death counts against the entry; return False if the request failed."""
        return await self._record(replace(self._past, alone=int(counts)))

    async def refund(self) -> bool:
        """Decrement the entry's tries, but keep the claim; return False if the request failed."""
        return await self._record(Deliveries(self._past.tries - 1, self._past.failed))

    async def _record(self, deliveries: Deliveries) -> bool:
        keys, name, lease = self._keys, self._name, self.lease
        is_mine = Compare(keys.claims + name, CompareTarget.LEASE, CompareResult.EQUAL, lease.id)
        write = Put(keys.tries + name, deliveries.encode())
        with contextlib.suppress(ConsensusError):
            timeout = min(lease.ttl / 2, WAIT_SECONDS)
            await self._store.transaction([is_mine], [write], timeout=timeout)
            return True
        return False


class Isolation:
    """The entries and ticks that one store object is running. Each counts until its lease stops."""

    def __init__(self) -> None:
        self._window: Window | None = None
        self._running: set[int] = set()
        self._idle = asyncio.Event()
        self._next_suspect = asyncio.Lock()
        self._rest_end = 0.0
        """The earliest time for the next window."""
        self._may_wait = True
        """False after a cancelled wait: a consumer that cancels each one would block its queue."""

    def add(self, lease: Acquisition) -> None:
        """Count the work of a lease as running, and as enclosing what the caller does next."""

        def remove() -> None:
            self._running.discard(lease.id)
            if self._window is not None and not self._running:
                self._idle.set()

        enclosing_work.set(enclosing_work.get() & self._running | {lease.id})
        self._running.add(lease.id)
        lease.on_stop(remove)

    def admits(self) -> bool:
        """Return whether work may start, or else note that it waits, even if it only polls.

        What a running job takes is part of that job, and so does not wait for it.
        """
        window, enclosing = self._window, enclosing_work.get()
        if window is None or window.lease.id in enclosing or enclosing & self._running:
            return True
        window.has_delayed = True
        window.wanted.set()
        return False

    async def until_admitted(self) -> None:
        """Wait until work may start."""
        while self._window is not None and not self.admits():
            await self._window.ended.wait()

    def admits_suspect(self) -> bool:
        """Return whether a window may begin, or else note that a suspect waits."""
        if self._window is None:
            return _now() >= self._rest_end
        if self._window.lease.id in enclosing_work.get():
            return True
        self._window.wanted.set()
        return False

    async def set_aside(self, window: Window) -> None:
        """Keep a suspect claimed until a window may begin. A death meanwhile is no loss for it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS):
                if await window.refund():
                    window.lease.undo = RevokeLease(window.lease.id)
                async with self._next_suspect:
                    await asyncio.sleep(TURN_SECONDS)
                    while not self.admits_suspect():
                        if self._window is not None:
                            await self._window.ended.wait()
                        await asyncio.sleep(max(self._rest_end - _now(), LEAST_SECONDS))
        window.lease.end_soon()

    async def isolate(
        self, window: Window, losses: int, max_tries: int, deadline: Deadline
    ) -> None:
        """Begin a suspect's window, and wait until the suspect may start, at most to a deadline."""

        async def give_way() -> None:
            if is_alone:
                await window.wanted.wait()
            asyncio.get_running_loop().call_later(RECORD_SECONDS, self._end, window)
            is_temporary = losses < max_tries + SPARE_LOSSES
            # The lease's end cancels this task, and so ends the retries.
            while is_temporary and not await window.blame(False):  # noqa: ASYNC110
                await asyncio.sleep(OUTAGE_RETRY_SECONDS)
            self._end(window)

        outer, self._window = self._window, window
        window.lease.on_stop(lambda: self._end_after_lease(window))
        if outer is not None:  # another suspect's job has taken this one, and cedes its window
            if outer.has_delayed:
                window.began, window.has_delayed = outer.began, True
                window.wanted.set()
            self._end(outer)
            await outer.blame(False)
        enclosing = enclosing_work.get() & self._running
        may_wait, self._may_wait = self._may_wait and not enclosing, False
        if may_wait and self._running and window.lease.alive and not deadline.has_passed:
            self._idle.clear()
            await _wait(self._idle, window.began + WAIT_SECONDS - _now(), deadline)
            window.has_delayed = True  # the entries behind it
        self._may_wait = True
        is_alone = self._running <= enclosing
        if is_alone or losses > SUSPECT_LOSSES:
            await window.blame(True)
        window.lease.while_alive(window.began + WINDOW_SECONDS - _now(), give_way)

    def _end_after_lease(self, window: Window) -> None:
        if window.lease.was_lost:
            self._end(window)
        else:  # until its acknowledgement, a death would still be blamed on the suspect
            window.lease.end_soon().add_done_callback(lambda _: self._end(window))

    def _end(self, window: Window) -> None:
        if window.has_delayed and not window.ended.is_set():
            self._rest_end = _now() + REST_FACTOR * min(_now() - window.began, WINDOW_SECONDS)
        window.ended.set()
        if self._window is window:
            self._window = None
            self._idle.set()  # the suspect may have lost its lease while it was waiting


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _wait(event: asyncio.Event, seconds: float, deadline: Deadline) -> None:
    """Wait for an event, but neither longer than ``seconds`` nor beyond the deadline."""
    with contextlib.suppress(TimeoutError):
        async with deadline.limit(), asyncio.timeout(seconds):
            await event.wait()
