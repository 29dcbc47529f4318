"""The disk of one simulated machine: an implementation of ``Files``.

Readers see the page cache, but only durable data is sure to survive a power failure. Any subset of
the unsynced writes and directory changes may survive too, and any subset of a write's sectors. Each
file therefore keeps its *cached* bytes, its *durable* bytes and a list of unsynced writes. The cost
of a sync depends on the bytes written, not on the file's size.

A killed process loses only its locks and open files. The next process can read its unsynced writes
from the page cache, but they are still not durable.

The disk can also inject faults: failed operations, a failed sync that drops writes which readers
still see, a full disk, flipped bits, overwritten blocks, a rollback to an older image, and ignored
syncs.

All randomness comes from the caller's ``random.Random``. A disk is not thread-safe.
``verification.journals.crash_states`` enumerates all states that a power failure can leave.
"""

import errno
from collections.abc import Callable
from random import Random

from clusterconsensus.simulation.world.content import Change, Content, Image, put, survivors
from clusterconsensus.storage.files import FileLock, LockHeldError, WritableFile, parent_of

HOLDER = "simulated"
"""The lock owner that ``lock_holder`` reports."""

UNLIMITED_BYTES = 1 << 40


class PowerFailure(BaseException):
    """The process died during a disk operation. This is not an ``Exception``, because only the
    simulator may catch it.
    """


class DiskFile:
    """A file opened for writing. It becomes unusable when its process dies."""

    __slots__ = ("_closed", "_content", "_disk", "_path", "_process")

    def __init__(self, disk: Disk, path: str, content: Content) -> None:
        self._disk = disk
        self._path = path
        self._content = content
        self._process = disk.process
        self._closed = False

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        disk, content, written = self._disk, self._content, bytes(data)
        self._check()
        disk.begin("pwrite", self._path)
        grows = offset + len(written) - len(content.cached)
        if grows > 0 and grows > (space := disk.space_bytes()):
            written = written[: max(0, len(written) - grows + space)]
            content.writes.append((offset, written))
            put(content.cached, offset, written)
            raise OSError(errno.ENOSPC, "no space left on device", self._path)
        content.writes.append((offset, written))
        put(content.cached, offset, written)

    def reserve(self, size_bytes: int) -> None:
        self.pwrite(bytes(size_bytes), 0)

    def datasync(self) -> None:
        disk, content = self._disk, self._content
        self._check()
        disk.begin("datasync", self._path, content)
        if disk.lie:
            return
        writes, content.writes = content.writes, []
        for offset, data in writes:
            put(content.durable, offset, data)
        if disk.on_durable is not None:
            for offset, data in writes:
                disk.on_durable(self._path, offset, data)

    def close(self) -> None:
        self._closed = True

    def _check(self) -> None:
        if self._process != self._disk.process:
            raise PowerFailure(f"{self._path}: the process that opened it is dead")
        if self._closed:
            raise OSError(errno.EBADF, "the file is closed", self._path)


class DiskLock:
    """A file lock, which is released when its process dies."""

    __slots__ = ("_disk", "_path", "_process")

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._process = disk.process

    def release(self) -> None:
        if self._process == self._disk.process:
            self._disk.locks.discard(self._path)


