"""Tells the other members that an atomic call has run out of memory on its master.

A member that has undone the same call waits for that notice, and then has the master's result.
Without a notice it needs a repair, so a lost one costs only time.
"""

import asyncio
from collections.abc import Callable

from clusterconsensus.consensus.messages import OutOfMemory
from clusterconsensus.errors import ReplayError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.snapshots.manager import SnapshotManager


class MemoryNotices:
    """The notices that one running member sends and awaits.

    Arguments:
        resume: Continues to apply entries.
        give_up: Quarantines this member's copy.
    """

    def __init__(
        self,
        host: Host,
        snapshots: SnapshotManager,
        resume: Callable[[], None],
        give_up: Callable[[ReplayError], None],
    ) -> None:
        self._host = host
        self._local = host.parts.replica.local
        self._errors = host.parts.applier.memory_errors
        self._snapshots = snapshots
        self._resume = resume
        self._give_up = give_up
        self._timer: asyncio.TimerHandle | None = None
        self._errors.decides = self._decides
        self._errors.begin_wait = self._begin_wait

    def stop(self) -> None:
        """Stop waiting for a notice."""
        if self._timer is not None:
            self._timer.cancel()

    def on_notice(self, notice: OutOfMemory) -> None:
        """Record a master's result, and continue if this member has waited for it."""
        self._errors.confirm(notice)
        if not self._errors.awaited:
            self.stop()
            self._resume()

    def _decides(self, call: OutOfMemory) -> bool:
        """Return whether this master has appended a call, which then fails. If so, announce it."""
        local = self._local
        if not local.leads or local.log.ballot_at(call.seq) != local.promised:
            return False
        for name in local.log.configuration.everyone:
            if name != local.name:
                self._host.messenger.send(name, call)
        # With more memory, a replay would let the call succeed, and no other voter could repair it.
        if local.log.voters == (local.name,):
            taken = self._snapshots.snapshotter.request()
            taken.add_done_callback(asyncio.Future.exception)  # the snapshotter reports a failure
        return True

    def _begin_wait(self) -> None:
        self.stop()
        seconds = self._host.settings.election_timeout_seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timeout)

    def _on_timeout(self) -> None:
        if self._errors.awaited:  # unless a snapshot has replaced the entry
            self._give_up(next(iter(self._errors.awaited.values())))
