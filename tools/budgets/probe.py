"""Counts the Python calls of a process into a file, which another process can read at any time.

``python probe.py FILE SCRIPT ARGUMENT...`` runs a script with counting. A call is an entry into a
Python function, so a coroutine counts each time that it resumes.
"""

import mmap
import os
import runpy
import sys
import threading
from collections import Counter
from pathlib import Path

SLOTS = 16_384
"""The first slot counts all calls, and each further slot those of one function."""


def install(path):
    """Count the calls of this thread, and of all threads that start later."""
    with open(path, "w+b") as file:
        file.truncate(8 * SLOTS)
        counts = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
    known, lock = {}, threading.RLock()

    def learn(code):
        with lock, open(f"{path}.names", "a") as names:
            if id(code) not in known:
                names.write(f"{code.co_filename}:{code.co_qualname}\n")
                known[id(code)] = 1 + len(known), code  # the reference keeps the id unique
        return known[id(code)]

    def on_event(frame, event, argument):
        if event == "call":
            slot, _ = known.get(id(frame.f_code)) or learn(frame.f_code)
            counts[0] += 1
            counts[slot] += 1

    def write_pid():
        Path(f"{path}.pid").write_text(str(os.getpid()))

    write_pid()
    os.register_at_fork(after_in_child=write_pid)  # a member's process detaches itself
    threading.setprofile(on_event)
    sys.setprofile(on_event)


class Probe:
    """The counters of a process that has called ``install``."""

    def __init__(self, path):
        self._names = Path(f"{path}.names")
        self.pid = int(Path(f"{path}.pid").read_text())
        with open(path, "rb") as file:
            self._counts = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).cast("Q")

    def total(self):
        """Return the number of calls so far."""
        return self._counts[0]

    def read(self):
        """Return a copy of the counters; the first is the total."""
        return memoryview(bytes(self._counts)).cast("Q")

    def by_function(self, before, after):
        """Return the calls between two readings, by file and function."""
        calls = Counter()
        for slot, name in enumerate(self._names.read_text().splitlines(), 1):
            calls[name] += after[slot] - before[slot]
        return +calls


if __name__ == "__main__":
    _, counters, *sys.argv = (each for each in sys.argv if each != "-P")
    install(counters)
    runpy.run_path(sys.argv[0], run_name="__main__")
