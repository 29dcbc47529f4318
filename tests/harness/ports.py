"""Ports on the loopback interface."""

import socket
from contextlib import ExitStack


class Ports(ExitStack):
    """Ports that stay reserved until ``close``, or the end of a ``with`` block."""

    def take(self) -> str:
        """Return a new address. It is bound without listening, so that a server can use it."""
        held = self.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{held.getsockname()[1]}"


def free_ports(count: int) -> list[int]:
    """Return distinct ports that are currently unused, without reserving them."""
    with Ports() as ports:
        return [int(ports.take().partition(":")[2]) for _ in range(count)]


def is_listening(address: str) -> bool:
    """Return whether a server accepts connections at ``host:port``."""
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return not probe.connect_ex((host, int(port)))
