"""The directory in which a ``DiskState`` keeps its files.

The application writes these files with its own calls, so ``Files`` never sees them. The member only
lists, syncs and deletes them, and never follows a symbolic link. All calls block, and raise only
``OSError``.
"""

import contextlib
import errno
import logging
import os
import shutil
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import msgspec

from clusterconsensus.storage import system
from clusterconsensus.storage.files import Files, RealFiles
from clusterconsensus.util.paths import IDENTITY

logger = logging.getLogger("clusterconsensus.storage")

STATE = "state"
"""The name of the state's directory, inside the member's."""

LOST_AND_FOUND = "lost+found"
"""Belongs to the file system, if a volume is mounted on the state's directory."""

ON_VOLUME = "clusterconsensus-files"
"""The state's directory inside a volume that is mounted at ``STATE``, whose root is not empty.

Release 0.12 used the root. Such files stay there until the next rebuild.
"""

COARSEST_TICK_SECONDS = 2.5
"""More than the resolution of any file system's timestamps."""
TICK_POLL_SECONDS = 0.002


class Stamp(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The name of a file, directory or link, and the attributes that every edit of it changes."""

    name: bytes
    """The path relative to the state's directory, which need not be valid UTF-8."""
    size_bytes: int
    modified_ns: int
    changed_ns: int
    """The time of the last change of any kind. Unlike ``modified_ns``, no program can set it."""


class StateFiles(Protocol):
    """The operations of a member on its state's directory."""

    def locate(self, files: Files, directory: str) -> Path:
        """Return the state's directory for a member's directory, which is on ``files``."""

    def empty(self, path: Path) -> Path:
        """Delete the files at ``path``, and return an empty directory. This need not be durable."""

    def stamps(self, path: Path) -> list[Stamp]:
        """Return the stamps of everything below ``path``."""

    def seal(self, path: Path) -> list[Stamp]:
        """Make everything below ``path`` durable, and return stamps that any later edit changes."""


class RealStateFiles:
    """The ``StateFiles`` implementation for POSIX file systems."""

    def locate(self, files: Files, directory: str) -> Path:
        # With a simulated disk, the same path could name unrelated real files.
        real = Path(directory).resolve()
        with contextlib.suppress(FileNotFoundError):
            identity = (real / IDENTITY).read_bytes()
            # A subclass may encrypt its files, and another class may delegate to ``RealFiles``.
            if isinstance(files, RealFiles) or identity == files.read(f"{directory}/{IDENTITY}"):
                inner = real / STATE / ON_VOLUME
                return inner if os.path.ismount(inner.parent) and inner.exists() else inner.parent
        raise OSError(errno.ENOTSUP, "the member's directory is not on the real file system")

    def empty(self, path: Path) -> Path:
        if path.is_symlink():
            logger.warning(
                "%s is a symbolic link, and is replaced by a directory. Its target is unchanged. "
                "To keep the state on another volume, mount that volume there",
                path,
            )
        if path.is_symlink() or path.is_file():
            path.unlink()
        path.mkdir(0o700, exist_ok=True)
        for entry in _children(path):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path)
            else:
                os.unlink(entry.path)
        if os.path.ismount(path):
            path /= ON_VOLUME
            path.mkdir(0o700)
            _sync(str(path.parent))  # ``seal`` covers only what is below the new directory
        return path

    def stamps(self, path: Path) -> list[Stamp]:
        start = len(os.fsencode(path)) + 1
        return [
            Stamp(os.fsencode(name)[start:], each.st_size, each.st_mtime_ns, each.st_ctime_ns)
            for name, each in _walk(path)
        ]

    def seal(self, path: Path) -> list[Stamp]:
        stamps = self.stamps(path)
        for name, status in _walk(path):
            if stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode):
                _sync(name)
        _sync(str(path))
        _wait_for_next_tick(path, [stamp.changed_ns for stamp in stamps])
        if self.stamps(path) != stamps:
            raise OSError(errno.EBUSY, "the files are still being changed")
        return stamps


def _children(path: Path) -> list[os.DirEntry[str]]:
    """Return the entries of the state's directory itself."""
    if not stat.S_ISDIR(path.lstat().st_mode):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))
    with os.scandir(path) as entries:
        is_volume = os.path.ismount(path)
        return [entry for entry in entries if not (is_volume and entry.name == LOST_AND_FOUND)]


def _walk(path: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and the status of everything below a directory, in a fixed order."""
    pending = sorted(entry.path for entry in _children(path))
    while pending:
        name = pending.pop()
        status = os.lstat(name)
        yield name, status
        if stat.S_ISDIR(status.st_mode):
            pending += sorted(os.path.join(name, child) for child in os.listdir(name))


def _sync(name: str) -> None:
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        system.sync_names(descriptor)  # unlike sync_data, this covers a file's timestamps
    finally:
        os.close(descriptor)


def _wait_for_next_tick(path: Path, times_ns: list[int]) -> None:
    """Wait until the file system's clock has passed the times at which the files were changed.

    That clock advances in steps of milliseconds or seconds. An edit within the same step would
    leave a file's stamp as it is. The directory has no stamp, so it serves to read the clock.
    """
    deadline = time.monotonic() + 2 * COARSEST_TICK_SECONDS
    while True:
        os.utime(path)
        now_ns = path.lstat().st_ctime_ns
        # A time far ahead is from before the clock was set back, and no edit can repeat it soon.
        if not any(0 <= each - now_ns < COARSEST_TICK_SECONDS * 1e9 for each in times_ns):
            return
        if time.monotonic() >= deadline:
            raise OSError(errno.ENOTSUP, "the file system does not record when files change")
        time.sleep(TICK_POLL_SECONDS)
