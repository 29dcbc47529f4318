"""Reading of files and streams that a user names, which may be huge or endless by mistake."""

import errno
import os
import select
import stat
from typing import BinaryIO

WRITER_SECONDS = 2.0
"""How long a named pipe may have no writer before it counts as empty."""


def read_stream(stream: BinaryIO, max_bytes: int) -> bytes:
    """Return the rest of a buffered stream.

    Raises:
        OSError: it is unreadable, or has more than ``max_bytes`` (``EFBIG``).
    """
    data = stream.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise OSError(errno.EFBIG, f"it is larger than the limit of {max_bytes / 2**20:g} MiB")
    return data


def read_file(path: str | os.PathLike[str], max_bytes: int) -> bytes:
    """Return the content of a file, a pipe or a device. Raises like ``read_stream``."""
    with open_input(path) as file:
        return read_stream(file, max_bytes)


def is_stream(path: str | os.PathLike[str]) -> bool:
    """Return whether a path names a pipe or a character device, which can be read only once."""
    try:
        mode = os.stat(path).st_mode
    except OSError:  # opening it gives the better error
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISCHR(mode)


def open_input(path: str | os.PathLike[str]) -> BinaryIO:
    """Open a file for reading. Unlike ``open``, do not wait for ever for the writer of a pipe."""
    if not (hasattr(os, "O_NONBLOCK") and is_stream(path)):
        return open(path, "rb")
    return open(path, "rb", opener=_open_when_readable)


def _open_when_readable(path: str, flags: int) -> int:
    descriptor = os.open(path, flags | os.O_NONBLOCK)
    try:
        poll = select.poll()
        poll.register(descriptor, select.POLLIN)
        poll.poll(1000 * WRITER_SECONDS)
        os.set_blocking(descriptor, True)  # a read now waits for a slow writer, but not for none
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor
