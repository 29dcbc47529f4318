"""Runs the steps of a snapshot or a digest of an atomic ``Machine`` between its calls."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.sliced_steps import SlicedSteps

IDLE_SECONDS = 0.1
"""After this long without an entry, the steps do not rest. A handover may be waiting for them."""
MIN_SLICE_SHARE = 0.1
"""Steps run for at least this part of a slice at a time."""
REST_SECONDS = 0.001
"""A rest lets the threads that write the log take the GIL without waiting for it."""


class BackgroundSteps:
    """Steps that run for as long as calls have run. While few calls arrive, they rest in between.

    So a single call waits only for a few steps. Reading a row is quicker than saving and copying
    it, so no rate of calls can outrun the steps.

    New steps cancel the running ones, because each would take the other's copies for a cache.

    Arguments:
        done: Is called once the steps have finished, or have been cancelled.
        pauses: The simulator's schedule, which must not depend on the number of steps. One step
            follows each pause, and all others follow the last.
    """

    def __init__(
        self,
        steps: SlicedSteps[Any],
        applier: Applier,
        done: Callable[[], None],
        pauses: Iterable[float] = (),
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._steps = steps
        self._applier = applier
        self._done = done
        self._applied = applier.applied
        self._applied_at = -math.inf
        self._pauses = deque(pauses)
        self._is_active = True
        if applier.cancel_reading is not None:
            applier.cancel_reading()
        applier.cancel_reading = self.cancel
        self._run_for(0.0)  # the first step fixes the moment that is read
        if self._pauses:
            self._next = self._loop.call_later(self._pauses.popleft(), self._follow_schedule)
        else:
            self._next = self._loop.call_later(0, self._advance, applier.applied_seconds)

    def cancel(self) -> None:
        """Abandon the steps. Idempotent."""
        if self._is_active:
            self._stop()
            self._steps.close()
            self._loop.call_soon(self._done)

    def _run_for(self, seconds: float) -> bool:
        return self._applier.isolated(self._steps.advance, self._applier.clock, seconds)

    def _advance(self, applied_seconds_before: float) -> None:
        applier = self._applier
        seconds = min(applier.applied_seconds - applied_seconds_before, applier.slice_seconds)
        least_seconds = MIN_SLICE_SHARE * applier.slice_seconds
        if self._run_for(max(seconds, least_seconds)):
            self._finish()
            return
        now = self._loop.time()
        if applier.applied != self._applied:
            self._applied, self._applied_at = applier.applied, now
        is_unhurried = now - self._applied_at <= IDLE_SECONDS and seconds < least_seconds
        rest_seconds = REST_SECONDS if is_unhurried else 0.0
        self._next = self._loop.call_later(rest_seconds, self._advance, applier.applied_seconds)

    def _follow_schedule(self) -> None:
        self._run_for(0.0 if self._pauses else math.inf)
        if self._pauses:
            self._next = self._loop.call_later(self._pauses.popleft(), self._follow_schedule)
        else:
            self._finish()

    def _finish(self) -> None:
        self._stop()
        self._done()

    def _stop(self) -> None:
        self._is_active = False
        self._applier.cancel_reading = None
        self._next.cancel()  # its cycle would keep the result alive
