"""Takes the snapshot that saves what a changed class has made of older data."""

import asyncio
import math

from clusterconsensus.consensus.messages import Condition
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.snapshots.snapshotter import MACHINE_BYTES_PER_SECOND, Snapshotter

MIN_PAUSE_TIMEOUTS = 5
"""The minimum interval between two such snapshots of one version, in election timeouts."""
TIME_SHARE = 0.01
"""The share of the time that they may take while members with an older class send calls."""


class DefaultsSaver:
    """The timer of one running member, which looks for unsaved values."""

    def __init__(self, host: Host, usage: DefaultUsage, snapshotter: Snapshotter) -> None:
        """Prepare to take snapshots that make default values permanent.

        Stored data that lacks a new field gets the field's default, which ``usage`` records.
        """
        self._host = host
        self._usage = usage
        self._snapshotter = snapshotter
        self._local = host.parts.replica.local
        self._applier = host.parts.applier
        self._last_seq_at_start = self._local.log.last_seq
        """The end of the log when this member started."""
        self._due_at = math.inf
        """When it is this member's turn to take a snapshot; infinite if none is planned."""
        self._paused_until = -math.inf
        """The end of the minimum interval after the latest snapshot."""
        self._version_at_snapshot = -1
        """The version that was in force at the latest such snapshot; -1 before the first."""
        self._timer: asyncio.TimerHandle | None = None
        # ``usage`` notes this sequence with each such default: only a later snapshot has the value.
        # While a snapshot is being loaded, ``applied`` is still behind the data's sequence.
        usage.position = lambda: max(self._applier.applied, self._snapshot_seq)

    @property
    def _snapshot_seq(self) -> int:
        ids = self._host.parts.store.ids
        return ids[0].seq if ids else 0

    def start(self) -> None:
        """Start the timer, if the state is a ``Machine``."""
        if self._usage.table:
            self._check()

    def _check(self) -> None:
        """Take a snapshot if the state holds unsaved defaults, and schedule the next check.

        Stored data that lacks a new field gets the field's default when it is loaded. Until a
        snapshot saves that value, a replay after the next deploy could fill in another one. The
        members take turns, so that their snapshots do not pause them all at once.
        """
        now, settings = self._host.clock(), self._host.settings
        # ``unsaved_seq`` is the sequence at which data last got a default.
        is_unsaved = self._usage.unsaved_seq >= self._snapshot_seq
        if not (is_unsaved and self._may_save(now)):
            self._due_at = math.inf  # no snapshot is planned
        elif self._due_at == math.inf:
            self._due_at = now + self._turn_seconds()
        if now >= self._due_at:
            self._version_at_snapshot = self._applier.version
            self._due_at = math.inf
            # Pause long enough that these snapshots take only a small share of the time.
            pause_seconds = max(
                MIN_PAUSE_TIMEOUTS * settings.election_timeout_seconds,
                self._snapshot_seconds() / TIME_SHARE,
            )
            self._paused_until = now + pause_seconds
            # The error is only marked as retrieved: the snapshotter reports it, and retries.
            self._snapshotter.request().add_done_callback(lambda done: done.exception())
        # Check more often while a snapshot is needed.
        seconds = settings.heartbeat_seconds if is_unsaved else settings.election_timeout_seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check)

    def stop(self) -> None:
        """Take no more snapshots."""
        if self._timer is not None:
            self._timer.cancel()

    def _may_save(self, now: float) -> bool:
        """Return whether this member may take a snapshot now, to make default values permanent.

        These are the values that stored data has received for fields that it lacked.
        """
        local, applier = self._local, self._applier
        # Do not save a state that may be wrong. If the code has changed without declaring a new
        # version, a follower's copy is in doubt until it has been compared with the master's.
        may_be_wrong = local.build.is_undeclared and local.condition is not Condition.INTACT
        if local.quarantined or (may_be_wrong and not local.leads) or self._snapshotter.is_busy:
            return False
        # A new snapshot needs a later sequence than the previous one. It must also come after
        # ``unsaved_seq``, where data last received a default.
        if applier.applied <= max(self._snapshot_seq, self._usage.unsaved_seq):
            return False
        if applier.applied < min(self._last_seq_at_start, local.log.last_seq):
            return False  # the rest of the log from before the start may need defaults too
        # During a rolling upgrade, older members keep sending calls without the new fields, so take
        # only one snapshot each time that the cluster's version rises. Once the cluster has reached
        # this member's version, take them at intervals. A version of 0 (none logged) counts as 1.
        is_own_version_in_force = max(1, applier.version) >= local.build.version
        has_version_risen = applier.version > self._version_at_snapshot
        return has_version_risen or (is_own_version_in_force and now >= self._paused_until)

    def _turn_seconds(self) -> float:
        """Return a delay that keeps the members from pausing at the same time."""
        earlier = sum(name < self._local.name for name in self._local.log.configuration.everyone)
        return earlier * 2 * (self._host.settings.heartbeat_seconds + self._snapshot_seconds())

    def _snapshot_seconds(self) -> float:
        """Estimate how long a snapshot pauses the calls."""
        ids = self._host.parts.store.ids
        return (
            ids[0].size_bytes if ids else self._applier.applied_bytes
        ) / MACHINE_BYTES_PER_SECOND
