"""Finds and ends the process that runs a shared member."""

import contextlib
import fcntl
import signal
from pathlib import Path

from tests.harness.processes import send
from tests.harness.waiting import until


def member_pid(directory):
    """Return the process that runs the member, or None."""
    with contextlib.suppress(FileNotFoundError, IndexError):
        return int(Path(directory, "lock").read_text().split()[0])


def has_process(directory):
    """Return whether a member's process is alive. It holds its lock until it exits."""
    try:
        with Path(directory, "workers", "process").open() as claim:
            fcntl.flock(claim, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError, NotADirectoryError:
        return False
    except BlockingIOError:
        return True
    return False


def stop_member(directory):
    """End the member's process without its linger time. Its workers must have gone."""

    def has_stopped():
        if not has_process(directory):
            return True
        if pid := member_pid(directory):
            send(pid, signal.SIGKILL)
        return False

    until(has_stopped, f"the member in {directory} has stopped")
