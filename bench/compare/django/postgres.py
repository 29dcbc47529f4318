"""Runs a PostgreSQL server on loopback, with its default settings: each commit is synced."""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from bench.support.processes import BenchError, environment
from tests.harness.ports import free_ports
from tests.harness.processes import ENDING_WITH_PARENT, Process

PATIENCE_SECONDS = 120.0


def start(directory: Path, stack: ExitStack) -> tuple[int, dict[str, Any]]:
    """Start a server until ``stack`` is closed. Return its process id, and its Django settings."""
    programs, log = Path(str(shutil.which("postgres"))).resolve().parent, directory / "server.log"
    home, user, password = directory, {}, secrets.token_hex(16)
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        nobody = pwd.getpwnam("nobody")
        user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        home = _public_directory(directory, stack)
        programs = _reachable(programs, home)
        os.chown(home, nobody.pw_uid, nobody.pw_gid)
    (home / "password").write_text(password)
    (home / "password").chmod(0o644)
    options = {"cwd": home, "env": environment(), **user}

    flags = "-D data -U bench -A scram-sha-256 --pwfile password -E UTF8 --no-locale --no-sync"
    with Process([programs / "initdb", *flags.split()], log, **options) as initdb:
        if initdb.wait(PATIENCE_SECONDS):
            raise BenchError(f"initdb failed: {initdb.logged(300)!r}")

    [port] = free_ports(1)
    command = [programs / "postgres", "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", ""]
    server = stack.enter_context(Process([*ENDING_WITH_PARENT, *command], log, **options))
    stack.callback(_stop, server)
    return server.pid, {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "bench",
        "PASSWORD": password,
        "HOST": "127.0.0.1",
        "PORT": port,
        "CONN_MAX_AGE": None,
    }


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
