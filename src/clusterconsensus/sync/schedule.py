"""Schedules for threads."""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.caller.arguments import Duration
from clusterconsensus.store.caller.drain import GRACE_SECONDS
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.store.recipes import schedule
from clusterconsensus.store.recipes.tick_claimer import Tick
from clusterconsensus.sync.block import Hold
from clusterconsensus.sync.job_loops import run_loop, stop_loops
from clusterconsensus.sync.wrapper import BlockingWrapper


class Schedule(BlockingWrapper[schedule.Schedule]):
    """A periodic job; see ``clusterconsensus.store.Schedule``.

    ::

        for tick in store.schedule("report", every=60):
            send_report(tick.time)

    A thread cannot be cancelled, so a long job should check ``tick.held``.
    """

    def __iter__(self) -> Generator[Tick]:
        bridge, source = self._bridge.current(), self._async
        while True:
            hold = Hold(source.claim)
            try:
                bridge.begin(hold.call)
                hold.wait_entered()
                yield hold.value
                source.internals.report_loss(hold.value)
                hold.leave(None)
            except LeaseLostError:
                continue
            except ParticipantClosedError:
                if bridge.is_closing or bridge.service.internals.drain.is_stopped:
                    return
                raise
            finally:
                hold.abandon()  # never blocks, because the garbage collector may be the caller

    def run(
        self,
        job: Callable[[Tick], object],
        *,
        time_limit: Duration | None = None,
        grace: Duration = GRACE_SECONDS,
    ) -> None:
        """Call ``job(tick)`` for each tick that this process claims, until ``stop`` or the close.

        The job's exceptions are logged, and the loop continues. For the arguments, see
        ``clusterconsensus.store.Schedule.run``.
        """
        loops = schedule.loops_of(self._async)
        run_loop(self._bridge.current(), loops, job, "tick", time_limit, grace)

    def stop(self) -> None:
        """End every ``run`` of this object, and wait for running jobs during their ``grace``.

        A later ``run`` of this object returns at once. Called from a job, it does not wait.
        """
        stop_loops(self._bridge.current(), schedule.loops_of(self._async).group)

    def claim(self, *, timeout: float | None = None) -> AbstractContextManager[Tick]:
        """Wait for one tick, and hold it for the duration of the block.

        Entering raises ``WaitTimeoutError`` if this process gets no tick for ``timeout`` seconds.
        Leaving raises ``LeaseLostError`` if the lease was lost.
        """
        return self._block(lambda: self._async.claim(timeout=timeout))
