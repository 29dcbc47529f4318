"""Schedules for threads."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.store.recipes import schedule
from clusterconsensus.store.recipes.jobs import call_job, check_parameters
from clusterconsensus.store.recipes.tick_claimer import Tick
from clusterconsensus.sync.block import Hold
from clusterconsensus.sync.wrapper import BlockingWrapper


class Schedule(BlockingWrapper[schedule.Schedule]):
    """A periodic job; see ``clusterconsensus.store.Schedule``.

    ::

        for tick in store.schedule("report", every=60):
            send_report(tick.time)

    A thread cannot be cancelled, so a long job should check ``tick.held``.
    """

    def __iter__(self) -> Generator[Tick, None, None]:
        with contextlib.closing(self._holds()) as holds:
            for hold in holds:
                yield hold.value

    def run(self, job: Callable[[Tick], object]) -> None:
        """Call ``job(tick)`` for each tick that this process claims, until the store is closed.

        The job's exceptions are logged, and the loop continues.
        """
        if inspect.iscoroutinefunction(job) or not callable(job):
            raise TypeError(f"job must be a function that is not async, got {job!r:.80}")
        check_parameters(job, "tick")
        with contextlib.closing(self._holds()) as holds:
            for hold in holds:
                try:
                    call_job(job, hold.value)
                except Exception as error:
                    self._async.internals.report_failure(hold.value)
                    with contextlib.suppress(ParticipantClosedError):
                        hold.leave(error)

    def claim(self, *, timeout: float | None = None) -> AbstractContextManager[Tick]:
        """Wait for one tick, and hold it for the duration of the block.

        Entering raises ``WaitTimeoutError`` if this process gets no tick for ``timeout`` seconds.
        Leaving raises ``LeaseLostError`` if the lease was lost.
        """
        return self._block(lambda: self._async.claim(timeout=timeout))

    def _holds(self) -> Generator[Hold[Tick], None, None]:
        bridge, source = self._bridge.current(), self._async
        while True:
            hold = Hold(source.claim)
            try:
                bridge.begin(hold.call)
                hold.wait_entered()
                yield hold
                source.internals.report_loss(hold.value)
                hold.leave(None)
            except LeaseLostError:
                continue
            except ParticipantClosedError:
                if bridge.is_closing:
                    return
                raise
            finally:
                hold.abandon()  # never blocks, because the garbage collector may be the caller
