"""The I/O of snapshot transfers: reading chunks, storing chunks and installing a snapshot.

Each step blocks, so it runs on a worker and reports back with a core event. Outgoing chunks are
read on the journal's reader thread. Writes share a thread with local snapshots, which are aborted
when the master's newer snapshot arrives.

Installation may be slow. The event loop keeps responding to heartbeats, but the state cannot be
changed or read until it is done.
"""

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.types import SnapshotId
from clusterconsensus.errors import ConsensusError, DiskFullError, ReplayError, SnapshotError
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.replicated_data import Installed
from clusterconsensus.runtime.snapshots.snapshotter import SnapshotListener, Snapshotter
from clusterconsensus.storage.snapshot_format import SnapshotHead

KEPT = 2
"""The number of snapshots always kept, so that there is a fallback if one is corrupt."""


class SnapshotTransfers:
    """The executor of the core's snapshot effects. Must be called from the event loop.

    Arguments:
        host: The running member.
        snapshotter: Is interrupted when a snapshot arrives, because both use the same worker.
        listener: Is notified of installations, and of failures to store a snapshot, which the
            master then resends.
    """

    def __init__(self, host: Host, snapshotter: Snapshotter, listener: SnapshotListener) -> None:
        self._host = host
        self._store = host.parts.store
        self._applier = host.parts.applier
        self._reader = host.parts.reader
        self._worker = host.parts.snapshot_worker
        self._snapshotter = snapshotter
        self._listener = listener
        self._stopped = False
        self._pending_installs = 0
        """The number of installations that are requested but not complete."""
        self._receiving: SnapshotId | None = None
        """The snapshot that may be partially received on disk."""
        self.has_failed = False
        """Whether the state machine failed to install the latest snapshot."""
        self._reported_error_code = ""
        """The last reported error code; cleared when a snapshot is fully received."""

    @property
    def installing(self) -> bool:
        """Whether a snapshot is being installed, so the state cannot be changed or read."""
        return self._applier.installing

    def stop(self) -> None:
        """Ignore the results of the operations in progress."""
        self._stopped = True

    def load(self, effect: effects.LoadChunk) -> None:
        """Read a snapshot chunk on a worker, and post it to the core.

        The core sends it to a lagging member. If the snapshot is missing or corrupt, a new one is
        requested, so that the transfer can start again.
        """
        snapshot = effect.snapshot
        offset = effect.offset

        def done(chunk: bytes | None, error: Exception | None) -> None:
            """Post the chunk. An empty one means that the snapshot is missing or corrupt."""
            if self._stopped:
                return
            if error is not None:
                self._host.fail(error)
            else:
                self._host.post(events.ChunkLoaded(effect.to, snapshot, offset, chunk or b""))
                if not chunk:
                    # The snapshot may just be an old one that was deleted. Renewing does no harm.
                    self._listener.renew()

        self._reader.call(lambda: self._store.read_chunk(snapshot, offset, effect.max_bytes), done)

    def keep_chunk(self, effect: effects.StoreChunk) -> None:
        """Store a received chunk on a worker, and report the progress to the core.

        A failure is not reported to the core: the master resends after a timeout and then learns
        the expected offset.
        """
        store = self._store
        snapshot = effect.snapshot
        # A local snapshot would be older than this one, and would occupy the same worker.
        self._snapshotter.abandon()
        self._receiving = snapshot

        def keep() -> int | SnapshotHead:
            """Return the next expected offset, or the header once the snapshot is complete."""
            next_offset = store.receive(snapshot, effect.offset, effect.chunk)
            return next_offset if next_offset < snapshot.size_bytes else store.finish(snapshot)

        def done(progress: int | SnapshotHead | None, error: Exception | None) -> None:
            """Post the progress to the core, or report the error."""
            if self._stopped:
                return
            if isinstance(error, SnapshotError | DiskFullError):
                # The master keeps resending the chunk, so report each kind of failure only once.
                if error.code != self._reported_error_code:
                    self._reported_error_code = error.code
                    self._listener.on_trouble(error.code, str(error))
            elif error is not None:
                self._host.fail(error)
            elif isinstance(progress, SnapshotHead):
                self._reported_error_code = ""
                self._host.post(
                    events.SnapshotStored(
                        snapshot, progress.configuration_seq, progress.configuration, progress.time
                    )
                )
            elif progress is not None:
                self._host.post(events.ChunkStored(snapshot, progress))

        self._worker.call(keep, done)

    def abandon_obsolete(self, covered_seq: float) -> None:
        """Delete a partially received snapshot if it ends at or before ``covered_seq``."""
        if self._receiving is not None and self._receiving.seq <= covered_seq:
            self._receiving = None
            self._worker.call(self._store.drop_received, lambda *_: None)

    def install(self, effect: effects.Install) -> None:
        """Replace the state with a received snapshot, on a worker.

        If the state machine refuses the snapshot (``ReplayError``), this member keeps running, but
        its state is quarantined until it is repaired. Any other error stops the member.
        """
        store = self._store
        applier = self._applier
        applier.begin_install()
        self._pending_installs += 1
        self._snapshotter.abandon()  # a local snapshot in progress would be older than this one

        def done(installed: Installed | None, error: Exception | None) -> None:
            self._pending_installs -= 1
            if self._stopped:
                # If the install has ended despite the stop, a ``DiskState`` can resume from it.
                if installed is not None and not self._pending_installs:
                    applier.end_install(installed)
                    self._snapshotter.on_installed()
                return
            if error is not None and not isinstance(error, ReplayError):
                self._host.fail(error)
            elif not self._pending_installs:
                # Several installations may be queued. Applying resumes only after the last, because
                # the log entries that followed the earlier snapshots are gone.
                self._end_install(effect.snapshot, installed, error)

        self._worker.call(lambda: applier.install_from(store, effect.snapshot), done)

    def _end_install(
        self, snapshot: SnapshotId, installed: Installed | None, error: ReplayError | None
    ) -> None:
        """Resume applying after an installation, and report its success or failure to the core.

        Either ``installed`` holds the snapshot's sessions and other metadata, or ``error`` says why
        the state machine has refused the snapshot.
        """
        applier = self._applier
        host = self._host
        # A *repair* replaces a state that is wrong, rather than one that lags. Such a state is
        # quarantined, which suspends the snapshotter, or was left undefined by a failure.
        is_repair = self._snapshotter.is_suspended or bool(applier.failure)
        self.has_failed = error is not None
        if error is not None:
            applier.abandon_install(snapshot.seq, error)
        elif installed is not None:
            applier.end_install(installed)
        self._snapshotter.on_installed()
        self._listener.on_installed()
        # The sequence of the newest change (``changed``) is unknown after a snapshot.
        host.post(
            events.Applied(
                applier.applied, applier.checksum, applier.level, changed=0, version=applier.version
            )
        )
        if error is not None:
            host.post(events.CopyFailed(str(error)))
        elif is_repair:
            host.post(events.CopyReplaced())
        if is_repair:
            # Unlike other installations, a repair keeps the log. The core compacts the log when a
            # snapshot is taken, but a quarantined member takes none, so report this one as taken.
            # The core keeps the entries after the previous snapshot (``older_seq``) as a fallback.
            older_seqs = [other.seq for other in self._store.ids if other.seq < snapshot.seq]
            host.post(events.SnapshotTaken(snapshot, older_seq=max(older_seqs, default=0)))

    def delete_old_snapshots(self, keep: tuple[SnapshotId, ...]) -> None:
        """Delete all snapshots except the newest two and those in ``keep``."""
        store = self._store

        def delete() -> None:
            store.keep((*store.ids[:KEPT], *keep))

        def done(_: None, error: Exception | None) -> None:
            if self._stopped or error is None:
                return
            if isinstance(error, ConsensusError):
                self._listener.on_trouble(error.code, str(error))
            else:
                self._host.fail(error)

        self._worker.call(delete, done)
