"""Errors to inject. Code that catches a base class also catches these, which mean other things."""

import asyncio
import errno
import os
import ssl

from tests.support.error_table import ERRORS, example

SHORTAGES = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE)
DISK_ERRORS = (
    *(errno.EIO, errno.EROFS, errno.ESTALE, errno.EACCES, errno.EPERM, errno.ENOENT),
    *(errno.ETIMEDOUT, errno.EINTR, errno.EAGAIN, errno.ECONNRESET, errno.EEXIST),
)
"""Network file systems report the last ones. Most have a subclass of ``OSError``."""

PROVE_EXIT = (errno.ECONNREFUSED, errno.ECONNRESET, errno.EPIPE)
"""Network errors that show that the other process has gone (E13)."""
PROVE_NOTHING = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EPERM)


def os_error(number):
    """Return the error that a system call raises, which has the subclass for its number."""
    return OSError(number, os.strerror(number))


def application_errors():
    """Return errors of user code that the library also raises or catches for its own reasons."""
    return [
        *map(example, ERRORS),
        *map(os_error, (errno.ETIMEDOUT, errno.ECONNRESET, errno.EPIPE, errno.ENOSPC)),
        *(TimeoutError(), asyncio.InvalidStateError(), ssl.SSLError(), RuntimeError(), KeyError()),
        *(ValueError(), AssertionError(), RecursionError(), MemoryError(), ImportError()),
        ExceptionGroup("several", [TimeoutError()]),
    ]
