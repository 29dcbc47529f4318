"""The file system interface used by all storage code, and its POSIX implementation.

Storage code calls a ``Files`` object instead of the operating system, because a real disk does not
tear writes, fail syncs or fill up on demand. Tests and the simulator run the unchanged code on a
disk that does.

Paths are strings joined with ``/``. Operations raise only ``OSError``; the caller decides whether
an error is temporary, fatal or a sign of corruption. No file is memory-mapped, so a full or failing
disk never causes SIGBUS.

There are three levels of durability. ``pwrite`` alone guarantees nothing. ``datasync`` makes the
written bytes durable, with the metadata needed to read them. Creating, renaming or removing a file
is durable only after ``sync_directory`` (C-6).

While a directory is locked, ``RealFiles`` accesses it through an open descriptor instead of its
path. Changing the working directory, switching a symlink, mounting over the directory or moving it
then has no effect.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
import time
from typing import Protocol, Self
from weakref import WeakSet

from clusterconsensus.errors import DiskFullError, OutOfFilesError
from clusterconsensus.storage import system

logger = logging.getLogger("clusterconsensus.storage")

ZEROS = bytes(1024 * 1024)
"""A block of zeros for preallocating files."""
SYNC_BYTES = 4 * 1024 * 1024
"""The number of bytes that ``LargeFile`` writes between syncs."""

_READ_AT_MOST = 1024 * 1024 * 1024
_WRITE_AT_MOST = 1280 * 1024
"""The maximum size of one write call. From 2 MiB on, Linux looks for larger blocks of memory, which
can take several times as long.
"""


_PATIENCE_SECONDS = 0.25
"""How long to retry a held lock, because ``lock_holder`` takes it briefly to test it."""
_PAUSE_SECONDS = 0.01
_FILES_PAUSE_SECONDS = 0.1
"""The delay between attempts to open a file while file descriptors are exhausted."""

_HOLDER_BYTES = 64
"""The size of the process id field in a lock file. The PID namespace and host name follow it."""

UNKNOWN_HOLDER = "unknown"
"""The holder reported for a lock that is held by an unidentified process."""


class LockHeldError(Exception):
    """The file lock is already held.

    Arguments:
        holder: The holder's process id, with its host name if it is in another container; empty if
            unknown.
        is_own: Whether the current process holds the lock.
    """

    def __init__(self, holder: str, *, is_own: bool = False) -> None:
        super().__init__(f"held by {describe_holder(holder)}")
        self.holder = holder
        self.is_own = is_own


def describe_holder(holder: str) -> str:
    """Return a human-readable description of a lock's holder."""
    return "another process" if holder in ("", UNKNOWN_HOLDER) else f"process {holder}"


class WritableFile(Protocol):
    """A file opened for writing."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of ``data`` at byte ``offset``. The data is not durable until ``datasync``.

        Raises:
            OSError: the write failed. Any part of the data may have been written.
        """
        ...

    def reserve(self, size_bytes: int) -> None:
        """Preallocate ``size_bytes`` for an empty file, without syncing.

        The space reads as zeros, and writing to it needs no further disk space.

        Raises:
            OSError: there is not enough space.
        """
        ...

    def datasync(self) -> None:
        """Make all written data durable, with the metadata needed to read it.

        Raises:
            OSError: any write since the last successful sync may be lost, even if a retry succeeds
                (W2).
        """
        ...

    def close(self) -> None:
        """Close the file without syncing. Never raises."""
        ...


class FileLock(Protocol):
    """An exclusive lock that is held."""

    def release(self) -> None:
        """Release the lock. Never raises."""
        ...


