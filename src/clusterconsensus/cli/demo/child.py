"""Entry point of the demo's child processes.

A child must never outlive the supervisor, even if the supervisor gets SIGKILL. The child therefore
exits when its standard input closes, a pipe that only the supervisor holds open. On Linux the
kernel also kills the child when its parent dies, which covers a child frozen by SIGSTOP.
"""

import ctypes
import os
import signal
import sys
import threading

import msgspec

from clusterconsensus.cli.demo.plan import MemberArguments, WriterArguments

PR_SET_PDEATHSIG = 1  # <linux/prctl.h>


def end_with_parent(parent: int) -> None:
    """Make sure that this process ends when its parent does.

    Arguments:
        parent: The process id of the supervisor.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent died before prctl took effect
            os._exit(1)
    threading.Thread(target=_await_parents_end, name="parent-watch", daemon=True).start()


def _await_parents_end() -> None:
    while os.read(sys.stdin.fileno(), 1024):
        pass
    os._exit(1)


def main(parent: int, order_line: str) -> None:
    """Run a member or a writer, as the JSON arguments in ``order_line`` specify."""
    end_with_parent(parent)
    # Imported late, so that the watch above covers the time that imports take.
    from clusterconsensus.cli.demo import member, writer

    order = msgspec.json.decode(order_line, type=MemberArguments | WriterArguments)
    if isinstance(order, MemberArguments):
        member.run(order)
    else:
        writer.run(order)
