"""Runs a PostgreSQL server on loopback, with its default settings: each commit is synced."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from bench.support.postgres import USER, Installation
from tests.harness.ports import free_ports


def start(directory: Path, stack: ExitStack) -> tuple[int, dict[str, Any]]:
    """Start a server until ``stack`` is closed. Return its process id, and its Django settings."""
    installation = Installation(directory, stack)
    installation.create("data")
    [port] = free_ports(1)
    return installation.start("data", port), {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": USER,
        "PASSWORD": installation.password,
        "HOST": "127.0.0.1",
        "PORT": port,
        "CONN_MAX_AGE": None,
    }
