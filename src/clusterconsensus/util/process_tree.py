"""Finds, adopts and ends the descendants of a process. It imports only the standard library."""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
"""From <linux/prctl.h>."""

IS_LINUX = sys.platform == "linux"
MAX_PAUSE_SECONDS = 0.25


def prctl(option: int, value: int) -> None:
    """Set an option of this process on Linux; do nothing elsewhere."""
    if IS_LINUX:
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value), 0, 0, 0)


def _parents() -> dict[int, int]:
    """Return the parent of each live process."""
    if not IS_LINUX:
        arguments = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="]
        with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as ps:
            rows = [line.split() for line in ps.communicate()[0].splitlines()]
        return {int(a): int(b) for a, b, state in rows if state[0] != "Z" and int(a) != ps.pid}
    parents = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
            if fields[0] != b"Z" or int(fields[17]) > 1:  # other threads can outlive the first
                parents[int(name)] = int(fields[1])
    return parents


class ProcessTree:
    """The descendants of this process or of ``root``, except ``excluded`` and theirs."""

    def __init__(self, excluded: Collection[int] = (), root: int | None = None) -> None:
        self._excluded, self._root = excluded, root or os.getpid()
        self._known: list[int] = []
        """The result of the last scan, on systems where orphans go to ``init``."""

    def scan(self) -> list[int]:
        """Return the live descendants, parents first."""
        parents = _parents()
        children: dict[int, list[int]] = {}
        for pid, parent in parents.items():
            if pid not in self._excluded:
                children.setdefault(parent, []).append(pid)
        found = [self._root, *(pid for pid in self._known if pid in parents)]
        for pid in found:
            found.extend(children.pop(pid, ()))
        descendants = list(dict.fromkeys(found[1:]))
        if not IS_LINUX:
            self._known = descendants
        return descendants

    def send(self, *signals: int) -> bool:
        """Send signals to all descendants; return whether there were any."""
        descendants = self.scan() or self.scan()  # a scan misses a child whose parent just exited
        for pid in descendants:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                for number in signals:
                    os.kill(pid, number)
        return bool(descendants)

    def kill(self) -> None:
        """Kill all descendants and wait until they are gone."""
        pause = 0.005
        while self.send(signal.SIGKILL):
            time.sleep(pause)
            pause = min(2 * pause, MAX_PAUSE_SECONDS)
