"""Measures the memory of this process."""

import mmap
import os
import re
import resource
from contextlib import suppress
from functools import cache

_STATUS_BYTES = 16 * 1024
_MACOS_RUSAGE_INFO_V0 = 0
_MACOS_RUSAGE_WORDS = 12
_MACOS_FOOTPRINT = 9
"""The index of ``ri_phys_footprint`` among the twelve words of ``rusage_info_v0``."""


def current_bytes() -> int:
    """Return the memory in use, including what is swapped out.

    On other systems than Linux and macOS, return a substitute: one page for each minor page fault
    so far. That figure never falls, but unlike the peak usage it rises whenever the memory does.

    Raises:
        OSError: the process is out of file descriptors.
    """
    with suppress(FileNotFoundError, PermissionError):  # Linux
        status = os.pread(_status_file(os.getpid()), _STATUS_BYTES, 0)
        if sizes := re.findall(rb"Vm(?:RSS|Swap):\s*(\d+)", status):
            return 1024 * sum(map(int, sizes))  # they are in KiB
    with suppress(ImportError, AttributeError):  # macOS
        import ctypes

        usage = (ctypes.c_uint64 * _MACOS_RUSAGE_WORDS)()
        if ctypes.pythonapi.proc_pid_rusage(os.getpid(), _MACOS_RUSAGE_INFO_V0, usage) == 0:
            return int(usage[_MACOS_FOOTPRINT])
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt * mmap.PAGESIZE


@cache
def _status_file(pid: int) -> int:
    """Keep the file open: after each system call, a busy thread may hold the GIL for 5 ms."""
    return os.open("/proc/self/status", os.O_RDONLY)


def at_most_bytes() -> int:
    """Return an upper bound of the memory in use: its peak, or on macOS 1,024 times that."""
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
