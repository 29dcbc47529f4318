"""Finds the entry that kills its process, by running suspects one at a time.

When a process dies, each of its entries has a *loss*, and is delivered again. ``charges`` keeps
that record in the store. This module decides what may start in one process, and which entry is to
blame if the process dies now. Each further loss changes how an entry is treated:

``SUSPECT_LOSSES``
    The entry is a *suspect*, and gets a *window* of fixed length, in which no other entry or tick
    starts. It waits for the running ones, and is to blame only if they have all ended.
``WINDOW_BLAME_LOSSES``
    It is to blame during its window, even beside other jobs.
``APART_LOSSES``
    It does not run beside another suspect, also after its window. So a long job and a culprit
    stop sharing their deaths.
``max_tries + SPARE_LOSSES``, without the losses that other entries explain
    It is to blame as long as it runs. That bounds the deaths that a culprit can cause.

After a window that has delayed other work, that work gets twice the time before the next. Suspects
are set aside until their turn, so that their consumers reach the entries behind them.
"""

import asyncio
import contextlib
from dataclasses import dataclass

from msgspec.structs import replace

from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.waiting import LEAST_SECONDS, OUTAGE_RETRY_SECONDS, Deadline
from clusterconsensus.store.model.layout import Deliveries
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.running.charges import Charges
from clusterconsensus.util.enclosing_work import enclosing_work

# The module's docstring explains these thresholds.
WINDOW_BLAME_LOSSES = 3
APART_LOSSES = 4
SPARE_LOSSES = 3

APART_SECONDS = 900.0
"""How long a running suspect keeps others out. The limit is for jobs that never end."""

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


@dataclass(eq=False)
class Suspect:
    """A claimed entry that has lost several consumers. ``past`` is its record after the claim."""

    charges: Charges
    past: Deliveries
    losses: int
    is_always_blamed: bool = False

    @property
    def lease(self) -> Acquisition:
        """The lease of its claim."""
        return self.charges.lease

    async def record_blame(self, *, is_blamed: bool) -> bool:
        """Record whether a death counts against the entry; return False if the request failed."""
        return await self.charges.write(replace(self.past, alone=int(is_blamed)))

    async def refund(self) -> bool:
        """Decrement the entry's tries, but keep the claim; return False if the request failed."""
        return await self.charges.write(Deliveries(self.past.tries - 1, self.past.failed))


class Window:
    """The turn of one suspect."""

    def __init__(self, suspect: Suspect) -> None:
        self.suspect = suspect
        """The entry that may be killing its consumers. No other work starts during its window."""
        self.began = _now()
        self.has_delayed_work = False
        """Whether other work, apart from suspects, has waited for it."""
        self.has_waiter = asyncio.Event()
        """Set when other work or another suspect waits. Until then, the window may outlast its
        time."""
        self.ended = asyncio.Event()


