"""The script that becomes the member's process. Its argument is the member's directory.

Several workers may start it at once, so it imports nothing of the package until it has won.
"""

import fcntl
import os
import resource
import signal
import socket
import sys

FOLDER = "workers"
ATTACH_SOCKET = "attach"
CLAIM = "process"
"""The names that ``endpoint`` defines."""

LOST = b'{"type": "lost"}\n'
"""The line of ``messages.Lost``."""

MAX_DESCRIPTORS = 1 << 20


def main(directory: str) -> None:
    """Detach from the worker that has spawned this process, and run the directory's member.

    Several workers may spawn a process at once. The one that locks the file ``CLAIM`` runs the
    member, and listens for further workers. The others tell their worker that they have lost.
    """
    if os.fork():
        os._exit(0)  # the member is no child of the worker, which need not wait for it
    os.setsid()  # out of reach of the terminal's Ctrl-C and Ctrl-Z
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    # Close all descriptors that were inherited from the worker, except the three standard ones.
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    os.closerange(3, limit if 0 < limit < MAX_DESCRIPTORS else MAX_DESCRIPTORS)
    os.chdir(os.path.join(directory, FOLDER))  # the path may be too long for a socket address
    claim = os.open(CLAIM, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(claim, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.write(0, LOST)  # standard input is the connection to the worker
        return
    if os.path.lexists(ATTACH_SOCKET):  # left by an earlier process
        os.unlink(ATTACH_SOCKET)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(ATTACH_SOCKET)
    listener.listen(socket.SOMAXCONN)
    os.chdir("/")  # the worker's release folder may be deleted or unmounted

    from clusterconsensus.store.shared.process import member

    member.main(listener, claim)


if __name__ == "__main__":
    main(sys.argv[1])
