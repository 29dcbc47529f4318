"""Run example programs as real processes, and kill them when the test ends."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
from typing import Any

from tests.harness.processes import ROOT, Process
from tests.support.patience import PATIENCE


class Program:
    """One running example. It is known by its own process object; nothing else is signalled."""

    def __init__(self, name: str, arguments: tuple[str, ...]) -> None:
        self.process = Process(
            [sys.executable, str(ROOT / "examples" / name), *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, "PYTHONPATH": str(ROOT / "src")},
            # Background jobs of a shell, and their children, ignore SIGINT.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def line(self) -> str:
        """Return the next line of stdout or stderr, or "" at the end."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().rstrip("\n")

    def until(self, wanted: str) -> str:
        """Read until a line holds some text, and return that line."""
        said = []
        while line := self.line():
            said.append(line)
            if wanted in line:
                return line
        raise AssertionError(f"it ended without saying {wanted!r}: {said}")

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def kill(self) -> None:
        """Kill it, whatever it does."""
        self.process.end()

    def end(self) -> int:
        """Wait for its end; returns its exit status."""
        said, _ = self.process.communicate(timeout=PATIENCE)
        print(said)  # pytest shows it if the test fails
        return self.process.returncode


class Programs(contextlib.ExitStack):
    """The processes of a test, all of one example."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name

    def start(self, *arguments: str) -> Program:
        program = Program(self._name, arguments)
        self.enter_context(program.process)
        return program


class Client:
    """An HTTP client for an example program."""

    def __init__(self, port: int) -> None:
        self._port = port

    def __call__(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=PATIENCE)
        try:
            connection.request(method, path, None if body is None else json.dumps(body))
            response = connection.getresponse()
            content = response.read()
            return response.status, json.loads(content) if content else None
        finally:
            connection.close()
