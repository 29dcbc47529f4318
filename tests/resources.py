"""The threads and file descriptors of this process, for tests that look for leaks.

Compare the sets, not their sizes: a thread or descriptor of an earlier test can end at any time.
"""

import contextlib
import os

from tests.harness.ports import RESERVATIONS


def thread_ids():
    """Return the ids of all threads, including those that Python did not start."""
    return set(os.listdir("/proc/self/task"))


def descriptors():
    """Return each open descriptor with the name of its file."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile, as the listing's own is
            found.add((number, os.readlink(f"/proc/self/fd/{number}")))
    return found


def open_sockets():
    """Return the names of the open sockets, except those that reserve ports."""
    reserved = {str(each.fileno()) for each in RESERVATIONS}
    names = (name for number, name in descriptors() if number not in reserved)
    return {name for name in names if name.startswith("socket:")}
