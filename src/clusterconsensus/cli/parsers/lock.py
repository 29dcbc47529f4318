"""Options of ``lock``."""

from __future__ import annotations

from clusterconsensus.cli.parsers import values
from clusterconsensus.cli.parsers.common import (
    Commands,
    add_command,
)
from clusterconsensus.cli.parsers.connection import add_connection


def add_to(commands: Commands) -> None:
    """Add ``lock``."""
    lock = add_command(
        commands,
        "lock",
        "run a command while holding a lock",
        "Acquire a lock, run a command and release the lock, so that the command runs on one host "
        "at a time. The command receives the fencing token in CLUSTERCONSENSUS_TOKEN. If the lock "
        "is lost or cannot be renewed, the command and its descendants receive SIGTERM and then "
        "SIGKILL.",
        "Exit status: that of the command; 3 the cluster is unavailable; 75 --wait timed out; "
        "76 the lock was lost.",
    )
    lock.usage = "%(prog)s [OPTIONS] NAME -- COMMAND [ARGUMENT ...]"
    add_connection(lock)
    lock.add_argument("lock", metavar="NAME", help="name of the lock")
    lock.add_argument("program", nargs="+", metavar="COMMAND", help="command to run, after --")
    lock.add_argument(
        "--ttl",
        type=values.duration,
        default=10.0,
        metavar="DURATION",
        help="time after which the lock is released if this host fails (default %(default)gs)",
    )
    lock.add_argument(
        "--grace",
        type=values.duration,
        metavar="DURATION",
        help="time between SIGTERM and SIGKILL, at most half of --ttl (default: a quarter of "
        "--ttl, at most 5s)",
    )
    lock.add_argument(
        "--wait",
        type=_wait,
        metavar="DURATION",
        help="maximum time to wait for the lock; 0 fails at once if it is held (default: no limit)",
    )


def _wait(text: str) -> float | None:
    return None if text.lower() in ("inf", "infinity") else values.duration(text)
