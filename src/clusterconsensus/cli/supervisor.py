"""The process between ``clusterconsensus lock`` and its command, which ends the command's tree.

``lock`` writes one instruction per line to a socket: ``until T`` (the lease is valid until T),
``terminate``, ``interrupted`` or ``lost``. The supervisor enforces the last deadline by itself, so
the tree ends before the lease does even if ``lock`` is frozen or killed. It may reply once, with
``lost``, or with ``unstarted N`` if the command failed to start with the error number N.

The command stays in the process group of ``lock``, so terminal input, Ctrl-C and job control work
as usual. The supervisor leaves the session, so signals to that group do not reach it. It finds the
tree by ancestry; on Linux it adopts orphans, so no descendant can escape.

This file runs as a script and imports no other package, to start quickly.
"""

import contextlib
import errno
import math
import os
import selectors
import signal
import subprocess
import sys
import time

if __name__ == "__main__":  # it runs without ``site``
    sys.path.append(os.path.dirname(os.path.dirname(os.path.dirname(__file__))))

from clusterconsensus.util.executables import NOT_EXECUTABLE, shell_script
from clusterconsensus.util.process_tree import (
    IS_LINUX,
    PR_SET_CHILD_SUBREAPER,
    PR_SET_PDEATHSIG,
    ProcessTree,
    prctl,
)

LOST = 76

POLL_SECONDS = 0.25


def now() -> float:
    """Return the time of a clock that all processes share and that runs during suspend."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def _start(program: list[str]) -> subprocess.Popen[bytes]:
    """Start a command with all inherited files. A script without ``#!`` is run by the shell."""

    def spawn(words: list[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            words, close_fds=False, preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        )

    try:
        return spawn(program)
    except OSError as error:
        if error.errno == errno.ENOEXEC and (script := shell_script(program[0])):
            return spawn(["/bin/sh", "--", script, *program[1:]])
        raise


class Supervisor:
    """Runs one command.

    Arguments:
        channel: The descriptor of the socket to ``lock``.
        grace: Seconds between SIGTERM and SIGKILL.
        deadline: When the tree must be dead, unless ``lock`` extends it.
    """

    def __init__(self, channel: int, grace: float, deadline: float) -> None:
        self._channel = channel
        os.set_inheritable(channel, False)
        self._grace = grace
        self._deadline = deadline
        self._session = os.getsid(0)
        self._tree = ProcessTree()
        self._selector = selectors.DefaultSelector()
        self._unread = b""
        self._kill_at = math.inf
        self._is_terminated = False
        self._is_interrupted = False
        self._is_lost = False

    def run(self, program: list[str]) -> int:
        """Run the command until its tree has ended; return the exit status for ``lock``."""
        self._listen()
        self._wait(0)
        if self._is_lost or now() >= self._deadline - self._grace:
            self._lose()
            return LOST
        if self._is_terminated or self._is_interrupted:
            return 128 + (signal.SIGTERM if self._is_terminated else signal.SIGINT)
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        try:
            command = _start(program)
        except OSError as error:
            self._reply(f"unstarted {error.errno}")
            return NOT_EXECUTABLE
        os.setsid()
        self._supervise(command)
        code = command.wait()
        return code if code >= 0 else 128 - code

    def _listen(self) -> None:
        wakeups, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        # Elsewhere, the exit of each scan's ``ps`` would wake the loop for another scan.
        signal.signal(signal.SIGCHLD, (lambda *_: None) if IS_LINUX else signal.SIG_DFL)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) != signal.SIG_IGN:  # the command inherits that, as of nohup
                signal.signal(number, lambda *_: None)
        self._selector.register(wakeups, selectors.EVENT_READ)
        self._selector.register(self._channel, selectors.EVENT_READ)

    def _supervise(self, command: subprocess.Popen[bytes]) -> None:
        while self._reap(command) or not IS_LINUX:
            if now() >= self._deadline - self._grace:
                self._lose()
            if command.returncode is not None:
                if self._is_terminated or self._is_interrupted or command.returncode < 0:
                    self._stop()
                if not any(map(self._needs_lock, self._tree.scan() or self._tree.scan())):
                    break
            elif not IS_LINUX:
                self._tree.scan()
            if now() >= self._kill_at:
                self._tree.kill()
                break
            due = min(self._kill_at, math.inf if self._is_lost else self._deadline - self._grace)
            self._wait(min(POLL_SECONDS, due - now()))
        self._reap(command)

    def _needs_lock(self, pid: int) -> bool:
        """After a normal exit, background jobs keep the lock, and detached daemons do not."""
        try:
            return self._is_terminated or os.getsid(pid) == self._session
        except OSError:
            return True  # it has just exited, perhaps after a fork: scan again

    def _reap(self, command: subprocess.Popen[bytes]) -> bool:
        """Collect the children that have exited; return whether any child is left."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if exited[0] == command.pid and command.returncode is None:
                    command.returncode = os.waitstatus_to_exitcode(exited[1])
        except ChildProcessError:
            return False
        return True

    def _wait(self, seconds: float) -> None:
        for key, _ in self._selector.select(seconds):
            try:
                data = os.read(key.fd, 65536)
            except ConnectionError:
                data = b""
            if key.fd != self._channel:
                if signal.SIGTERM in data:
                    self._terminate()
            elif data:
                *lines, self._unread = (self._unread + data).split(b"\n")
                for line in lines:
                    self._obey(*line.decode().split())
            else:  # ``lock`` has died
                self._selector.unregister(self._channel)
                self._lose()

    def _obey(self, instruction: str, value: str = "") -> None:
        if instruction == "until":
            self._deadline = float(value)
        elif instruction == "terminate":
            self._is_terminated = False  # pass on a repeated signal, too
            self._terminate()
        elif instruction == "interrupted":
            self._is_interrupted = True
        else:
            self._lose()

    def _terminate(self) -> None:
        if not self._is_terminated:
            self._is_terminated = True
            self._tree.send(signal.SIGTERM, signal.SIGCONT)

    def _stop(self) -> None:
        self._kill_at = min(self._kill_at, now() + self._grace, self._deadline)
        if now() < self._kill_at:
            self._terminate()
        self._is_terminated = True

    def _lose(self) -> None:
        if not self._is_lost:
            self._is_lost = True
            self._stop()
            self._reply("lost")

    def _reply(self, text: str) -> None:
        """Let ``lock`` print the message, because a write to standard error can block."""
        with contextlib.suppress(OSError):
            os.write(self._channel, text.encode())


if __name__ == "__main__":
    sys.exit(Supervisor(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3])).run(sys.argv[4:]))
