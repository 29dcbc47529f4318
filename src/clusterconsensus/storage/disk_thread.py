"""A thread that writes and syncs without the interpreter: compiled from ``disk_thread.c``.

A thread of Python's has to wait until the event loop gives up the interpreter before it can begin
to write, and again before it can tell that it has ended. This one waits for neither. It is
optional: ``hatch_build.py`` compiles it where it can, for Linux; without it the journal's Python
thread does the same.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from clusterconsensus.storage.files import RealFile, deleted

if TYPE_CHECKING:
    import ctypes

INTERFACE = 2
"""Of the compiled library; another one is not used."""

VARIABLE = "CLUSTERCONSENSUS_COMPILED"
"""Set to 0, the compiled library is not used."""


class _Library(Protocol):
    """The functions of ``disk_thread.c``."""

    def disk_new(self) -> int | None: ...

    def disk_event(self, disk: int, /) -> int: ...

    def disk_write(
        self, disk: int, file: int, has_links: bool, data: bytes, size: int, offset: int, /
    ) -> int: ...

    def disk_take(self, disk: int, /) -> float: ...

    def disk_close(self, disk: int, /) -> None: ...


@cache
def _load(path: str) -> _Library | None:
    """The compiled library; None where it is not there, or is not for this machine."""
    if not os.path.exists(path):
        return None
    try:
        import ctypes

        # One that keeps the interpreter: each function takes less time than to give it up.
        library = ctypes.PyDLL(path)
        if library.disk_interface() != INTERFACE:
            return None
    except (ImportError, OSError, AttributeError):
        return None
    _declare(library, ctypes.c_void_p, ctypes.c_int)
    return library


def _declare(
    library: ctypes.PyDLL, pointer: type[ctypes.c_void_p], number: type[ctypes.c_int]
) -> None:
    import ctypes

    library.disk_new.argtypes = []
    library.disk_new.restype = pointer
    library.disk_event.argtypes = [pointer]
    library.disk_write.argtypes = [
        pointer,
        number,
        number,
        ctypes.c_char_p,
        ctypes.c_size_t,
        ctypes.c_int64,
    ]
    library.disk_take.argtypes = [pointer]
    library.disk_take.restype = ctypes.c_double
    library.disk_close.argtypes = [pointer]
    library.disk_close.restype = None


def library() -> _Library | None:
    """The compiled library, if there is one and it is wanted."""
    if sys.platform != "linux" or os.environ.get(VARIABLE) == "0":
        return None
    return _load(str(Path(__file__).with_name("libdisk_thread.so")))


class DiskThread:
    """Writes to one file at a time, and syncs it.

    Arguments:
        done: Is told in the event loop how each write has ended: how long it took, or why it
            failed.

    Raises:
        OSError: no descriptor or no thread is left for it.
    """

    def __init__(
        self, library: _Library, done: Callable[[float | None, OSError | None], None]
    ) -> None:
        disk = library.disk_new()
        if disk is None:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        self._library = library
        self._disk = disk
        self._done = done
        self._loop = asyncio.get_running_loop()
        self._event = library.disk_event(disk)
        self._process = os.getpid()
        self._loop.add_reader(self._event, self._on_ended)

    def write(self, file: RealFile, data: bytes, offset: int) -> None:
        """Begin to write.

        Raises:
            OSError: nothing was begun.
        """
        error = self._library.disk_write(
            self._disk, file.descriptor, file.has_links, data, len(data), offset
        )
        if error:
            raise OSError(error, os.strerror(error))

    def _on_ended(self) -> None:
        taken = self._library.disk_take(self._disk)
        if taken >= 0:
            self._done(taken, None)
        elif not math.isnan(taken):
            number = -int(taken)
            failure = deleted() if number == errno.ENOENT else OSError(number, os.strerror(number))
            self._done(None, failure)

    def close(self) -> None:
        """Let go of it, when no write is under way."""
        if os.getpid() == self._process:  # a forked child has neither the thread nor its lock
            self._loop.remove_reader(self._event)
            self._library.disk_close(self._disk)
