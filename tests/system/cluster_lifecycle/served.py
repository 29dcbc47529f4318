"""Run members with ``clusterconsensus serve``, and observe their status and metrics."""

import contextlib
import io
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any
from unittest.mock import patch

from clusterconsensus.cli import main
from clusterconsensus.cli.cluster_view import ClusterView
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import Process
from tests.harness.web import fetch
from tests.support.patience import PATIENCE

PROGRAM = [sys.executable, "-m", "clusterconsensus"]


def command(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command to its end."""
    return run_process(
        [*PROGRAM, *arguments], capture_output=True, text=True, timeout=PATIENCE, **options
    )


class Served:
    """A store with one process per member. Entering the context starts all members; on exit, the
    running ones must stop cleanly.

    Arguments:
        base: Where their directories lie.
        names: Their ids.
        options: What else a member is told, by its id: options of ``serve`` and their values.
        directories: Where a member's directory is, if not in ``base``.
    """

    def __init__(
        self,
        base: Path,
        names: Sequence[str],
        *,
        options: Mapping[str, Mapping[str, object]] | None = None,
        directories: Mapping[str, Path] | None = None,
    ) -> None:
        self.names = names
        self.processes: dict[str, Process] = {}
        self.ports = Ports()
        self.addresses = {name: self.ports.take() for name in names}
        self.clients = {name: self.ports.take() for name in names}
        self.directories = {name: base / name for name in names} | dict(directories or {})
        self._options = options or {}
        self._manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._short = tempfile.TemporaryDirectory(dir="/tmp")  # base may be too long for a socket
        self._manager.bind(f"{self._short.name}/notify")
        self._manager.settimeout(PATIENCE)
        self.environment = {
            **os.environ,
            "CLUSTERCONSENSUS_ADDRESS": ",".join(self.clients.values()),
        }
        """For commands, which ask any member."""

    def __enter__(self) -> Served:
        try:
            self.start(*self.names)
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _: object, __: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                self.stop(*self.processes)
        finally:
            self._end()

    def _end(self) -> None:
        self.kill(*self.processes)
        self._manager.close()
        self._short.cleanup()
        self.ports.close()

    def start(self, *names: str) -> None:
        """Start or restart members, and wait until each is running."""
        reported = {"NOTIFY_SOCKET": str(self._manager.getsockname())}
        for name in names:
            self.processes[name] = self._launch(name, {}, reported)
        for _ in names:
            assert self._manager.recv(1000).startswith(b"READY=1\n")

    def start_stranger(self, name: str, **options: object) -> None:
        """Start a second process with a member's name and other options, as ``other NAME``. The
        test must kill it."""
        self.processes[f"other {name}"] = self._launch(name, options, {})

    def _launch(
        self, name: str, options: Mapping[str, object], environment: Mapping[str, str]
    ) -> Process:
        words = {
            "name": name,
            "members": ",".join(map("=".join, self.addresses.items())),
            "directory": self.directories[name],
            "client": self.clients[name],
            "others": ",".join(map("=".join, self.clients.items())),
            **self._options.get(name, {}),
            **options,
        }
        return Process(
            [*PROGRAM, "serve", *(f"--{option}={value}" for option, value in words.items())],
            env=self.environment | environment,
        )

    def stop(self, *names: str) -> None:
        """Stop members cleanly, all at once."""
        ending = [self.processes.pop(name) for name in names]
        for process in ending:
            process.send_signal(signal.SIGTERM)
        assert [process.wait(PATIENCE) for process in ending] == [0] * len(ending)
        assert {self._manager.recv(1000) for _ in ending} <= {b"STOPPING=1"}

    def kill(self, *names: str) -> None:
        """``kill -9``, all at once."""
        ending = [self.processes.pop(name) for name in names]
        for process in ending:
            process.kill()
        for process in ending:
            process.end()

    # -- what they tell

    def command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command against these members in this process, which saves half a second per call
        when polling."""
        out, errors = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
        with (
            patch.dict(os.environ, self.environment),
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(errors),
        ):
            try:
                status = main(arguments)
            except SystemExit as ended:
                status = int(ended.code or 0)
        reported = []
        for stream in (out, errors):
            stream.flush()
            reported.append(stream.buffer.getvalue().decode())
        return subprocess.CompletedProcess(arguments, status, *reported)

    def watch(self, name: str) -> Iterator[ClusterView]:
        """Yield the view of a member's admin page after each event."""
        watched = ClusterView()
        url = f"http://{self.clients[name]}/watch"
        with urllib.request.urlopen(url, timeout=PATIENCE) as stream:
            event = ""
            for line in stream:
                word, _, content = line.decode().rstrip("\n").partition(": ")
                if word == "event":
                    event = content
                elif word == "data":
                    watched.take(event, json.loads(content))
                    yield watched

    def until(self, name: str, condition: Callable[[ClusterView], object]) -> ClusterView:
        """Look at a member's page until it shows something."""
        deadline = time.monotonic() + PATIENCE
        for watched in self.watch(name):
            if condition(watched):
                return watched
            assert time.monotonic() < deadline, watched.findings
        raise AssertionError(f"the stream of {name} has ended")

    def metrics(self) -> list[str]:
        """Return the ``/metrics`` response of each available member."""
        found = []
        for name, address in self.clients.items():
            where = self._options.get(name, {}).get("probes", address)
            if (reported := fetch(f"http://{where}/metrics")) is not None:
                found.append(reported.decode())
        return found
