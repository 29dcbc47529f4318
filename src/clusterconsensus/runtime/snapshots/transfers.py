"""Snapshots on their way: pieces of an own file for others, those of a master's, and the install.

All of it blocks, so each step runs on a worker and reports back as an event of the core. Pieces for
others are read by the worker that reads the journal. Whatever writes shares a thread with the
taking of snapshots, which is given up when a master's snapshot comes: it would be older.

An install may take long. The event loop goes on meanwhile, and heartbeats are answered; but nothing
is applied, and nothing may be asked of the state, until it is done.
"""

from __future__ import annotations

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.types import SnapshotId
from clusterconsensus.errors import ConsensusError, DiskFullError, SnapshotError
from clusterconsensus.runtime.applier import Installed
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.snapshots.snapshotter import SnapshotListener, Snapshotter
from clusterconsensus.storage.snapshot_format import SnapshotHead

KEPT = 2
"""The newest snapshots that are always kept: should one be damaged, there is the other."""


class SnapshotTransfers:
    """Performs the effects about snapshots. All calls in the event loop.

    Arguments:
        host: The running member.
        snapshotter: Is told when its work is not needed; what is received is written by the same
            worker.
        listener: Is told of installs, and of snapshots that cannot be kept: the master sends them
            again.
    """

    def __init__(self, host: Host, snapshotter: Snapshotter, listener: SnapshotListener) -> None:
        self._host = host
        self._store = host.parts.store
        self._applier = host.parts.applier
        self._reader = host.parts.reader
        self._worker = host.parts.archiver
        self._snapshotter = snapshotter
        self._listener = listener
        self._stopped = False
        self._installs = 0
        """How many were asked for and are not complete."""
        self._receiving: SnapshotId | None = None
        """Of this one there may be a part on the disk."""
        self._trouble = ""
        """The code that was told last, until a snapshot was received as a whole."""

    @property
    def installing(self) -> bool:
        """Whether nothing may be applied and nothing asked of the state now."""
        return self._applier.installing

    def stop(self) -> None:
        """Report nothing more."""
        self._stopped = True

    def load(self, effect: effects.LoadChunk) -> None:
        """Perform ``LoadChunk``."""
        snapshot, offset = effect.snapshot, effect.offset

        def done(chunk: bytes | None, error: Exception | None) -> None:
            if self._stopped:
                return
            if error is not None:
                self._host.fail(error)
            else:
                self._host.post(events.ChunkLoaded(effect.to, snapshot, offset, chunk or b""))
                if not chunk:
                    self._listener.renew()  # that it was only the oldest does no harm

        self._reader.call(lambda: self._store.read_chunk(snapshot, offset, effect.max_bytes), done)

    def keep_chunk(self, effect: effects.StoreChunk) -> None:
        """Perform ``StoreChunk``. Where it fails nothing is reported: the master sends something
        again after a while and is then told what is wanted."""
        store, snapshot = self._store, effect.snapshot
        self._snapshotter.abandon()
        self._receiving = snapshot

        def keep() -> int | SnapshotHead:
            wanted = store.receive(snapshot, effect.offset, effect.chunk)
            return wanted if wanted < snapshot.size_bytes else store.finish(snapshot)

        def done(found: int | SnapshotHead | None, error: Exception | None) -> None:
            if self._stopped:
                return
            if isinstance(error, SnapshotError | DiskFullError):
                if error.code != self._trouble:
                    self._trouble = error.code
                    self._listener.on_trouble(error.code, str(error))
            elif error is not None:
                self._host.fail(error)
            elif isinstance(found, SnapshotHead):
                self._trouble = ""
                self._host.post(
                    events.SnapshotStored(
                        snapshot, found.configuration_seq, found.configuration, found.time
                    )
                )
            elif found is not None:
                self._host.post(events.ChunkStored(snapshot, found))

        self._worker.call(keep, done)

    def give_up(self, commit: float) -> None:
        """Remove what was received of a snapshot, if everything that it covers is here by now."""
        if self._receiving is not None and self._receiving.seq <= commit:
            self._receiving = None
            self._worker.call(self._store.drop_received, lambda *_: None)

    def install(self, effect: effects.Install) -> None:
        """Perform ``Install``. If it fails the member cannot go on: its state is what nobody
        knows."""
        store, applier = self._store, self._applier
        applier.begin_install()
        self._installs += 1
        self._snapshotter.abandon()

        def install() -> Installed:
            head, sessions, state = store.load(effect.snapshot)
            return applier.install(
                head.position.seq,
                head.checksum,
                head.time,
                sessions,
                state,
                head.level,
                head.tokens,
            )

        def done(installed: Installed | None, error: Exception | None) -> None:
            self._installs -= 1
            if self._stopped:
                return
            if error is not None:
                self._host.fail(error)
            elif installed is not None and not self._installs:
                # Behind a snapshot that gives way to the next one the log has nothing any more.
                applier.end_install(installed)
                self._snapshotter.on_installed()
                self._listener.on_installed()
                self._host.post(events.Applied(installed.seq, installed.checksum, installed.level))

        self._worker.call(install, done)

    def forget(self, keep: tuple[SnapshotId, ...]) -> None:
        """Perform that part of ``Compact``: remove the snapshots other than the newest two and
        those in ``keep``."""
        store = self._store

        def forget() -> None:
            store.keep((*store.ids[:KEPT], *keep))

        def done(_: None, error: Exception | None) -> None:
            if self._stopped or error is None:
                return
            if isinstance(error, ConsensusError):
                self._listener.on_trouble(error.code, str(error))
            else:
                self._host.fail(error)

        self._worker.call(forget, done)
