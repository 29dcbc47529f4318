"""Starts processes, talks to them and ends them. Signals go only to known process ids."""

import contextlib
import ctypes
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.harness.waiting import WaitError
from tests.support.patience import PATIENCE

ROOT = Path(__file__).resolve().parents[2]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
"""The options of a process with which its parent exchanges lines."""
ENDING_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
"""The command prefix for a program that cannot call ``die_with_parent`` (Linux)."""
PR_SET_PDEATHSIG = 1  # <linux/prctl.h>


class Process(subprocess.Popen):
    """A child that is killed at the end of its ``with`` block. By default it has no input.

    Arguments:
        log: A file to which both outputs are appended, unless ``options`` redirect them.
        is_group: Start a session, so that ``end`` also kills the processes that the child forks.
        options: Those of ``subprocess.Popen``.
    """

    def __init__(self, command, log=None, *, is_group=False, **options):
        self.log = log
        self._has_group = is_group
        self._unread = bytearray()
        with open(log, "ab") if log else contextlib.nullcontext() as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            super().__init__(words(command), start_new_session=is_group, **streams | options)

    def __exit__(self, *_):
        self.end()

    def end(self):
        """Kill the process if it still runs, wait for it, and close its pipes."""
        if self._has_group:
            self._has_group = False  # the id may be reused afterwards
            kill_group(self.pid)
        self.kill()
        self.wait()
        for pipe in filter(None, (self.stdin, self.stdout, self.stderr)):
            with contextlib.suppress(BrokenPipeError):
                pipe.close()

    def finish(self, seconds=PATIENCE):
        """Close the input, and return the exit status of a process that then ends by itself."""
        with contextlib.suppress(BrokenPipeError):
            self.stdin.close()
        return self.wait(seconds)

    def write_line(self, line):
        """Send a line of bytes. If the process has exited, ``read_line`` reports that."""
        with contextlib.suppress(BrokenPipeError):
            self.stdin.write(line + b"\n")
            self.stdin.flush()

    def read_line(self, seconds=PATIENCE):
        """Return the next line as bytes, or raise ``WaitError`` with the end of the log."""
        deadline = time.monotonic() + seconds
        while b"\n" not in self._unread:
            if not select.select([self.stdout], [], [], max(0, deadline - time.monotonic()))[0]:
                raise WaitError(f"no response within {seconds:g} s; its log ends:\n{self.logged()}")
            if not (data := os.read(self.stdout.fileno(), 1 << 16)):
                raise WaitError(f"the process has exited; its log ends:\n{self.logged()}")
            self._unread += data
        line, _, self._unread = self._unread.partition(b"\n")
        return bytes(line)

    def logged(self, characters=3000):
        """Return the end of the log."""
        return read_text(self.log)[-characters:] if self.log else ""


def words(command):
    """Return a command's arguments, with paths and numbers converted to text."""
    return [word if isinstance(word, bytes) else str(word) for word in command]


def read_text(path):
    """Return what has been written to a file, which need not exist yet."""
    with contextlib.suppress(FileNotFoundError):
        return Path(path).read_text(errors="replace")
    return ""


def at_home(home):
    """Return this process's variables, with the folders in which servers keep files replaced."""
    return os.environ | dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(home))


def send(pid, number):
    """Signal a process that may have exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def kill_group(leader):
    """Kill what is left of a process group."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left
        os.killpg(leader, signal.SIGKILL)


def process_tree(pid):
    """Return a child that has not been reaped, and its descendants in any session."""
    parents, tree = _parents(), [pid]
    if parents.get(pid) == os.getpid():  # otherwise, the table is of another PID namespace
        for parent in tree:
            tree += [child for child in parents if parents[child] == parent]
    return tree


def kill_tree(pid):
    """Kill a child that has not been reaped, and its descendants in any session."""
    for each in process_tree(pid):
        with contextlib.suppress(PermissionError):
            send(each, signal.SIGKILL)


def _parents():
    """Return the parent of each process."""
    if sys.platform != "linux":
        table = subprocess.check_output(["ps", "-A", "-o", "pid=", "-o", "ppid="], text=True)
        return dict(map(int, row.split()) for row in table.splitlines())
    parents = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
            parents[int(pid)] = int(file.read().rpartition(b")")[2].split()[1])
    return parents


def is_alive(pid):
    """Return whether a process exists and is not a zombie."""
    if sys.platform == "linux":  # a container may have no ps
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
        return False
    table = subprocess.check_output(["ps", "-A", "-o", "pid=", "-o", "stat="], text=True)
    return any(
        int(row[0]) == pid and row[-1][0] != "Z" for row in map(str.split, table.splitlines())
    )


def die_with_parent(parent):
    """Make the kernel kill this process when its parent dies, even while it is stopped (Linux)."""
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # it died before the line above
            os._exit(1)
