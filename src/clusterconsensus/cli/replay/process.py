"""The command's end of a process that replays with one version of the application."""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe
from typing import IO

import msgspec

from clusterconsensus.cli.replay import messages
from clusterconsensus.errors import SettingsError

POLL_SECONDS = 0.2
EXIT_SECONDS = 2.0
LOG_TAIL_BYTES = 1_000
MAX_CALLS = 1_000
"""The most calls that one request should apply."""


class Process:
    """A running ``child``. ``on_wait`` is called regularly while a response is pending."""

    def __init__(
        self,
        label: str,
        child: subprocess.Popen[bytes],
        connection: Connection,
        log: IO[bytes],
        on_wait: Callable[[], None],
    ) -> None:
        self._label = label
        self._child = child
        self._connection = connection
        self._log = log
        self._on_wait = on_wait

    def send(self, request: messages.Load | messages.Request) -> None:
        """Send a request. If the process has ended, the next ``receive`` reports that."""
        with contextlib.suppress(ConnectionError):
            self._connection.send_bytes(msgspec.msgpack.encode(request))

    def receive[T](self, kind: type[T]) -> T:
        """Wait for the next response.

        Raises:
            SettingsError: the process has ended.
        """
        try:
            self._on_wait()
            while not self._connection.poll(POLL_SECONDS):
                self._on_wait()
            return msgspec.msgpack.decode(self._connection.recv_bytes(), type=kind)
        except EOFError, OSError:
            raise self._ended() from None

    def ask[T](self, request: messages.Request, kind: type[T]) -> T:
        """Send a request, and wait for its response."""
        self.send(request)
        return self.receive(kind)

    def loaded(self) -> messages.Loaded:
        """Wait for the import. An ``Applied`` without calls follows, once the state is installed.

        Raises:
            SettingsError: the import has failed.
        """
        loaded = self.receive(messages.Loaded)
        if loaded.error:
            raise SettingsError(f"failed to load the {self._label} code: {loaded.error}")
        return loaded

    def _ended(self) -> SettingsError:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._child.wait(EXIT_SECONDS)
        self._log.seek(max(0, self._log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
        last_line = self._log.read().decode(errors="replace").strip().rpartition("\n")[2]
        return SettingsError(
            f"the process of the {self._label} code ended with status {self._child.returncode}: "
            f"{last_line or 'it printed no error'}"
        )


def ask_all[T](processes: Sequence[Process], request: messages.Request, kind: type[T]) -> list[T]:
    """Return the responses of processes, which work in parallel."""
    for process in processes:
        process.send(request)
    return [process.receive(kind) for process in processes]


@contextlib.contextmanager
def started(
    code: messages.Code,
    source_path: str,
    mode: messages.Mode,
    on_wait: Callable[[], None],
    hash_seed: int = 0,
) -> Iterator[Process]:
    """Start a replay. The end of the block kills its process, and removes its files.

    The hash seed is fixed, because a custom snapshot may iterate over a set.
    """
    own_end, child_end = Pipe()
    # -P keeps the current code off the path.
    command = [sys.executable, "-P", "-m", f"{__package__}.child", str(child_end.fileno())]
    with (
        own_end,
        tempfile.TemporaryDirectory(prefix="clusterconsensus-") as scratch,
        tempfile.TemporaryFile() as log,
        subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            pass_fds=[child_end.fileno()],
            env=os.environ | {"PYTHONHASHSEED": str(hash_seed)},
        ) as child,
    ):
        try:
            child_end.close()
            process = Process(code.label, child, own_end, log, on_wait)
            process.send(messages.Load(code, source_path, scratch, mode))
            yield process
        finally:
            child.kill()
