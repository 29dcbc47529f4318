"""Lets the master erase the data that all members retire, in batches between the calls.

For each batch it submits a request without changes, which no event or count of calls shows. That
request only causes a run. The master decides at each run whether it may erase, so the same request
from another sender does no harm.
"""

import asyncio
from contextlib import suppress
from contextvars import Context

from clusterconsensus.consensus.types import Role
from clusterconsensus.consensus.versions import is_retired_by_all
from clusterconsensus.errors import ConsensusError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.requests.submits import SubmitQueue
from clusterconsensus.util.printable import LONGEST_ERROR, printable

POLL_SECONDS = 0.2
"""The interval at which the master checks whether all members retire the data."""
RETRY_SECONDS = 600.0
"""The pause after a failure. A call may have replaced the unreadable value by then."""


class Eraser:
    """The erasures of one member, in whichever ballots it is master."""

    def __init__(self, host: Host, submits: SubmitQueue) -> None:
        self._host = host
        self._submits = submits
        self._applier = host.parts.applier
        self._local = host.parts.replica.local
        self._master = host.parts.replica.master
        self._task: asyncio.Task[None] | None = None
        self._has_failed = False

    @property
    def is_agreed(self) -> bool:
        """Whether a run may erase."""
        return is_retired_by_all(self._local, self._master.progress)

    def on_role_changed(self) -> None:
        """Begin or end the work with the role of the master."""
        self.stop()
        if self._local.role is Role.MASTER and self._local.fit.retired:
            self._task = asyncio.create_task(self._run(), name="erasure", context=Context())

    def stop(self) -> None:
        """Submit no further request."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def on_failed(self, reason: str) -> None:
        """Report that a run could not erase, and pause."""
        self._has_failed = True
        self._host.parts.logger.warning(
            "failed to erase the data that %s retires, and tries again in %g s: %s",
            self._applier.kind.name,
            RETRY_SECONDS,
            printable(reason, LONGEST_ERROR),
        )

    async def _run(self) -> None:
        clock = self._host.clock
        while self._has_work():
            pause_seconds = POLL_SECONDS
            # A request would end the time in which a new cluster can change its first version.
            if self.is_agreed and self._applier.version:
                began = clock()
                with suppress(ConsensusError):  # an outage, which the member reports
                    await self._submits.submit([], 0, None)
                    pause_seconds = clock() - began  # the calls keep half of the time
            if self._has_failed:
                self._has_failed = False
                pause_seconds = RETRY_SECONDS
            await asyncio.sleep(pause_seconds)

    def _has_work(self) -> bool:
        """Return False once the state is known to have nothing that the class can erase."""
        assert self._applier.cells is not None
        if self._master.execution.awaits_barrier or self._host.parts.call_thread.is_busy:
            return True
        replica = self._applier.cells.engine.replica
        is_erased = replica.binding.is_latest and replica.is_erased
        return not (is_erased or replica.binding.conflict)
