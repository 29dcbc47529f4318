"""Measurement and logging of snapshot transfers, on the master and on the receiver."""

from __future__ import annotations

import math
from dataclasses import dataclass

from clusterconsensus.consensus.catchup import PATIENCE
from clusterconsensus.consensus.types import SnapshotId, member_id_of
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.status import TransferProgress

LOG_SECONDS = 10.0
"""The interval between log lines about a transfer that makes progress."""


@dataclass
class Measurement:
    """The samples of one transfer. The rate is measured since its start, stall or restart."""

    snapshot: SnapshotId
    began_at: float
    first_bytes: int
    moved_at: float
    done_bytes: int
    log_at: float = -math.inf


class TransferMonitor:
    """A monitor that samples the offsets of snapshot transfers, and estimates the time left.

    Arguments:
        host: The running member.
    """

    def __init__(self, host: Host) -> None:
        self._parts = host.parts
        self._clock = host.clock
        settings = host.settings
        self._rate_limit = settings.catch_up_bytes_per_second
        self._stalled_seconds = (
            PATIENCE * settings.election_timeout_seconds + settings.piece_bytes / self._rate_limit
        )
        self._measurements: dict[str, Measurement] = {}

    def read(self) -> dict[str, TransferProgress]:
        """Sample the transfers, and return ``Status.transfers``."""
        replica, now = self._parts.replica, self._clock()
        offsets = {
            member_id_of(name): (sending.snapshot, sending.acked)
            for name, sending in replica.master.catch_up.sending.items()
            if name in replica.local.log.seats and sending.acked  # the member may have exited
        }
        if (receiving := replica.receiver.snapshot) and not replica.local.leads:
            offsets[self._parts.member.id] = (receiving, replica.receiver.received_bytes)
        previous, self._measurements = self._measurements, {}
        transfers = {}
        for name, (snapshot, done) in offsets.items():
            measured = previous.get(name)
            if measured is None or measured.snapshot != snapshot:
                measured = Measurement(snapshot, now, done, now, done)
            transfers[name] = self._update(measured, done, now)
            self._measurements[name] = measured
        return transfers

    def _update(self, measured: Measurement, done: int, now: float) -> TransferProgress:
        total = measured.snapshot.size_bytes
        is_stalled = now - measured.moved_at >= self._stalled_seconds
        if done != measured.done_bytes:
            # The first chunks arrive in a burst, which would overstate the rate.
            if is_stalled or not 0 < measured.done_bytes < done:
                measured.began_at, measured.first_bytes = now, done
            measured.moved_at, measured.done_bytes = now, done
        elif is_stalled:
            return TransferProgress(done, total, None)
        moved, seconds = done - measured.first_bytes, now - measured.began_at
        rate = moved / seconds if moved and seconds else self._rate_limit
        return TransferProgress(done, total, (total - done) / rate)

    def look(self) -> None:
        """Log each transfer when it is first seen, and then at intervals unless it has stalled."""
        for name, progress in self.read().items():
            measured, now = self._measurements[name], self._clock()
            if now >= measured.log_at and progress.seconds_left is not None:
                measured.log_at = now + LOG_SECONDS
                self._parts.logger.info("snapshot transfer to member %s: %s", name, progress)
