"""Finds free ports for the members."""

from __future__ import annotations

import socket


def free_ports(count: int) -> list[int]:
    """Return distinct loopback ports that are currently unused."""
    servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports: list[int] = [server.getsockname()[1] for server in servers]
    for server in servers:
        server.close()
    return ports
