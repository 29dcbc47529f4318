"""Decides whether a member forks, and keeps it to one child."""

import logging
import math
from collections.abc import Callable, Iterable
from functools import partial

from clusterconsensus.runtime.forks.child import Child, ChildError, Output
from clusterconsensus.runtime.forks.hazards import fork_hazard
from clusterconsensus.runtime.forks.reports import Logged
from clusterconsensus.runtime.logger import MemberLog, duration
from clusterconsensus.runtime.sliced_steps import SlicedSteps
from clusterconsensus.runtime.worker import Worker

FORK_AFTER_SECONDS = 0.01
"""Work that ends sooner needs no child."""
RETRY_SECONDS = 600.0
"""After a failure, the member works in slices for this long."""
HAZARD_SIGHTINGS = 5
"""A hazard is reported once this many attempts in a row have found it."""
HAZARD_RETRY_SECONDS = 0.1
"""It is then looked for only this often, because a search in each slice would prolong the pause."""
MAX_LOGGED = 100
"""The number of children's log records that are remembered, so as not to repeat them."""


class Forker:
    """The owner of one member's child. Must be called from the event loop.

    Arguments:
        worker: Waits for the child, in a real thread.
        clock: Returns monotonic seconds.
    """

    def __init__(self, worker: Worker, clock: Callable[[], float], logger: MemberLog) -> None:
        self._worker = worker
        self._clock = clock
        self._logger = logger
        self._child: Child | None = None
        self._may_preempt = True
        """Whether urgent work may cancel a child. After it has, other work must succeed first."""
        self._retry_at = -math.inf
        """No child is forked before this time."""
        self._hazards_in_a_row = 0
        """How many checks in a row have found a reason not to fork, such as a native thread."""
        self._report_hazard_at = -math.inf
        """The earliest time for the next warning about a reason not to fork."""
        self._logged: set[Logged] = set()
        """The children's log records that have been logged already."""

    @property
    def is_busy(self) -> bool:
        """Whether a child exists."""
        return self._child is not None

    def start[ResultT](
        self,
        steps: SlicedSteps[ResultT],
        encode: Callable[[ResultT], Iterable[bytes]],
        done: Callable[[Output | None], None],
        *,
        is_urgent: bool = False,
    ) -> Child | None:
        """Fork a child that finishes ``steps``, and return it.

        Returns None if a child exists already, or forking is unsafe or has failed recently. The
        caller must then run the next slice of the steps itself.

        Arguments:
            encode: Converts the result, in the child.
            done: Is called once the child is gone; with None if it failed or was cancelled.
            is_urgent: Whether the work cannot be postponed. It then cancels an existing child, so
                that an attempt after a later slice succeeds.
        """
        if self._child is not None:
            # Urgent work preempts the running child. It may do that again only after work that is
            # not urgent has succeeded, which could otherwise starve.
            if is_urgent and self._may_preempt and not self._child.is_cancelled:
                self._may_preempt = False
                self._child.cancel()
            return None
        try:
            if self._clock() < self._retry_at or not self._is_safe():
                return None
            child = Child(steps, encode)
        except Exception as error:
            self._on_failed(error)
            return None
        self._child = child
        self._worker.call(child.wait, partial(self._on_ended, child, done, is_urgent=is_urgent))
        return child

    async def aclose(self) -> None:
        """End the child, and start no other."""
        self._retry_at = math.inf
        if self._child is not None:
            self._child.cancel()
        await self._worker.aclose()

    def _is_safe(self) -> bool:
        hazard = fork_hazard()
        self._hazards_in_a_row = self._hazards_in_a_row + 1 if hazard else 0
        if self._hazards_in_a_row >= HAZARD_SIGHTINGS:
            self._on_lasting_hazard(hazard)
        return not hazard

    def _on_lasting_hazard(self, hazard: str) -> None:
        self._retry_at = self._clock() + HAZARD_RETRY_SECONDS
        if self._clock() >= self._report_hazard_at:
            self._report_hazard_at = self._clock() + RETRY_SECONDS
            self._logger.warning(
                "snapshot_in_fork is not used, so calls wait during snapshots: %s", hazard
            )

    def _on_ended(
        self,
        child: Child,
        done: Callable[[Output | None], None],
        output: Output | None,
        error: Exception | None,
        *,
        is_urgent: bool,
    ) -> None:
        """Clean up after a child, and pass its output to ``done``; None if it has no result."""
        # ``child.wait`` closes the child, but it has not run if the worker's thread did not start.
        child.close()
        self._child = None
        self._log_once(child.logged)
        if child.is_cancelled:
            output = None
        elif error is not None:
            self._on_failed(error)
        elif not is_urgent:
            self._may_preempt = True  # ordinary work has succeeded, so it is not starving
        done(output)

    def _log_once(self, records: list[Logged]) -> None:
        """Log a child's records, except those that an earlier child has sent."""
        if len(self._logged) > MAX_LOGGED:
            self._logged.clear()
        for record in records:
            if record not in self._logged:
                self._logged.add(record)
                logging.getLogger(record.logger).log(record.level, "%s", record.text)

    def _on_failed(self, error: Exception) -> None:
        self._retry_at = self._clock() + RETRY_SECONDS
        self._logger.warning(
            "snapshot_in_fork failed, so calls wait during snapshots for the next %s: %s",
            duration(RETRY_SECONDS),
            error if isinstance(error, ChildError) else repr(error),
        )
