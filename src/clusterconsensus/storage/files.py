"""The file system interface used by all storage code, and its POSIX implementation.

Storage code calls a ``Files`` object instead of the operating system, because a real disk does not
tear writes, fail syncs or fill up on demand. Tests and the simulator run the unchanged code on a
disk that does.

Paths are strings joined with ``/``. Operations raise only ``OSError``; the caller decides whether
an error is temporary, fatal or a sign of corruption. No file is memory-mapped, so a full or failing
disk never causes SIGBUS.

There are three levels of durability. ``pwrite`` alone guarantees nothing. ``datasync`` makes the
written bytes durable, with the metadata needed to read them. Creating, renaming or removing a file
is durable only after ``sync_directory``.

While a directory is locked, ``RealFiles`` accesses it through an open descriptor instead of its
path. Changing the working directory, switching a symlink, mounting over the directory or moving it
then has no effect.
"""

import contextlib
import errno
import logging
import os
import time
from typing import Protocol, Self

from clusterconsensus.errors import DiskFullError, OutOfFilesError
from clusterconsensus.storage import locks, system
from clusterconsensus.storage.forks import close_in_forked_children
from clusterconsensus.storage.locks import UNKNOWN_HOLDER as UNKNOWN_HOLDER
from clusterconsensus.storage.locks import LockHeldError as LockHeldError
from clusterconsensus.storage.locks import describe_holder as describe_holder
from clusterconsensus.storage.system import is_full as is_full
from clusterconsensus.util.platforms import refuse_on_windows

logger = logging.getLogger("clusterconsensus.storage")

ZEROS = bytes(1024 * 1024)
"""A block of zeros for preallocating files."""
SYNC_BYTES = 4 * 1024 * 1024
"""The number of bytes that ``LargeFile`` writes between syncs."""

_MAX_READ_BYTES = 1024 * 1024 * 1024
_MAX_WRITE_BYTES = 1280 * 1024
"""The maximum size of one write call. From 2 MiB on, Linux looks for larger blocks of memory, which
can take several times as long.
"""


_FILES_PAUSE_SECONDS = 0.1
"""The delay between attempts to open a file while file descriptors are exhausted."""


class WritableFile(Protocol):
    """A file opened for writing."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of ``data`` at byte ``offset``. The data is not durable until ``datasync``.

        Raises:
            OSError: the write failed. Any part of the data may have been written.
        """

    def reserve(self, size_bytes: int) -> None:
        """Preallocate ``size_bytes`` for an empty file, without syncing.

        The space reads as zeros, and writing to it needs no further disk space.

        Raises:
            OSError: there is not enough space.
        """

    def datasync(self) -> None:
        """Make all written data durable, with the metadata needed to read it.

        Raises:
            OSError: any write since the last successful sync may be lost, even if a retry succeeds.
        """

    def close(self) -> None:
        """Close the file without syncing. Never raises."""


class FileLock(Protocol):
    """An exclusive lock that is held."""

    def release(self) -> None:
        """Release the lock. Never raises."""


class FileReader(Protocol):
    """The operations of ``Files`` that reading a file needs."""

    def size(self, path: str) -> int:
        """Return the size of a file in bytes."""

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        """Read ``size`` bytes (default: all) from ``offset``, or fewer if the file ends first."""


