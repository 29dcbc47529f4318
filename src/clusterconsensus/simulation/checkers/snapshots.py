"""The snapshot files of a simulated machine, parsed from the raw disk.

The checker does not trust a member's claims about its snapshots. A file counts only if it is valid,
and once its contents and name would survive a power failure.
"""

from typing import NamedTuple

from clusterconsensus.errors import DamagedError
from clusterconsensus.simulation.checkers.instrumented_state import digest
from clusterconsensus.simulation.checkers.replay import Memory
from clusterconsensus.simulation.world.content import Content
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.snapshot_format import SnapshotFile, SnapshotHead, SnapshotRecordKind


class ValidSnapshot(NamedTuple):
    """A valid snapshot file: its header, the applier's metadata, and the encoded state."""

    head: SnapshotHead
    memory: Memory
    state: bytes

    @property
    def seq(self) -> int:
        """The last sequence that the snapshot covers."""
        return self.head.position.seq


class _DurableFile(Disk):
    """A ``Files`` implementation that reads the durable bytes of one file."""

    def __init__(self, content: Content) -> None:
        super().__init__()
        self._content = content

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        return bytes(self._content.durable[offset : None if size is None else offset + size])


def read_snapshot(path: str, content: Content) -> ValidSnapshot | None:
    """Parse the durable bytes of a snapshot file. Return None if it is incomplete or corrupt."""
    chunks: dict[SnapshotRecordKind, list[bytes]] = {kind: [] for kind in SnapshotRecordKind}
    try:
        file = SnapshotFile(_DurableFile(content), path)
        for kind, chunk in file.items():
            chunks[kind].append(chunk)
    except DamagedError:
        return None
    head, state = file.head, b"".join(chunks[SnapshotRecordKind.STATE])
    sessions = digest(b"".join(chunks[SnapshotRecordKind.SESSION]))
    held = Memory(head.position.seq, head.checksum, head.time, sessions)
    return ValidSnapshot(head, held, state)


class SnapshotsOnDisk:
    """The valid snapshots on one machine's disk.

    Arguments:
        disk: The machine's disk.
        directory: The member's directory.
    """

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._prefix = f"{directory}/snapshot-"
        self._known: dict[str, tuple[Content, int]] = {}
        self._looked_at = -1
        self._newest = 0

    def forget(self) -> None:
        """Clear the cache, because the disk was changed from outside the process."""
        self._known.clear()
        self._looked_at = -1

    def paths(self) -> list[str]:
        """Return the paths of all durable snapshot files, valid or not, oldest first."""
        names = self._disk.durable_names
        return sorted(
            path for path in names if path.startswith(self._prefix) and path.endswith(".snap")
        )

    def newest(self) -> int:
        """Return the last sequence in the newest valid snapshot, or 0 if there is none."""
        if self._looked_at != self._disk.operations:
            self._looked_at = self._disk.operations
            self._newest = max(map(self.seq, self.paths()), default=0)
        return self._newest

    def seq(self, path: str) -> int:
        """Return the last sequence in a snapshot, or 0 if it is corrupt."""
        content = self._disk.durable_names[path]
        known = self._known.get(path)
        if known is not None and known[0] is content:
            return known[1]
        if content.writes:
            return 0  # not synced yet
        snapshot = read_snapshot(path, content)
        seq = 0 if snapshot is None else snapshot.seq
        self._known[path] = (content, seq)
        return seq
