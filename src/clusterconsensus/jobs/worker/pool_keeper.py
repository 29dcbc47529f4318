"""The process between the parent of ``--processes`` and one child, which ends the child's tree.

It is a fork of the parent, and runs no code of the program. On Linux it adopts orphans, so no
descendant of a job escapes, whether it starts a session or its parent exits. The keeper leaves the
session, so it also cleans up after a SIGKILL of the parent or of its group.

Each byte from the parent is a signal for the child. When the whole tree has ended, the keeper
responds with the child's exit status.
"""

import contextlib
import os
import select
import signal
import socket
import subprocess
import time
from pathlib import Path

from clusterconsensus.jobs.worker.threads_parent import signal_socket
from clusterconsensus.util import process_tree

MEMBER_SCRIPT = b"/clusterconsensus/store/shared/process/bootstrap.py"
"""Is in the command line of a shared member, which any child can start for the whole host."""

KILL_SECONDS = 10.0
"""How long to wait for descendants that SIGKILL does not end, such as those of another user."""


class JobTree(process_tree.ProcessTree):
    """The child and its descendants, without shared members.

    A *shared member* is a cluster member in a process of its own. It serves the whole host, so it
    must outlive the child that happened to start it.
    """

    def scan(self) -> list[int]:
        return [pid for pid in super().scan() if not _is_member(pid)]

    def kill(self) -> None:
        deadline = time.monotonic() + KILL_SECONDS
        while self.send(signal.SIGKILL) and time.monotonic() < deadline:
            time.sleep(0.01)


def _is_member(pid: int) -> bool:
    with contextlib.suppress(OSError):  # outside Linux, a member is never a descendant
        return MEMBER_SCRIPT in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


def reap() -> dict[int, int]:
    """Collect the children that have exited, and return their exit statuses."""
    statuses = {}
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            statuses[pid] = os.waitstatus_to_exitcode(wait_status)
    return statuses


def keep(command: list[str], parent: socket.socket) -> None:
    """Run a child until it exits or the parent dies, and then end its descendants."""
    with signal_socket() as signals:
        tree = JobTree()
        process_tree.prctl(process_tree.PR_SET_CHILD_SUBREAPER, 1)
        child = subprocess.Popen(command, close_fds=False)
        os.setsid()
        status = _forward_signals(child.pid, tree, parent, signals)
    tree.kill()
    reap()
    with contextlib.suppress(OSError):  # the parent has died
        parent.sendall(b"%d" % status)


def _forward_signals(pid: int, tree: JobTree, parent: socket.socket, signals: socket.socket) -> int:
    """Send the parent's signals to the child until that exits, and return its exit status.

    If the parent dies, the child is killed. ``signals`` receives the keeper's own signals, which
    are not forwarded: they only wake the loop, so that it notices the child's exit.
    """
    while (status := reap().get(pid)) is None:
        readable, _, _ = select.select([signals, parent], [], [])
        if signals in readable:
            signals.recv(64)
            continue
        numbers = b""
        with contextlib.suppress(ConnectionError):
            numbers = parent.recv(64)
        if not process_tree.IS_LINUX:
            # Only Linux lets the keeper adopt orphans. Elsewhere, record the descendants before a
            # signal ends the child, through which they are found.
            tree.scan()
        if not numbers:  # the parent has died
            os.kill(pid, signal.SIGKILL)
            _, wait_status = os.waitpid(pid, 0)
            return os.waitstatus_to_exitcode(wait_status)
        for number in numbers:
            os.kill(pid, number)
    return status