class Files(Protocol):
    """The file operations that storage needs.

    One thread modifies a directory; other threads may call ``read`` and ``size`` concurrently.
    """

    def make_directory(self, path: str) -> bool:
        """Create a directory whose parent exists. Return False if it already exists."""
        ...

    def is_directory(self, path: str) -> bool:
        """Return whether the path is a directory."""
        ...

    def list_directory(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""
        ...

    def sync_directory(self, path: str) -> None:
        """Make file creations, renames and removals in a directory durable."""
        ...

    def size(self, path: str) -> int:
        """Return the size of a file in bytes."""
        ...

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        """Read ``size`` bytes (default: all) from ``offset``, or fewer if the file ends first."""
        ...

    def create(self, path: str) -> WritableFile:
        """Create or truncate a file and open it for writing."""
        ...

    def open(self, path: str) -> WritableFile:
        """Open an existing file for writing, without truncating it."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Rename atomically, replacing ``target``."""
        ...

    def remove(self, path: str) -> None:
        """Remove a file."""
        ...

    def free_bytes(self, path: str) -> int:
        """Return the free space of a directory's file system, in bytes."""
        ...

    def lock(self, path: str) -> FileLock:
        """Acquire an exclusive file lock without waiting.

        The process id is written to the file if there is space. The lock is released when the
        process exits, even by a crash.

        Raises:
            LockHeldError: the lock is already held.
        """
        ...

    def lock_holder(self, path: str) -> str:
        """Return the holder of a lock, or "" if it is free.

        This modifies nothing. The result may be out of date immediately.

        Raises:
            OSError: the lock file cannot be read.
        """
        ...


def parent_of(path: str) -> str:
    """Return the parent directory of a path."""
    return os.path.dirname(path.rstrip("/")) or ("/" if path.startswith("/") else ".")


def is_full(error: OSError) -> bool:
    """Return whether an error means that the disk is full or the user's quota is exceeded."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def is_out_of_files(error: OSError) -> bool:
    """Return whether an error means that the process or system is out of file descriptors."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


def shortage(error: OSError, text: str) -> DiskFullError | None:
    """Convert a temporary lack of disk space or file descriptors to an error with ``text``.

    Return None if ``error`` has another cause.
    """
    if is_out_of_files(error):
        return OutOfFilesError(text)
    return DiskFullError(text) if is_full(error) else None


class LargeFile:
    """A new file that is written sequentially.

    It is synced every few MiB, because one large final sync would delay the journal's writes.

    Raises:
        OSError: a file operation failed, here or in ``append`` or ``sync``.
    """

    def __init__(self, files: Files, path: str) -> None:
        self._file = files.create(path)
        self._unsynced = 0
        self.path = path
        self.size_bytes = 0

    def append(self, data: bytes | bytearray | memoryview) -> None:
        """Append ``data`` to the file."""
        self._file.pwrite(data, self.size_bytes)
        self.size_bytes += len(data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_BYTES:
            self.sync()

    def sync(self) -> None:
        """Make everything written so far durable."""
        self._file.datasync()
        self._unsynced = 0

    def close(self) -> None:
        """Close the file without syncing. Never raises."""
        self._file.close()


def deleted() -> OSError:
    """Return the error for syncing a deleted file, whose data would not survive a restart."""
    return OSError(errno.ENOENT, "the file was deleted while it was in use")


def too_large(error: OSError) -> OSError:
    """Replace EFBIG with an error that names RLIMIT_FSIZE; return other errors unchanged.

    The system's message does not mention the limit. It is not a temporary ``shortage``.
    """
    if error.errno != errno.EFBIG:
        return error
    return OSError(
        errno.EFBIG,
        "the file would be larger than this process may write: raise its limit (RLIMIT_FSIZE: "
        "ulimit -f, LimitFSIZE= of systemd) and start it again",
    )


class RealFile:
    """A ``WritableFile`` on a descriptor. Retries short or interrupted writes, not failed ones."""

    __slots__ = ("__weakref__", "descriptor", "has_links")

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.has_links = os.fstat(descriptor).st_nlink > 0  # some file systems always report 0
        _held.add(self)

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        written = 0
        try:
            if len(data) <= _WRITE_AT_MOST:
                written = os.pwrite(self.descriptor, data, offset)
                if written == len(data):
                    return
            rest = memoryview(data).cast("B")
            while written < len(rest):
                chunk = rest[written : written + _WRITE_AT_MOST]
                more = os.pwrite(self.descriptor, chunk, offset + written)
                if more <= 0:
                    raise OSError(errno.EIO, "a write made no progress")
                written += more
        except OSError as error:
            raise too_large(error) from None

    def reserve(self, size_bytes: int) -> None:
        try:
            if system.allocate(self.descriptor, size_bytes):
                return
        except OSError as error:
            raise too_large(error) from None
        for offset in range(0, size_bytes, len(ZEROS)):
            self.pwrite(memoryview(ZEROS)[: size_bytes - offset], offset)

    def datasync(self) -> None:
        system.sync_data(self.descriptor)
        if self.has_links and not os.fstat(self.descriptor).st_nlink:
            raise deleted()

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            # Important data is already synced, and a failed close still frees the descriptor.
            with contextlib.suppress(OSError):
                os.close(descriptor)


class _RealLock:
    """A held ``flock``, with an open descriptor of the lock file's directory."""

    __slots__ = ("__weakref__", "_descriptor", "_directory", "_files", "_path")

    def __init__(self, files: RealFiles, path: str, directory: int, descriptor: int) -> None:
        self._files = files
        self._path = path
        self._directory = directory
        self._descriptor = descriptor
        _held.add(self)

    def is_on(self, found: os.stat_result) -> bool:
        """Return whether this lock is on the file that the stat result describes."""
        with contextlib.suppress(OSError):  # the lock is being released concurrently
            return os.path.samestat(os.fstat(self._descriptor), found)
        return False

    def release(self) -> None:
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, 0)
        self.close()

    def close(self) -> None:
        """Close the descriptors. The lock is released once all forked copies are closed too."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            self._files.unsettle(self._path, self._directory)
            for each in (descriptor, self._directory):
                with contextlib.suppress(OSError):
                    os.close(each)


_held: WeakSet[RealFile | _RealLock] = WeakSet()


def _on_forked() -> None:
    """Close inherited files and locks in a forked child.

    The child must not write to the parent's files, or keep a lock alive after the parent exits.
    """
    for each in list(_held):
        each.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)


class RealFiles:
    """The ``Files`` implementation for POSIX file systems."""

    _settled: dict[str, int]
    """Open descriptors of the locked directories, by path."""

    def __new__(cls, *_: object, **__: object) -> Self:
        system.check_system()
        instance = super().__new__(cls)
        instance._settled = {}
        return instance

    def _at(self, path: str) -> tuple[str, int | None]:
        """Return ``(name, dir_fd)`` for a file in a locked directory, else ``(path, None)``."""
        directory = self._settled.get(parent_of(path))
        return (path, None) if directory is None else (os.path.basename(path), directory)

    def _open(self, path: str, flags: int) -> int:
        name, directory = self._at(path)
        return os.open(name, flags, 0o600, dir_fd=directory)

    def _open_to_read(self, path: str, flags: int = os.O_RDONLY) -> int:
        """Open a file for reading. In a locked directory, wait if descriptors are exhausted.

        Failing instead would make the member treat its own directory as corrupt.
        """
        waits = False
        while True:
            try:
                descriptor = self._open(path, flags)
            except OSError as error:
                if not is_out_of_files(error) or self._at(path)[1] is None:
                    raise
                if not waits:
                    logger.error("%s: cannot be read yet: %s", path, error.strerror)
                waits = True
                time.sleep(_FILES_PAUSE_SECONDS)
            else:
                if waits:
                    logger.warning("%s: can be read again", path)
                return descriptor

    def make_directory(self, path: str) -> bool:
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            return False
        return True

    def is_directory(self, path: str) -> bool:
        return os.path.isdir(path)

    def list_directory(self, path: str) -> list[str]:
        if path not in self._settled:
            return sorted(os.listdir(path))
        # Reopen the directory: listing moves a position that duplicated descriptors share.
        while True:
            descriptor = self._open_to_read(f"{path}/.", os.O_RDONLY | os.O_DIRECTORY)
            try:
                return sorted(os.listdir(descriptor))
            except OSError as error:  # listdir needs a second descriptor
                if not is_out_of_files(error):
                    raise
            finally:
                os.close(descriptor)
            time.sleep(_FILES_PAUSE_SECONDS)

    def sync_directory(self, path: str) -> None:
        settled = self._settled.get(path)
        if settled is not None:
            system.sync_names(settled)
            return
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        except PermissionError:
            # The user may traverse the directory but not read it.
            system.sync_everything()
            return
        try:
            system.sync_names(descriptor)
        finally:
            os.close(descriptor)

    def size(self, path: str) -> int:
        name, directory = self._at(path)
        return os.stat(name, dir_fd=directory).st_size

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        descriptor = self._open_to_read(path)
        try:
            wanted = os.fstat(descriptor).st_size - offset if size is None else size
            data = os.pread(descriptor, max(0, min(wanted, _READ_AT_MOST)), offset)
            if len(data) == wanted or not data:
                return data
            chunks = [data]
            got = len(data)
            while got < wanted and (data := os.pread(descriptor, wanted - got, offset + got)):
                chunks.append(data)
                got += len(data)
            return b"".join(chunks)
        finally:
            os.close(descriptor)

    def create(self, path: str) -> WritableFile:
        return RealFile(self._open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC))

    def open(self, path: str) -> WritableFile:
        return RealFile(self._open(path, os.O_WRONLY))

    def rename(self, source: str, target: str) -> None:
        name, directory = self._at(source)
        new_name, new_directory = self._at(target)
        os.rename(name, new_name, src_dir_fd=directory, dst_dir_fd=new_directory)

    def remove(self, path: str) -> None:
        name, directory = self._at(path)
        os.remove(name, dir_fd=directory)

    def free_bytes(self, path: str) -> int:
        return system.free_bytes(self._settled.get(path, path))

    def lock(self, path: str) -> FileLock:
        parent = parent_of(path)
        with contextlib.ExitStack() as opened:
            directory = os.open(parent, os.O_RDONLY | os.O_DIRECTORY)
            opened.callback(os.close, directory)
            flags = os.O_RDWR | os.O_CREAT
            descriptor = os.open(os.path.basename(path), flags, 0o600, dir_fd=directory)
            opened.callback(os.close, descriptor)
            until = time.monotonic() + _PATIENCE_SECONDS
            # Lock the directory too, so that deleting the lock file admits no second process.
            while not (system.lock(descriptor) and _lock_directory(directory)):
                if time.monotonic() >= until:
                    raise _held_error(descriptor)
                time.sleep(_PAUSE_SECONDS)
            try:
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, _signature(), 0)
            except OSError as error:
                if not is_full(error):  # on a full disk, hold the lock without recording the id
                    raise
            opened.pop_all()
        self._settled.setdefault(parent, directory)
        return _RealLock(self, parent, directory, descriptor)

    def unsettle(self, path: str, directory: int) -> None:
        """Forget a directory's open descriptor when its lock is released."""
        if self._settled.get(path) == directory:
            del self._settled[path]

    def lock_holder(self, path: str) -> str:
        # Test the lock instead of trusting the recorded process id: ids are reused, and differ
        # between containers.
        with contextlib.suppress(FileNotFoundError):
            descriptor = self._open_to_read(path)
            try:
                if not system.lock(descriptor, shared=True):
                    return _held_error(descriptor).holder or UNKNOWN_HOLDER
            finally:
                os.close(descriptor)
        try:
            directory = os.open(parent_of(path), os.O_RDONLY | os.O_DIRECTORY)
        except (FileNotFoundError, PermissionError):
            return ""
        try:
            return "" if _lock_directory(directory, shared=True) else UNKNOWN_HOLDER
        finally:
            os.close(directory)


def _lock_directory(descriptor: int, *, shared: bool = False) -> bool:
    """Lock a directory like ``system.lock``. Return True if directory locks are unsupported."""
    try:
        return system.lock(descriptor, shared=shared)
    except OSError:
        return True


def _signature() -> bytes:
    """Return the content of a lock file: the process id, PID namespace and host name."""
    where = f"{system.process_namespace()} {socket.gethostname()}\n"
    return f"{os.getpid()}\n".encode().ljust(_HOLDER_BYTES, b"\n") + where.encode()


def _held_error(descriptor: int) -> LockHeldError:
    """Return a ``LockHeldError`` that names the holder recorded in an open lock file."""
    found = os.fstat(descriptor)
    is_own = any(isinstance(lock, _RealLock) and lock.is_on(found) for lock in list(_held))
    data = os.pread(descriptor, 4 * _HOLDER_BYTES, 0)
    holder = data[:_HOLDER_BYTES].decode("ascii", "replace").strip()
    if not holder.isdecimal():
        return LockHeldError("", is_own=is_own)
    namespace, _, host = data[_HOLDER_BYTES:].decode("utf-8", "replace").strip().partition(" ")
    if not is_own and host and namespace != system.process_namespace():
        holder = f"{holder} of another container or machine, whose host name is {host!r}"
    return LockHeldError(holder, is_own=is_own)
