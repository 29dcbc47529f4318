"""Child processes that execute commands and never outlive the benchmark.

A child is ``python -m bench.<module>``. It reads one JSON command per line from standard input,
responds with one JSON line, and logs to a file. It exits when its input closes. The kernel kills it
if the parent dies.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec

from tests.harness import processes
from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import WaitError, until


class BenchError(Exception):
    """A measurement failed. The report shows the reason instead of the figure."""


class Command(msgspec.Struct, omit_defaults=True):
    """A command for a child. Each kind of command uses only some of the fields."""

    do: str
    seconds: float = 0.0
    outstanding: int = 1
    count: int = 0
    ports: list[int] = []
    cores: list[int] = []
    path: str = ""
    at: float = 0.0
    """A time by ``time.monotonic``, to coordinate several children."""


class Response(msgspec.Struct):
    """The result or the error of a command."""

    result: msgspec.Raw = msgspec.Raw(b"null")
    error: str = ""


def environment() -> dict[str, str]:
    """Return the variables of a measured process.

    An installed package has cached bytecode. The user's connection settings must not apply.
    """
    ignored = (
        "PYTHONDONTWRITEBYTECODE",
        "ETCDCTL_",
        "CELERY_",
        "RABBITMQ_",
        "ERL_",
        "RESTATE_",
        "DBOS_",
        "CLUSTERCONSENSUS_",
    )
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(ignored) or name == "CLUSTERCONSENSUS_COMPILED"
    }


class Child(Process):
    """One child process. Leaving the ``with`` block ends it.

    With ``source``, the child imports the library from that directory. ``prefix`` is a command
    that replaces itself with the child.
    """

    def __init__(
        self,
        name: str,
        module: str,
        arguments: list[str],
        log: Path,
        source: Path | None = None,
        *,
        prefix: Sequence[str] = (),
    ) -> None:
        self.name = name
        self._is_paused = False
        command = [*prefix, sys.executable, "-m", f"bench.{module}", os.getpid(), *arguments]
        variables = environment() | ({"PYTHONPATH": str(source)} if source else {})
        # In its own group, a Ctrl-C reaches only the parent, which then ends its children.
        super().__init__(command, log, cwd=ROOT, env=variables, process_group=0, **PIPES)

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, command: Command) -> None:
        """Send a command without waiting for the response."""
        self.write_line(msgspec.json.encode(command))

    def receive[ResultT](
        self, result_type: type[ResultT], timeout_seconds: float = 30.0
    ) -> ResultT:
        """Wait for the result of the oldest pending command."""
        try:
            response = msgspec.json.decode(self.read_line(timeout_seconds), type=Response)
        except WaitError as error:  # the report has one line for each failure
            summary, *log = str(error).splitlines()
            raise BenchError(" ".join([f"{self.name}:", summary, *log[-1:]])) from None
        if response.error:
            raise BenchError(f"{self.name}: {response.error}")
        return msgspec.json.decode(response.result, type=result_type)

    def call[ResultT](
        self, command: Command, result_type: type[ResultT], timeout_seconds: float = 30.0
    ) -> ResultT:
        """Send a command and return its result."""
        self.send(command)
        return self.receive(result_type, timeout_seconds)

    def do(self, command: Command, timeout_seconds: float = 30.0) -> None:
        """Send a command and wait until it has completed."""
        self.call(command, object, timeout_seconds)

    def pause(self) -> None:
        """Freeze the process with SIGSTOP. Its connections stay open."""
        self._is_paused = True
        self.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._is_paused = False
        self.send_signal(signal.SIGCONT)

    def close(self) -> None:
        """Close the child's input, and kill the child if it does not exit."""
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            self.stdin.close()
            self.wait(0 if self._is_paused else 5)
        self.end()


def die_with_parent() -> None:
    """Make the kernel kill this child when its parent dies. Must be called at startup."""
    processes.die_with_parent(int(sys.argv[1]))


def await_start(what: str, condition: Callable[[], object], seconds: float) -> None:
    """Poll until a server responds, or raise ``BenchError``."""
    try:
        until(condition, what, seconds=seconds, pause=0.05, ignoring=(OSError, BenchError))
    except WaitError as error:
        raise BenchError(str(error)) from None


def encode_result(result: object) -> bytes:
    """Encode a result as a response line."""
    return msgspec.json.encode(Response(result=msgspec.Raw(msgspec.json.encode(result)))) + b"\n"


def encode_failure(error: BaseException) -> bytes:
    """Encode an error as a response line."""
    return msgspec.json.encode(Response(error=f"{type(error).__name__}: {error}")) + b"\n"


def serve_blocking(handle: Callable[[Command], object]) -> None:
    """Execute commands from standard input until it closes, without an event loop."""
    source: BinaryIO = sys.stdin.buffer
    for line in source:
        try:
            reply = encode_result(handle(msgspec.json.decode(line, type=Command)))
        except Exception as error:
            reply = encode_failure(error)
        os.write(1, reply)
