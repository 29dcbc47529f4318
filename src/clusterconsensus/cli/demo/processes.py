"""Starting, freezing and killing the processes of a run, each by its own process id.

A child gets its arguments (see ``child``), a log file, and a pipe as standard input that closes
when the parent exits. It has its own process group, so that Ctrl-C reaches only the supervisor,
which then stops the children.
"""

import asyncio
import contextlib
import os
import random
import signal
import socket
import sys
from enum import StrEnum
from pathlib import Path

import msgspec

from clusterconsensus.cli.demo.plan import MemberArguments, WriterArguments
from clusterconsensus.cli.demo.protocol import HOST

PORTS = range(20_000, 32_000)
"""Ports below the ephemeral range, so that a killed member's port is still free at its restart."""

MAX_PORT_TRIES = 1_000

BOOT = (
    "import os, sys; sys.path[:] = sys.argv[1].split(os.pathsep); "
    "from clusterconsensus.cli.demo.child import main; main(int(sys.argv[2]), sys.argv[3])"
)


class DemoError(Exception):
    """The demonstration cannot go on; the message says why, in one line."""


class ProcessState(StrEnum):
    """The state of a child process."""

    UP = "up"
    STOPPED = "stopped"
    DOWN = "down"


class Child:
    """A child process that can be restarted.

    Arguments:
        name: The name used in messages, such as ``"member a"``.
        order: The arguments of the process.
        log: The file that its standard error is appended to.
        ended: Resolved with a message when any child exits unexpectedly.
    """

    def __init__(
        self,
        name: str,
        order: MemberArguments | WriterArguments,
        log: Path,
        ended: asyncio.Future[str],
    ) -> None:
        self.name = name
        self.state = ProcessState.DOWN
        self._order = msgspec.json.encode(order).decode()
        self._log = log
        self._ended = ended
        self._process: asyncio.subprocess.Process | None = None
        self._watch: asyncio.Task[None] | None = None
        self._exit_expected = False

    @property
    def pid(self) -> int | None:
        """The process id, None while there is no process."""
        if self._process is None or self._process.returncode is not None:
            return None
        return self._process.pid

    async def start(self) -> None:
        """Start the process.

        Raises:
            DemoError: the process failed to start.
        """
        # sys.path is handed over as it is, and -P keeps the current directory out of it: a child
        # imports the very same package as this process, wherever the command was given.
        command = (sys.executable, "-P", "-c", BOOT, os.pathsep.join(sys.path), str(os.getpid()))
        try:
            with self._log.open("ab") as log:
                self._process = await asyncio.create_subprocess_exec(
                    *command,
                    self._order,
                    stdin=asyncio.subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    process_group=0,
                )
        except OSError as error:
            raise DemoError(f"{self.name} cannot be started: {error}") from error
        self._exit_expected = False
        self.state = ProcessState.UP
        self._watch = asyncio.create_task(self._report_end(self._process))

    async def _report_end(self, process: asyncio.subprocess.Process) -> None:
        status = await process.wait()
        self.state = ProcessState.DOWN
        if not self._exit_expected and not self._ended.done():
            if status < 0:  # its last log line would not explain a signal
                text = f"{self.name} was killed by an external signal ({-status})"
            else:
                text = (
                    f"{self.name} exited unexpectedly with status {status}: {self.last_log_line()}"
                )
            self._ended.set_result(text)

    def last_log_line(self) -> str:
        """Return the last line of the process's log."""
        with contextlib.suppress(OSError):
            lines = self._log.read_text(encoding="utf-8", errors="replace").split("\n")
            for line in reversed(lines):
                if line.strip():
                    return line.strip()
        return "no output"

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, if the process still runs."""
        if self._process is None or self.pid is None:
            return
        if number in (signal.SIGKILL, signal.SIGTERM):
            self._exit_expected = True
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(number)
        if number == signal.SIGSTOP:
            self.state = ProcessState.STOPPED
        elif number == signal.SIGCONT:
            self.state = ProcessState.UP

    async def wait(self) -> None:
        """Wait for the process to exit, if it is running."""
        if self._watch is not None:
            await asyncio.wait([self._watch])  # a cancellation must not end the watch


def free_ports(count: int, rng: random.Random) -> list[int]:
    """Return ports that are currently unused.

    Raises:
        DemoError: too few ports are free.
    """
    found: list[int] = []
    for port in rng.sample(PORTS, MAX_PORT_TRIES):
        if len(found) == count:
            break
        with socket.socket() as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with contextlib.suppress(OSError):
                trial.bind((HOST, port))
                found.append(port)
    if len(found) < count:
        raise DemoError(
            f"failed to find {count} free ports from {PORTS.start} to {PORTS.stop} on {HOST}"
        )
    return found