class Files(Protocol):
    """The file operations that storage needs.

    One thread modifies a directory; other threads may call ``read`` and ``size`` concurrently.
    """

    def make_directory(self, path: str) -> bool:
        """Create a directory whose parent exists. Return False if it already exists."""

    def is_directory(self, path: str) -> bool:
        """Return whether the path is a directory."""

    def list_directory(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""

    def sync_directory(self, path: str) -> None:
        """Make file creations, renames and removals in a directory durable."""

    def size(self, path: str) -> int:
        """Return the size of a file in bytes."""

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        """Read ``size`` bytes (default: all) from ``offset``, or fewer if the file ends first."""

    def create(self, path: str) -> WritableFile:
        """Create or truncate a file and open it for writing."""

    def open(self, path: str) -> WritableFile:
        """Open an existing file for writing, without truncating it."""

    def rename(self, source: str, target: str) -> None:
        """Rename atomically, replacing ``target``."""

    def remove(self, path: str) -> None:
        """Remove a file."""

    def free_bytes(self, path: str) -> int:
        """Return the free space of a directory's file system, in bytes."""

    def lock(self, path: str) -> FileLock:
        """Acquire an exclusive file lock without waiting.

        The process id is written to the file if there is space. The lock is released when the
        process exits, even by a crash.

        Raises:
            LockHeldError: the lock is already held.
        """

    def lock_holder(self, path: str) -> str:
        """Return the holder of a lock, or "" if it is free.

        This modifies nothing. The result may be out of date immediately.

        Raises:
            OSError: the lock file cannot be read.
        """


def parent_of(path: str) -> str:
    """Return the parent directory of a path."""
    return os.path.dirname(path.rstrip("/")) or ("/" if path.startswith("/") else ".")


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


def deleted_error() -> OSError:
    """Return the error for syncing a deleted file, whose data would not survive a restart."""
    return OSError(errno.ENOENT, "the file was deleted while it was in use")


def explain_size_limit(error: OSError) -> OSError:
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
        close_in_forked_children(self)

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        written = 0
        try:
            if len(data) <= _MAX_WRITE_BYTES:
                written = os.pwrite(self.descriptor, data, offset)
                if written == len(data):
                    return
            rest = memoryview(data).cast("B")
            while written < len(rest):
                chunk = rest[written : written + _MAX_WRITE_BYTES]
                more = os.pwrite(self.descriptor, chunk, offset + written)
                if more <= 0:
                    raise OSError(errno.EIO, "a write made no progress")
                written += more
        except OSError as error:
            raise explain_size_limit(error) from None

    def reserve(self, size_bytes: int) -> None:
        try:
            if system.allocate(self.descriptor, size_bytes):
                return
        except OSError as error:
            raise explain_size_limit(error) from None
        for offset in range(0, size_bytes, len(ZEROS)):
            self.pwrite(memoryview(ZEROS)[: size_bytes - offset], offset)

    def datasync(self) -> None:
        system.sync_data(self.descriptor)
        if self.has_links and not os.fstat(self.descriptor).st_nlink:
            raise deleted_error()

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            # Important data is already synced, and a failed close still frees the descriptor.
            with contextlib.suppress(OSError):
                os.close(descriptor)


class RealFiles:
    """The ``Files`` implementation for POSIX file systems."""

    _locked_directories: dict[str, int]
    """Open descriptors of the locked directories, by path."""

    def __new__(cls, *_: object, **__: object) -> Self:
        refuse_on_windows()
        instance = super().__new__(cls)
        instance._locked_directories = {}
        return instance

    def _locate(self, path: str) -> tuple[str, int | None]:
        """Return ``(name, dir_fd)`` for a file in a locked directory, else ``(path, None)``.

        That includes the files of a folder in the directory, such as the archive.
        """
        parent = parent_of(path)
        name = os.path.basename(path.rstrip("/"))
        if (directory := self._locked_directories.get(parent)) is not None:
            return name, directory
        if (directory := self._locked_directories.get(parent_of(parent))) is not None:
            return f"{os.path.basename(parent)}/{name}", directory
        return path, None

    def _open(self, path: str, flags: int) -> int:
        name, directory = self._locate(path)
        return os.open(name, flags, 0o600, dir_fd=directory)

    def _open_to_read(self, path: str, flags: int = os.O_RDONLY) -> int:
        """Open a file for reading. In a locked directory, wait if descriptors are exhausted.

        Failing instead would make the member treat its own directory as corrupt.
        """
        has_waited = False
        while True:
            try:
                descriptor = self._open(path, flags)
            except OSError as error:
                if not is_out_of_files(error) or self._locate(path)[1] is None:
                    raise
                if not has_waited:
                    logger.error("%s: cannot be read yet: %s", path, error.strerror)
                has_waited = True
                time.sleep(_FILES_PAUSE_SECONDS)
            else:
                if has_waited:
                    logger.warning("%s: can be read again", path)
                return descriptor

    def make_directory(self, path: str) -> bool:
        name, directory = self._locate(path)
        try:
            os.mkdir(name, 0o700, dir_fd=directory)
        except FileExistsError:
            return False
        return True

    def is_directory(self, path: str) -> bool:
        return os.path.isdir(path)

    def list_directory(self, path: str) -> list[str]:
        if self._locate(f"{path}/.")[1] is None:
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
        locked = self._locked_directories.get(path)
        if locked is not None:
            system.sync_names(locked)
            return
        try:
            descriptor = self._open(path, os.O_RDONLY | os.O_DIRECTORY)
        except PermissionError:
            # The user may traverse the directory but not read it.
            system.sync_everything()
            return
        try:
            system.sync_names(descriptor)
        finally:
            os.close(descriptor)

    def size(self, path: str) -> int:
        name, directory = self._locate(path)
        return os.stat(name, dir_fd=directory).st_size

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        descriptor = self._open_to_read(path)
        try:
            wanted = os.fstat(descriptor).st_size - offset if size is None else size
            data = os.pread(descriptor, max(0, min(wanted, _MAX_READ_BYTES)), offset)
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
        name, directory = self._locate(source)
        new_name, new_directory = self._locate(target)
        os.rename(name, new_name, src_dir_fd=directory, dst_dir_fd=new_directory)

    def remove(self, path: str) -> None:
        name, directory = self._locate(path)
        os.remove(name, dir_fd=directory)

    def free_bytes(self, path: str) -> int:
        return system.free_bytes(self._locked_directories.get(path, path))

    def lock(self, path: str) -> FileLock:
        parent = parent_of(path)

        def forget(directory: int) -> None:
            if self._locked_directories.get(parent) == directory:
                del self._locked_directories[parent]

        lock = locks.DirectoryLock(parent, os.path.basename(path), forget)
        self._locked_directories.setdefault(parent, lock.directory)
        return lock

    def lock_holder(self, path: str) -> str:
        with contextlib.suppress(FileNotFoundError):
            descriptor = self._open_to_read(path)
            try:
                if holder := locks.file_holder(descriptor):
                    return holder
            finally:
                os.close(descriptor)
        return locks.directory_holder(parent_of(path))
