"""The threads and file descriptors of this process, for tests that look for leaks.

Compare the sets, not their sizes: a thread or descriptor of an earlier test can end at any time.
"""

import contextlib
import os
import stat

from tests.harness.ports import RESERVATIONS


def thread_ids():
    """Return the ids of all threads, including those that Python did not start (Linux)."""
    return set(os.listdir("/proc/self/task"))


def descriptors():
    """Return the number, the file type and the inode of each open descriptor."""
    if os.path.isdir("/dev/fd"):
        numbers = map(int, os.listdir("/dev/fd"))
    else:
        numbers = range(os.sysconf("SC_OPEN_MAX"))
    found = set()
    for number in numbers:
        with contextlib.suppress(OSError):  # closed meanwhile, as the listing's own is
            status = os.fstat(number)
            found.add((number, stat.S_IFMT(status.st_mode), status.st_ino))
    return found


def open_sockets():
    """Return an id of each open socket, except those that reserve ports."""
    reserved = {each.fileno() for each in RESERVATIONS}
    return {
        inode or -number  # on macOS, a TCP socket has no inode
        for number, kind, inode in descriptors()
        if kind == stat.S_IFSOCK and number not in reserved
    }
