"""A network namespace that has only loopback. Restate needs one, because it looks for updates."""

import os
import socket

from bench.support.processes import BenchError
from tests.harness.commands import run_process


def prefix() -> list[str]:
    """Return the words that run a command in a new namespace, with the same process id."""
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    return ["unshare", *user, "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


def is_possible() -> bool:
    """Return whether this user can make a namespace that has only loopback."""
    try:
        done = run_process([*prefix(), "ip", "-brief", "link"], capture_output=True, text=True)
    except OSError:
        return False
    return [line.split()[0] for line in done.stdout.splitlines()] == ["lo"]


def require() -> None:
    """Raise ``BenchError`` unless loopback is this process's only network interface."""
    if others := [name for _, name in socket.if_nameindex() if name != "lo"]:
        raise BenchError(f"refused to start beside the network interfaces {', '.join(others)}")
