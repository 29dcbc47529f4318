"""Records the functions that a process enters.

A ``.pth`` file starts it in every process of a virtual environment. Each function is written at its
first call, because tests kill many of their processes. Later calls cost nothing.
"""

import os
import sys

TOOL_ID = 5
"""Debuggers, coverage and ``cProfile`` have the ids up to 2, and the library uses 3 and 4."""


def key_of(path: str, first_line: int, name: str) -> str:
    """Return the line that stands for a function in the log."""
    return f"{path}:{first_line}:{name}"


def start(source: str, log: str) -> None:
    """Append each function below the folder ``source`` to ``log``, unless that has it already."""
    with open(log, encoding="utf-8") as file:
        known = set(file.read().splitlines())
    # Tests replace these functions.
    open_file, write, close = os.open, os.write, os.close

    def on_start(code, offset):
        path = code.co_filename
        key = key_of(path.removeprefix(source), code.co_firstlineno, code.co_name)
        if path.startswith(source) and key not in known:
            try:
                descriptor = open_file(log, os.O_WRONLY | os.O_APPEND)
                try:
                    write(descriptor, f"{key}\n".encode())
                finally:
                    close(descriptor)
            except OSError:  # a test has used up the files or the disk; the next call tries again
                return None
        return sys.monitoring.DISABLE

    sys.monitoring.use_tool_id(TOOL_ID, "untested")
    sys.monitoring.register_callback(TOOL_ID, sys.monitoring.events.PY_START, on_start)
    sys.monitoring.set_events(TOOL_ID, sys.monitoring.events.PY_START)
