"""Takes the snapshot that saves what a changed class has made of older data (V12)."""

from __future__ import annotations

import asyncio
import math

from clusterconsensus.consensus.messages import Condition
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.snapshots.snapshotter import MACHINE_BYTES_PER_SECOND, Snapshotter

REST_TIMEOUTS = 5
"""The minimum interval between two such snapshots of one version, in election timeouts."""
SHARE = 0.01
"""The share of the time that they may take while members with an older class send calls."""


class DefaultsSaver:
    """The timer of one running member, which looks for unsaved values."""

    def __init__(self, host: Host, usage: DefaultUsage, snapshotter: Snapshotter) -> None:
        self._host = host
        self._usage = usage
        self._snapshotter = snapshotter
        self._local = host.parts.replica.local
        self._applier = host.parts.applier
        self._inherited_seq = self._local.log.last_seq
        """The end of the log when this member started."""
        self._due_at = math.inf
        """When it is this member's turn to take a snapshot; infinite if none is planned."""
        self._rests_until = -math.inf
        """The end of the minimum interval after the latest snapshot."""
        self._version = -1
        """The version that was in force at the latest snapshot."""
        self._timer: asyncio.TimerHandle | None = None
        usage.position = lambda: max(self._applier.applied, self._saved_seq)

    @property
    def _saved_seq(self) -> int:
        ids = self._host.parts.store.ids
        return ids[0].seq if ids else 0

    def start(self) -> None:
        """Start the timer, if the state is a ``Machine``."""
        if self._usage.table:
            self._look()

    def _look(self) -> None:
        """Take a snapshot if the copy has unsaved defaults, and set the timer for the next check.

        The members take turns, so that their snapshots do not pause them all at once.
        """
        now, settings = self._host.clock(), self._host.settings
        is_unsaved = self._usage.unsaved_seq >= self._saved_seq
        if not (is_unsaved and self._may_save(now)):
            self._due_at = math.inf
        elif self._due_at == math.inf:
            self._due_at = now + self._turn_seconds()
        if now >= self._due_at:
            self._version, self._due_at = self._applier.version, math.inf
            rest = max(REST_TIMEOUTS * settings.election_timeout_seconds, self._cost() / SHARE)
            self._rests_until = now + rest
            # The error is only marked as retrieved: the snapshotter reports it, and retries.
            self._snapshotter.request().add_done_callback(lambda done: done.exception())
        seconds = settings.heartbeat_seconds if is_unsaved else settings.election_timeout_seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self._look)

    def stop(self) -> None:
        """Take no more snapshots."""
        if self._timer is not None:
            self._timer.cancel()

    def _may_save(self, now: float) -> bool:
        """Return whether a snapshot would now be safe, and is worth its cost."""
        local, applier = self._local, self._applier
        # After an undeclared change, a follower's copy may be wrong until it has been compared.
        is_doubted = local.build.is_undeclared and local.condition is not Condition.INTACT
        if local.quarantined or (is_doubted and not local.leads) or self._snapshotter.is_busy:
            return False
        if applier.applied <= max(self._saved_seq, self._usage.unsaved_seq):
            return False  # a snapshot must be newer than the previous one (S5)
        if applier.applied < min(self._inherited_seq, local.log.last_seq):
            return False  # the rest of the log is of the previous class, too
        # Older members send calls without the new fields until this member's version is in force.
        # Until then, take only one snapshot for each version in force.
        is_in_force = max(1, applier.version) >= local.build.version
        return applier.version > self._version or (is_in_force and now >= self._rests_until)

    def _turn_seconds(self) -> float:
        """Return a delay that keeps the members from pausing at the same time."""
        earlier = sum(name < self._local.name for name in self._local.log.configuration.everyone)
        return earlier * 2 * (self._host.settings.heartbeat_seconds + self._cost())

    def _cost(self) -> float:
        """Estimate how long a snapshot pauses the calls."""
        ids = self._host.parts.store.ids
        return (
            ids[0].size_bytes if ids else self._applier.applied_bytes
        ) / MACHINE_BYTES_PER_SECOND
