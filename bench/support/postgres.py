"""Runs PostgreSQL's programs, as another user if the benchmark runs as root."""

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from bench.support.processes import BenchError, environment
from tests.harness.processes import ENDING_WITH_PARENT, Process

PATIENCE_SECONDS = 120.0
USER = "bench"


class Installation:
    """PostgreSQL's programs, and a home for their data. Servers run until ``stack`` is closed."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.home = directory
        self.password = secrets.token_hex(16)
        self._programs = Path(str(shutil.which("postgres"))).resolve().parent
        self._log = directory / "server.log"
        self._stack = stack
        user = {}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            nobody = pwd.getpwnam("nobody")
            user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            self.home = _public_directory(directory, stack)
            self._programs = _reachable(self._programs, self.home)
            os.chown(self.home, nobody.pw_uid, nobody.pw_gid)
        (self.home / "password").write_text(self.password)
        (self.home / "password").chmod(0o644)
        self._options = {"cwd": self.home, "env": environment(), **user}

    def run(self, program: str, *arguments: object) -> None:
        """Run one of the programs to its end."""
        with Process([self._programs / program, *arguments], self._log, **self._options) as process:
            if process.wait(PATIENCE_SECONDS):
                raise BenchError(f"{program} failed: {process.logged(300)!r}")

    def create(self, data: str) -> None:
        """Create a data directory in ``home``, with default settings: each commit is synced."""
        flags = "-A scram-sha-256 --pwfile password -E UTF8 --no-locale --no-sync"
        self.run("initdb", "-D", data, "-U", USER, *flags.split())

    def start(self, data: str, port: int) -> int:
        """Start the server of a data directory on loopback, and return its process id."""
        command = [self._programs / "postgres", "-D", data, "-h", "127.0.0.1", "-p", port, "-k", ""]
        server = Process([*ENDING_WITH_PARENT, *command], self._log, **self._options)
        self._stack.enter_context(server)
        self._stack.callback(_stop, server)
        return server.pid


def _stop(server: Process) -> None:
    """End a server so that it ends its children, and frees its shared memory."""
    server.send_signal(signal.SIGQUIT)
    with suppress(subprocess.TimeoutExpired):
        server.wait(10)


def _is_public(path: Path) -> bool:
    return all(each.stat().st_mode & 0o001 for each in (path, *path.parents))


def _public_directory(near: Path, stack: ExitStack) -> Path:
    """Return a new directory that another user can reach, on the same disk as the members' data."""
    for parent in (Path("/var/tmp"), Path(tempfile.gettempdir()), *near.parents):
        if parent.is_dir() and _is_public(parent) and parent.stat().st_dev == near.stat().st_dev:
            made = tempfile.TemporaryDirectory(prefix="bench-postgres-", dir=parent)
            return Path(stack.enter_context(made))
    raise BenchError(f"the user 'nobody' cannot reach the disk of {near}: pass --directory")


def _reachable(programs: Path, home: Path) -> Path:
    """Return the programs' directory, or that of a copy if another user cannot reach it."""
    if _is_public(programs):
        return programs
    if not (programs.parent / "conda-meta").is_dir():
        raise BenchError(f"the user 'nobody' cannot reach PostgreSQL in {programs}")
    return shutil.copytree(programs.parent, home / "installation", symlinks=True) / programs.name
