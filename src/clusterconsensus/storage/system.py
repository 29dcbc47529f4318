"""Portable wrappers for syncing, preallocating and locking files.

On Linux, ``fdatasync`` returns once the drive has flushed its cache. macOS has no ``fdatasync``,
and its ``fsync`` only passes data to the drive, so ``F_FULLFSYNC`` is used. If a directory cannot
be synced individually, the entire system is synced, which is slower but equally durable.

Members do not run on Windows, which lacks these calls. Clients do, so the module must be importable
there.
"""

import errno
import os
import sys

try:
    import fcntl
except ModuleNotFoundError:  # Windows
    fcntl = None  # type: ignore[assignment]

UNLIMITED_BYTES = sys.maxsize
"""The free space reported for a file system without a size limit."""

_UNSUPPORTED = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOTTY}
"""The error numbers that mean an operation is unsupported."""

_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
_sync = getattr(os, "fdatasync", os.fsync)
_allocate = getattr(os, "posix_fallocate", None)


def sync_data(descriptor: int) -> None:
    """Make a file's data durable, with the metadata needed to read it.

    Raises:
        OSError: any write since the last successful sync may be lost.
    """
    if not _full_sync(descriptor):
        _sync(descriptor)


def sync_names(descriptor: int) -> None:
    """Make file creations, renames and removals in an open directory durable.

    Raises:
        OSError: any change since the last successful sync may be lost.
    """
    if _full_sync(descriptor):
        return
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        sync_everything()


def sync_everything() -> None:
    """Sync all file systems, as a fallback for a directory that cannot be synced individually."""
    os.sync()


def _full_sync(descriptor: int) -> bool:
    """Flush the drive's cache with ``F_FULLFSYNC``. Return False if that is unsupported."""
    if _FULL_SYNC is None:
        return False
    try:
        fcntl.fcntl(descriptor, _FULL_SYNC)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False  # network file systems support only an ordinary sync
    return True


def allocate(descriptor: int, size_bytes: int) -> bool:
    """Preallocate space for a file. Return False if that is unsupported.

    Raises:
        OSError: there is not enough space.
    """
    if _allocate is None:
        return False
    try:
        _allocate(descriptor, 0, size_bytes)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def free_bytes(where: str | int) -> int:
    """Return the free space that a directory's file system reports, in bytes."""
    found = os.statvfs(where)
    # ramfs and unlimited tmpfs report zero total and zero free blocks.
    return found.f_bavail * found.f_frsize if found.f_blocks else UNLIMITED_BYTES


def lock(descriptor: int, *, shared: bool = False) -> bool:
    """Try to ``flock`` an open file without waiting. Return False if a conflicting lock is held.

    The lock lasts until the file is closed. Shared locks conflict only with exclusive ones.

    Raises:
        OSError: this file system has no locks.
    """
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
            return False
        raise
    return True


def process_namespace() -> str:
    """Return the id of this process's PID namespace, or "" on systems without namespaces."""
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return ""


def is_full(error: OSError) -> bool:
    """Return whether an error means that the disk is full or the user's quota is exceeded."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