class Isolation:
    """The entries and ticks that one store object is running. Each counts until its lease stops."""

    def __init__(self) -> None:
        self._window: Window | None = None
        """The current period in which no other work starts, so that one suspect can run alone. A
        suspect is an entry that may be what kills its consumers."""
        self._running: set[int] = set()
        """The lease ids of the entries and ticks that are running."""
        self._suspects: dict[Suspect, float] = {}
        """The suspects that are running, and when their windows began."""
        self._idle = asyncio.Event()
        """Wakes the suspect that waits for the running work to end."""
        self._suspects_in_line = asyncio.Lock()
        """Lets the suspects that were set aside return one at a time."""
        self._next_window_at = 0.0
        """The earliest time for the next window."""
        self._was_wait_cancelled = False
        """Whether the latest suspect's wait for the running work was cancelled. The next suspect
        then skips its wait. Otherwise a consumer with a short ``asyncio.timeout`` would claim the
        same suspect again and again, and never reach the entries behind it."""

    def add(self, lease: Acquisition) -> None:
        """Count an entry or tick as running until its lease stops.

        A suspect, an entry that may be killing its consumers, waits for such work in order to run
        alone. Work that the calling task claims meanwhile counts as part of this one.
        """

        def remove() -> None:
            self._running.discard(lease.id)
            if self._window is not None and not self._running:
                self._idle.set()  # a suspect may be waiting to run alone

        # The context holds the lease ids of the running work that this task is part of.
        enclosing = enclosing_work.get() & self._running
        enclosing_work.set(enclosing | {lease.id})
        self._running.add(lease.id)
        lease.on_stop(remove)

    def admits(self) -> bool:
        """Return whether an ordinary entry or tick may start now; if not, note that it waits.

        Nothing starts during a window. The exception is work that a running job claims, because it
        is part of that job.
        """
        window = self._window
        enclosing = enclosing_work.get()  # the lease ids of the jobs that this task is part of
        if window is None or window.suspect.lease.id in enclosing or enclosing & self._running:
            return True
        window.has_delayed_work = True  # the next window must then leave time for other work
        window.has_waiter.set()  # the suspect's window now ends when its time is over
        return False

    async def until_admitted(self) -> None:
        """Wait until work may start."""
        while self._window is not None and not self.admits():
            await self._window.ended.wait()

    def admits_suspect(self, suspect: Suspect) -> bool:
        """Return whether a suspect may begin to run alone now."""
        # After many losses, suspects no longer run side by side, even outside their windows.
        if self._must_avoid_other_suspect(suspect):
            return False
        if self._window is None:
            # Other work gets time between two windows.
            return _now() >= self._next_window_at
        # Another suspect's window is open. If that suspect's job is the caller, it must not wait
        # for its own window. ``enclosing_work`` has the lease ids of the calling task's jobs.
        is_claimed_by_running_suspect = self._window.suspect.lease.id in enclosing_work.get()
        if is_claimed_by_running_suspect:
            return True
        self._window.has_waiter.set()  # a window may outlast its time only while nobody waits
        return False

    def _must_avoid_other_suspect(self, suspect: Suspect) -> bool:
        """Return whether another suspect is running beside which this one must not run."""
        return any(
            max(suspect.losses, other.losses) >= APART_LOSSES and _now() < began + APART_SECONDS
            for other, began in self._suspects.items()
            if other.lease.id not in enclosing_work.get()
        )

    async def set_aside(self, suspect: Suspect) -> None:
        """Hold a suspect entry until it could run alone, and then return it to its queue.

        While this keeps it claimed, for at most ``WAIT_SECONDS``, consumers can reach the entries
        behind it.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SECONDS):
                # The claim has counted as a try. Take that try back now, so that a death of this
                # process during the wait does not count against the entry.
                if await suspect.refund():
                    # The lease sends ``undo`` when it ends. By default that also takes the try
                    # back, which must not happen twice.
                    suspect.lease.undo = RevokeLease(suspect.lease.id)
                await self._wait_for_turn(suspect)
        suspect.lease.end_soon()  # returns the entry to its queue

    async def _wait_for_turn(self, suspect: Suspect) -> None:
        """Wait until a suspect could run alone in this process.

        Suspects take turns.
        """
        # After many losses, two suspects must not run side by side. Poll, because that rule expires
        # after ``APART_SECONDS``, and no event signals the expiry.
        while self._must_avoid_other_suspect(suspect):  # noqa: ASYNC110
            await asyncio.sleep(RECORD_SECONDS)
        # Only one suspect can start, so they return to their queues one by one, with a pause.
        async with self._suspects_in_line:
            await asyncio.sleep(TURN_SECONDS)
            # Wait for the end of the current window, and of the pause between windows. Stop waiting
            # if a running suspect excludes this one again, so that it does not hold up the others.
            while not (self.admits_suspect(suspect) or self._must_avoid_other_suspect(suspect)):
                if self._window is not None:
                    await self._window.ended.wait()
                await asyncio.sleep(max(self._next_window_at - _now(), LEAST_SECONDS))

    async def isolate(self, suspect: Suspect, deadline: Deadline) -> None:
        """Open a window for a suspect, and wait until its job may start.

        This waits for the running jobs to end, but for at most ``WAIT_SECONDS`` and not beyond the
        deadline.
        """
        window = await self._open_window(suspect)
        is_alone = await self._wait_for_running(window, deadline)
        # A dead process cannot report the cause, so record now that the entry is to blame if this
        # process dies. After many losses, the entry is blamed even if it is not alone.
        if is_alone or suspect.losses >= WINDOW_BLAME_LOSSES:
            await suspect.record_blame(is_blamed=True)
        # When the window's time is over, let other work in again, even if the job still runs.
        remaining = window.began + WINDOW_SECONDS - _now()
        suspect.lease.while_alive(remaining, lambda: self._give_way(window, is_alone))

    async def _open_window(self, suspect: Suspect) -> Window:
        """Open and return the window in which a suspect runs and no other work starts."""
        outer_window = self._window
        window = Window(suspect)
        self._window = window
        self._suspects[suspect] = window.began
        suspect.lease.on_stop(lambda: self._end_after_lease(window))
        if outer_window is not None:
            # The job of another suspect has claimed this one, so the new window replaces that
            # job's window. If other work is waiting, keep the start time, so as not to prolong
            # its wait.
            if outer_window.has_delayed_work:
                window.began = outer_window.began
                window.has_delayed_work = True
                window.has_waiter.set()
            self._end(outer_window)
            # The outer suspect is no longer alone, so a death must not count against it.
            await outer_window.suspect.record_blame(is_blamed=False)
        return window

    async def _wait_for_running(self, window: Window, deadline: Deadline) -> bool:
        """Give the running jobs time to end, and return whether the suspect is alone.

        It should run alone, so that the next death of the process has no other explanation.
        """
        # The running jobs that have claimed the suspect. They do not count as other work.
        enclosing = enclosing_work.get() & self._running
        # If there is such a job, skip the wait: that job would wait for its own end. Also skip it
        # if the previous wait was cancelled. Otherwise a consumer with a short ``asyncio.timeout``
        # would cancel every wait, and never get past the suspect.
        may_wait = not enclosing and not self._was_wait_cancelled
        self._was_wait_cancelled = True  # until this wait has ended normally
        if may_wait and self._running and window.suspect.lease.alive and not deadline.has_passed:
            self._idle.clear()  # it is set when the last running job ends
            seconds_left = window.began + WAIT_SECONDS - _now()
            await _wait(self._idle, seconds_left, deadline)
            window.has_delayed_work = True  # the entries after the suspect have waited too
        self._was_wait_cancelled = False
        return self._running <= enclosing  # no other job is running

    async def _give_way(self, window: Window, is_alone: bool) -> None:
        """End a suspect's overdue window, at the latest when other work wants to start.

        After the window, a death of the process could be another job's fault, so this first records
        that the suspect is not to blame.

        ``is_alone`` says that no other job was still running when the suspect's job started.
        """
        # While the suspect is alone, a death has no other explanation. So extend its window for as
        # long as that delays nobody.
        if is_alone:
            await window.has_waiter.wait()
        # ``record_blame`` writes to the store, which may be down. Other work must not wait for the
        # whole outage, so this timer ends the window if the write takes too long.
        asyncio.get_running_loop().call_later(RECORD_SECONDS, self._end, window)
        # A suspect that has lost too many consumers stays to blame for as long as it runs.
        if not window.suspect.is_always_blamed:
            # Retry until the write succeeds. The lease's end cancels this task.
            while not await window.suspect.record_blame(is_blamed=False):  # noqa: ASYNC110
                await asyncio.sleep(OUTAGE_RETRY_SECONDS)
        self._end(window)  # does nothing if the timer was first

    def _end_after_lease(self, window: Window) -> None:
        """End a suspect's window once its lease is released or lost."""
        del self._suspects[window.suspect]
        if (lease := window.suspect.lease).was_lost:
            self._end(window)
        else:  # until its acknowledgement, a death would still be blamed on the suspect
            lease.end_soon().add_done_callback(lambda _: self._end(window))

    def _end(self, window: Window) -> None:
        """End a window. If it has delayed other work, give that work time before the next one."""
        if window.has_delayed_work and not window.ended.is_set():
            self._next_window_at = _now() + REST_FACTOR * min(_now() - window.began, WINDOW_SECONDS)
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