class Disk:
    """A simulated disk that implements ``Files`` and can lose unsynced writes.

    Arguments:
        image: The initial contents; empty by default.

    Attributes:
        before: A hook called before each modifying or syncing operation, with its name and path
            (the target, for a rename). It may raise ``OSError`` to fail the operation, or
            ``PowerFailure`` to kill the process.
        on_durable: A hook called with the path, offset and data of each write that a sync made
            durable, in order. The path is the one used to open the file. Writes that happen to
            survive a power failure are not reported.
        dead: Whether the process has died. Every operation then raises ``PowerFailure`` until
            ``after_process_crash`` or ``after_power_failure`` is called.
        capacity_bytes: The size of the disk. A write that does not fit is truncated and fails with
            ENOSPC.
        honest: Whether ``free_bytes`` reflects ``capacity_bytes``.
        lie: Whether syncs report success without syncing. This is outside the fault model.
        operations: The number of modifying or syncing operations attempted.
        process: The number of the current process, which owns the open files and locks.
        directories, names: The directories and files that readers see.
        durable_directories, durable_names: The directories and files that survive a power failure.
        changes: The unsynced changes of each directory, in order.
        locks: The paths of the locks that are held.
    """

    def __init__(self, image: Image | None = None) -> None:
        self.before: Callable[[str, str], None] | None = None
        self.on_durable: Callable[[str, int, bytes], None] | None = None
        self.dead = False
        self.capacity_bytes = UNLIMITED_BYTES
        self.honest = True
        self.lie = False
        self.operations = 0
        self.process = 0
        self.locks: set[str] = set()
        self.directories: set[str] = set()
        self.durable_directories: set[str] = set()
        self.names: dict[str, Content] = {}
        self.durable_names: dict[str, Content] = {}
        self.changes: dict[str, list[Change]] = {}
        self._failures: dict[str, list[tuple[OSError, bool]]] = {}
        self.restore_image(image or Image())

    # -- Files

    def make_directory(self, path: str) -> bool:
        self._alive()
        if path in self.directories:
            return False
        self._directory(parent_of(path))
        self.begin("make_directory", path)
        self.directories.add(path)
        return True

    def is_directory(self, path: str) -> bool:
        self._alive()
        return path in self.directories

    def list_directory(self, path: str) -> list[str]:
        self._alive()
        self._directory(path)
        start = path.rstrip("/") + "/"
        length = len(start)
        found = [name[length:] for name in self.names if name.startswith(start)]
        found += [name[length:] for name in self.directories if name.startswith(start)]
        return sorted(name for name in found if name and "/" not in name)

    def sync_directory(self, path: str) -> None:
        self.begin("sync_directory", path)
        self._directory(path)
        if self.lie:
            return
        self.durable_directories |= {name for name in self.directories if parent_of(name) == path}
        for change in self.changes.pop(path, ()):
            change.apply(self.durable_names)

    def size(self, path: str) -> int:
        self._alive()
        return len(self.content(path).cached)

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        self._alive()
        if self._failures:
            self._fail("read", None)
        return bytes(self.content(path).cached[offset : None if size is None else offset + size])

    def create(self, path: str) -> WritableFile:
        self.begin("create", path)
        self._directory(parent_of(path))
        self._change(Change("", path, Content()))
        return DiskFile(self, path, self.names[path])

    def open(self, path: str) -> WritableFile:
        self._alive()
        return DiskFile(self, path, self.content(path))

    def rename(self, source: str, target: str) -> None:
        self.begin("rename", target)
        content = self.content(source)
        if parent_of(source) == parent_of(target):
            self._change(Change(source, target, content))
        else:  # each directory's sync makes only its own half durable
            self._directory(parent_of(target))
            self._change(Change(source, "", content))
            self._change(Change("", target, content))

    def remove(self, path: str) -> None:
        self.begin("remove", path)
        self.content(path)
        self._change(Change(path, "", None))

    def free_bytes(self, path: str) -> int:
        self._alive()
        return max(0, self.space_bytes()) if self.honest else UNLIMITED_BYTES

    def lock(self, path: str) -> FileLock:
        self.begin("lock", path)
        if path in self.locks:
            raise LockHeldError(HOLDER)
        if path not in self.names:
            self._directory(parent_of(path))
            self._change(Change("", path, Content()))
        self.locks.add(path)
        return DiskLock(self, path)

    def lock_holder(self, path: str) -> str:
        self._alive()
        return HOLDER if path in self.locks else ""

    # -- crashes

    def kill(self) -> None:
        """Mark the process as dead. All operations fail until a new process gets the disk."""
        self.dead = True

    def after_process_crash(self) -> None:
        """Prepare the disk for a new process after a kill. Unsynced writes stay visible and
        unsynced.

        Locks, open files, hooks and planned failures are cleared.
        """
        self.dead = False
        self.process += 1
        self.before = self.on_durable = None
        self.locks.clear()
        self._failures.clear()

    def after_power_failure(self, chance: Random) -> None:
        """Prepare the disk for a new process after a power failure.

        Each unsynced directory change is kept or lost, and each unsynced write is kept, lost or
        torn, all independently. Afterwards readers see only durable data.

        Arguments:
            chance: The random generator. The same disk state and seed give the same result.
        """
        self.after_process_crash()
        for path in sorted(self.directories - self.durable_directories):
            if parent_of(path) in self.durable_directories and chance.random() < 0.5:
                self.durable_directories.add(path)
        for directory in sorted(self.changes):
            for change in self.changes[directory]:
                if chance.random() < 0.5:
                    change.apply(self.durable_names)
        self.changes = {}
        self.directories = set(self.durable_directories)
        self.durable_names = {
            path: content
            for path, content in self.durable_names.items()
            if parent_of(path) in self.directories
        }
        self.names = dict(self.durable_names)
        for path in sorted(self.names):
            content = self.names[path]
            for offset, data in content.writes:
                for start, end in survivors(offset, len(data), chance):
                    put(content.durable, offset + start, data[start:end])
            content.writes.clear()
            content.cached[:] = content.durable

    # -- faults

    def spare(self) -> None:
        """Cancel all failures planned with ``fail_next``."""
        self._failures.clear()

    def fail_next(self, operation: str, error: OSError, drop: bool = True) -> None:
        """Make the next operation of a kind fail. Each further call fails one more.

        Arguments:
            operation: An operation name as passed to ``before``, or ``read``.
            error: The error to raise.
            drop: For ``datasync``: whether the pending writes never become durable, although
                readers still see them. If False, a later sync can still persist them.
        """
        self._failures.setdefault(operation, []).append((error, drop))

    def flip(self, path: str, offset: int, bit: int) -> bool:
        """Flip one durable bit. Return False if ``offset`` is beyond the durable end of the
        file.
        """
        content = self.content(path)
        if offset >= len(content.durable):
            return False
        content.damage(offset, bytes([content.durable[offset] ^ 1 << bit]))
        return True

    def overwrite(self, path: str, offset: int, data: bytes) -> None:
        """Overwrite durable bytes, as a misdirected or stale write would. The file does not
        grow.
        """
        self.content(path).damage(offset, data)

    def snapshot_image(self) -> Image:
        """Return an image of the durable contents, without any unsynced data. This also works after
        the process has died.
        """
        return Image(
            tuple(sorted(self.durable_directories)),
            {
                path: bytes(content.durable)
                for path, content in sorted(self.durable_names.items())
                if parent_of(path) in self.durable_directories
            },
        )

    def restore_image(self, image: Image) -> None:
        """Replace the disk's contents. Writes to files that are already open are lost."""
        self.directories = set(image.directories)
        self.durable_directories = set(image.directories)
        self.names = {path: Content(data) for path, data in image.files.items()}
        self.durable_names = dict(self.names)
        self.changes = {}

    def wipe(self) -> None:
        """Erase the disk."""
        self.restore_image(Image())

    # -- inspection

    def paths(self) -> list[str]:
        """Return the sorted paths of all visible files, even after the process has died."""
        return sorted(self.names)

    def content(self, path: str) -> Content:
        """Return a file's live ``Content``, not a copy.

        Raises:
            FileNotFoundError: there is no such file.
        """
        found = self.names.get(path)
        if found is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        return found

    def space_bytes(self) -> int:
        """Return the actual free space. It is negative if the capacity was set below the usage."""
        return self.capacity_bytes - sum(len(content.cached) for content in self.names.values())

    # -- internals

    def begin(self, operation: str, path: str, syncs: Content | None = None) -> None:
        """Run the hook and planned failures before a modifying or syncing operation."""
        if self.dead:
            self._alive()
        self.operations += 1
        if self.before is not None:
            try:
                self.before(operation, path)
            except PowerFailure:
                self.dead = True
                raise
            except OSError:
                if syncs is not None:
                    syncs.writes.clear()
                raise
            if self.dead:
                self._alive()
        if self._failures:
            self._fail(operation, syncs)

    def _fail(self, operation: str, syncs: Content | None) -> None:
        planned = self._failures.get(operation)
        if planned:
            error, drop = planned.pop(0)
            if drop and syncs is not None:
                syncs.writes.clear()
            raise error

    def _alive(self) -> None:
        if self.dead:
            raise PowerFailure("the process is dead")

    def _directory(self, path: str) -> None:
        if path not in self.directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)

    def _change(self, change: Change) -> None:
        change.apply(self.names)
        self.changes.setdefault(parent_of(change.added or change.removed), []).append(change)
