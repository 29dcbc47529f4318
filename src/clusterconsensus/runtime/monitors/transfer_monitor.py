"""Measurement and logging of snapshot transfers, on the master and on the receiver."""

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
    """The offset at ``began_at``."""
    moved_at: float
    """When the offset last changed."""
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
        # The master counts the receiver of a stalled transfer as in contact for this long.
        contact_seconds = PATIENCE * settings.election_timeout_seconds
        # The rate limit delays each chunk, and that delay must not count as a stall.
        chunk_seconds = settings.piece_bytes / self._rate_limit
        self._stalled_seconds = contact_seconds + chunk_seconds
        """How long without progress makes a transfer count as stalled."""
        self._measurements: dict[str, Measurement] = {}
        """The measurement of each current transfer, by the receiver's id."""

    def read(self) -> dict[str, TransferProgress]:
        """Return the progress of each snapshot transfer from or to this member, by receiver id.

        Each call also adds a sample to the measurement of the transfer's rate.
        """
        replica = self._parts.replica
        now = self._clock()
        # An outgoing transfer counts if its receiver is still in the configuration (``seats``), and
        # has acknowledged data. Until it has, the receiver may have exited.
        offsets = {
            member_id_of(name): (sending.snapshot, sending.acked)
            for name, sending in replica.master.catch_up.sending.items()
            if name in replica.local.log.seats and sending.acked
        }
        if (receiving := replica.receiver.snapshot) and not replica.local.leads:
            offsets[self._parts.member.id] = (receiving, replica.receiver.received_bytes)
        previous = self._measurements
        self._measurements = {}
        transfers = {}
        for name, (snapshot, done_bytes) in offsets.items():
            measured = previous.get(name)
            if measured is None or measured.snapshot != snapshot:
                measured = Measurement(
                    snapshot,
                    began_at=now,
                    first_bytes=done_bytes,
                    moved_at=now,
                    done_bytes=done_bytes,
                )
            transfers[name] = self._update(measured, done_bytes, now)
            self._measurements[name] = measured
        return transfers

    def _update(self, measured: Measurement, done_bytes: int, now: float) -> TransferProgress:
        """Record a transfer's offset, and return its progress with an estimate of the time left.

        The rate is the average since ``measured.began_at``, when the offset was ``first_bytes``.
        The estimate is None if the offset has not moved for too long.
        """
        total_bytes = measured.snapshot.size_bytes
        is_stalled = now - measured.moved_at >= self._stalled_seconds
        if done_bytes != measured.done_bytes:
            # Measure the rate afresh after a stall or a restart. Also do so at the first progress,
            # because the first chunks arrive in a burst, which would overstate the rate.
            has_begun_or_restarted = not 0 < measured.done_bytes < done_bytes
            if is_stalled or has_begun_or_restarted:
                measured.began_at = now
                measured.first_bytes = done_bytes
            measured.moved_at = now
            measured.done_bytes = done_bytes
        elif is_stalled:
            return TransferProgress(done_bytes, total_bytes, None)
        measured_bytes = done_bytes - measured.first_bytes
        seconds = now - measured.began_at
        # Until there is a measurement, assume the configured limit.
        rate = measured_bytes / seconds if measured_bytes and seconds else self._rate_limit
        return TransferProgress(done_bytes, total_bytes, (total_bytes - done_bytes) / rate)

    def check(self) -> None:
        """Log each transfer when it is first seen, and then at intervals unless it has stalled."""
        for name, progress in self.read().items():
            measured = self._measurements[name]
            now = self._clock()
            if now >= measured.log_at and progress.seconds_left is not None:
                measured.log_at = now + LOG_SECONDS
                self._parts.logger.info("snapshot transfer to member %s: %s", name, progress)
