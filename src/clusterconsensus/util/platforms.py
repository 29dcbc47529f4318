"""Detects Windows, which runs clients and tests, but no member on real files."""

import os

from clusterconsensus.errors import UnsupportedError

IS_WINDOWS = not hasattr(os, "fork")
"""Whether the system lacks Unix's processes, signals, sockets and file locks."""

SIGNAL_POLL_SECONDS = 0.2
"""How often a waiting thread wakes on Windows, where Ctrl-C interrupts no wait for a lock."""


def refuse_on_windows(what: str = "members") -> None:
    """Raise ``UnsupportedError`` on Windows. ``what`` is the plural subject of its message."""
    if IS_WINDOWS:
        raise UnsupportedError(
            f"{what} do not run on Windows: use WSL or a container, or connect a client "
            "(StoreClient, Client, or CLUSTERCONSENSUS_ADDRESS) to members on another system"
        )
