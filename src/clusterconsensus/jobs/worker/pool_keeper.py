"""The process between the parent of ``--processes`` and one child, which ends the child's tree.

It is a fork of the parent, and runs no code of the program. On Linux it adopts orphans, so no
descendant of a job escapes, whether it starts a session or its parent exits. The keeper leaves the
session, so it also cleans up after a SIGKILL of the parent or of its group.

Each byte from the parent is a signal for the child. When the whole tree has ended, the keeper
responds with the child's exit status.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import time
from pathlib import Path

from clusterconsensus.util import process_tree

MEMBER_SCRIPT = b"/clusterconsensus/store/shared/process/bootstrap.py"
"""Is in the command line of a shared member, which any child can start for the whole host."""

KILL_SECONDS = 10.0
"""How long to wait for descendants that SIGKILL does not end, such as those of another user."""


class JobTree(process_tree.ProcessTree):
    """The child and its descendants, without shared members."""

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


def signal_socket() -> socket.socket:
    """Return a socket that receives the number of each signal that has a handler."""
    signals, wakeup = socket.socketpair()
    wakeup.setblocking(False)
    signal.set_wakeup_fd(wakeup.detach(), warn_on_full_buffer=False)
    return signals


def reap() -> dict[int, int]:
    """Collect the children that have exited, and return their exit statuses."""
    statuses = {}
    with contextlib.suppress(ChildProcessError):
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            statuses[exited[0]] = os.waitstatus_to_exitcode(exited[1])
    return statuses


def keep(command: list[str], parent: socket.socket) -> None:
    """Run a child until it exits or the parent dies, and then end its descendants."""
    signals, tree = signal_socket(), JobTree()
    process_tree.prctl(process_tree.PR_SET_CHILD_SUBREAPER, 1)
    child = subprocess.Popen(command, close_fds=False)
    os.setsid()
    while (status := reap().get(child.pid)) is None:
        if signals in select.select([signals, parent], [], [])[0]:
            signals.recv(64)
            continue
        numbers = b""
        with contextlib.suppress(ConnectionError):
            numbers = parent.recv(64)
        if not process_tree.IS_LINUX:
            tree.scan()  # while the descendants still have their ancestor
        for number in numbers or [signal.SIGKILL]:
            os.kill(child.pid, number)
        if not numbers:
            status = os.waitstatus_to_exitcode(os.waitpid(child.pid, 0)[1])
            break
    tree.kill()
    reap()
    with contextlib.suppress(OSError):  # the parent has died
        parent.sendall(b"%d" % status)
