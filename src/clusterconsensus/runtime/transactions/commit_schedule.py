"""Finds the moments, between two entries, at which a ``TransactionalState`` is committed.

Under load, every slice may end inside an entry. A commit that is due, and a read, therefore make
the next slice end with the current entry.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from clusterconsensus.runtime.transactions.committer import Committer


class ApplyProgress(Protocol):
    """The part of the ``Applier`` that the schedule uses."""

    applied: int
    installing: bool
    failure: str
    clock: Callable[[], float]

    @property
    def is_between_entries(self) -> bool:
        """Whether the state reflects only complete entries."""


class CommitSchedule:
    """The regular commits of a running member, and the reads that wait for a commit.

    Arguments:
        request_slice: Schedules a slice, before which the driver starts no other.
    """

    def __init__(
        self, applier: ApplyProgress, committer: Committer, request_slice: Callable[[], None]
    ) -> None:
        self._applier = applier
        self._committer = committer
        self._request_slice = request_slice
        self._timer: asyncio.TimerHandle | None = None
        self._reads: list[asyncio.Future[None]] = []

    @property
    def is_inside_entry(self) -> bool:
        """Whether an entry is partly applied, and a later slice will continue it."""
        applier = self._applier
        return not (applier.is_between_entries or applier.installing or applier.failure)

    @property
    def awaits_end_of_entry(self) -> bool:
        """Whether the next slice must not begin another entry."""
        is_wanted = bool(self._reads) or self._applier.clock() >= self._committer.due_at
        return is_wanted and self.is_inside_entry

    async def wait_for_end_of_entry(self) -> None:
        """Wait until the current entry is applied, or applying has stopped."""
        future = asyncio.get_running_loop().create_future()
        self._reads.append(future)
        await future

    def on_slice(self) -> None:
        """Commit if that is due, or else set the timer. Raises ``StateFailedError``."""
        applier = self._applier
        committer = self._committer
        if not applier.is_between_entries:
            return
        if self._reads:
            self.release_reads()
            self._request_slice()  # the reads run before it
        if not committer.lacks_bookmark(applier.applied):
            return
        if applier.clock() >= committer.due_at:
            committer.commit(applier.applied)
        else:
            self._set_timer()

    def _set_timer(self) -> None:
        """Request a slice when the next commit is due, because no further entry may cause one."""
        if self._timer is None:
            # At least a millisecond, so that a coarse clock advances.
            seconds = max(0.001, self._committer.due_at - self._applier.clock())
            self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._request_slice()

    def release_reads(self) -> None:
        """End the wait of all reads."""
        for future in self._reads:
            if not future.done():
                future.set_result(None)
        self._reads.clear()

    def stop(self) -> None:
        """Cancel the timer, and end the wait of all reads."""
        if self._timer is not None:
            self._timer.cancel()
        self.release_reads()
