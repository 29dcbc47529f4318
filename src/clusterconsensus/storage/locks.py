"""The lock that admits one process to a data directory, and the search for its holder.

A holder is found by testing the lock instead of trusting the recorded process id: ids are reused,
and differ between containers.
"""

import contextlib
import os
import socket
import time
from collections.abc import Callable
from weakref import WeakSet

from clusterconsensus.storage import system
from clusterconsensus.storage.forks import close_in_forked_children

_RETRY_SECONDS = 0.25
"""How long to retry a held lock, because a search for its holder takes it briefly."""
_PAUSE_SECONDS = 0.01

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


class DirectoryLock:
    """A held ``flock`` on a directory and on a lock file in it.

    Arguments:
        path: The directory.
        name: The name of the lock file.
        on_close: Receives ``directory`` just before that descriptor is closed.

    Raises:
        LockHeldError: the lock is already held.
        OSError: the directory or the file cannot be opened.
    """

    def __init__(self, path: str, name: str, on_close: Callable[[int], None]) -> None:
        with contextlib.ExitStack() as opened:
            directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            opened.callback(os.close, directory)
            descriptor = os.open(name, os.O_RDWR | os.O_CREAT, 0o600, dir_fd=directory)
            opened.callback(os.close, descriptor)
            until = time.monotonic() + _RETRY_SECONDS
            # Lock the directory too, so that deleting the lock file admits no second process.
            while not (system.lock(descriptor) and _lock_directory(directory)):
                if time.monotonic() >= until:
                    raise _held_error(descriptor)
                time.sleep(_PAUSE_SECONDS)
            try:
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, _signature(), 0)
            except OSError as error:
                if not system.is_full(error):  # on a full disk, hold the lock without the id
                    raise
            opened.pop_all()
        self.directory = directory
        """An open descriptor of the directory."""
        self._descriptor = descriptor
        self._on_close = on_close
        _own_locks.add(self)
        close_in_forked_children(self)

    def is_on(self, found: os.stat_result) -> bool:
        """Return whether this lock is on the file that the stat result describes."""
        with contextlib.suppress(OSError):  # the lock is being released concurrently
            return os.path.samestat(os.fstat(self._descriptor), found)
        return False

    def release(self) -> None:
        """Erase the holder's id and release the lock. Never raises."""
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                os.ftruncate(self._descriptor, 0)
        self.close()

    def close(self) -> None:
        """Close the descriptors. The lock is released once all forked copies are closed too."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            self._on_close(self.directory)
            for each in (descriptor, self.directory):
                with contextlib.suppress(OSError):
                    os.close(each)


_own_locks: WeakSet[DirectoryLock] = WeakSet()


def file_holder(descriptor: int) -> str:
    """Return the holder of an open lock file, or "" if it is free. The caller must close it."""
    if system.lock(descriptor, shared=True):
        return ""
    return _held_error(descriptor).holder or UNKNOWN_HOLDER


def directory_holder(path: str) -> str:
    """Return ``UNKNOWN_HOLDER`` if a directory is locked, or else ""."""
    try:
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError, PermissionError:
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
    is_own = any(lock.is_on(found) for lock in list(_own_locks))
    data = os.pread(descriptor, 4 * _HOLDER_BYTES, 0)
    holder = data[:_HOLDER_BYTES].decode("ascii", "replace").strip()
    if not holder.isdecimal():
        return LockHeldError("", is_own=is_own)
    namespace, _, host = data[_HOLDER_BYTES:].decode("utf-8", "replace").strip().partition(" ")
    if not is_own and host and namespace != system.process_namespace():
        holder = f"{holder} of another container or machine, whose host name is {host!r}"
    return LockHeldError(holder, is_own=is_own)
