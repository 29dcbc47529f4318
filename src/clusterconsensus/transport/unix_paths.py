"""Lets a Unix socket have a path that is too long for a socket address."""

import os
import tempfile
from collections.abc import Callable
from contextlib import ExitStack

MAX_SOCKET_PATH_BYTES = 103
"""The longest socket path that all supported systems accept."""


def call_with_path(operation: Callable[[str], None], path: str) -> None:
    """Call a socket's ``bind`` or ``connect`` with a path of any length; raises ``OSError``.

    The socket's folder gets a short alias for the duration of the call: a descriptor in ``/proc``,
    or else a symbolic link in a new private directory. The socket stays in its folder, under that
    folder's permissions. A change of the working directory would affect other threads.
    """
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        return operation(path)
    folder, name = os.path.split(path)
    with ExitStack() as stack:
        if hasattr(os, "O_PATH") and os.path.isdir("/proc/self/fd"):
            descriptor = os.open(folder, os.O_PATH)
            stack.callback(os.close, descriptor)
            alias = f"/proc/self/fd/{descriptor}"
        else:
            private = tempfile.mkdtemp(prefix="clusterconsensus-", dir="/tmp")  # TMPDIR may be long
            stack.callback(os.rmdir, private)
            alias = f"{private}/folder"
            os.symlink(os.path.realpath(folder), alias)
            stack.callback(os.unlink, alias)
        return operation(f"{alias}/{name}")
