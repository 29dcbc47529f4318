"""Finds the reasons for which this process must not fork."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

from clusterconsensus.storage.disk_thread import count_disk_threads
from clusterconsensus.util.frames import count_python_threads

HARMLESS_THREADS = (b"iou-", b"libuv-worker")
"""The names of the threads of io_uring and of uvloop, which tolerate a fork."""


def fork_hazard() -> str:
    """Return why a fork would be unsafe now, or "".

    A library with native threads may hang the *parent* in its fork handler, as OpenBLAS does. For a
    moment, a Python thread that starts or ends looks like one of those.

    Raises:
        OSError: the threads cannot be listed.
    """
    if sys.platform != "linux":
        return "it needs Linux"
    threads = 0
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            threads += not (task / "comm").read_bytes().startswith(HARMLESS_THREADS)
    if threads > count_python_threads() + count_disk_threads():
        return "a library such as numpy or gRPC runs native threads, beside which a fork can hang"
    return ""
