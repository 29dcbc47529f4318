"""Finds the reasons for which this process must not fork."""

import os
import sys
import threading
from pathlib import Path

from clusterconsensus.storage.disk_thread import count_disk_threads
from clusterconsensus.util.frames import count_python_threads

HARMLESS_THREADS = (b"iou-", b"libuv-worker")
"""The names of the threads of io_uring and of uvloop, which tolerate a fork."""


def fork_hazard() -> str:
    """Return why a fork would be unsafe now, or "".

    The hazard is a thread that neither Python nor this library has started. A library with such
    native threads may hang the *parent* in its fork handler, as OpenBLAS does. For a moment, a
    Python thread that starts or ends looks like one of those.

    Raises:
        OSError: the threads cannot be listed.
    """
    if sys.platform != "linux":
        return "it needs Linux"
    thread_ids = set(map(int, os.listdir("/proc/self/task")))
    # The safe threads are those that run Python code, and this library's native disk writers.
    expected_count = count_python_threads() + count_disk_threads()
    # ``threading`` does not list all of those, so compare numbers instead of ids. Count all threads
    # of the process, except those with a harmless name, such as io_uring's. Any excess is a hazard.
    other_thread_ids = thread_ids - {thread.native_id for thread in threading.enumerate()}
    counted = len(thread_ids) - len(other_thread_ids)
    for thread_id in other_thread_ids:
        if counted > expected_count:
            break  # read no more names: each read can lose the interpreter lock to a busy thread
        if not _is_harmless(thread_id):
            counted += 1
    if counted > expected_count:
        return "a library such as numpy or gRPC runs native threads, beside which a fork can hang"
    return ""


def _is_harmless(task: int) -> bool:
    try:
        return Path(f"/proc/self/task/{task}/comm").read_bytes().startswith(HARMLESS_THREADS)
    except FileNotFoundError, ProcessLookupError:  # the thread has just ended
        return True
