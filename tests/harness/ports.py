"""Ports on the loopback interface.

A port that was released may go to another process at any time, even as the source port of a
connection. So a port stays reserved at least until the end of the test, or else of the program.
"""

import atexit
import socket
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

RESERVATIONS: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""The sockets that hold ports, which are not leaks."""

_scopes = [ExitStack()]
atexit.register(_scopes[0].close)


class Ports(ExitStack):
    """Ports that stay reserved until both this object and their ``port_scope`` are closed."""

    def take(self) -> str:
        """Return a new address. It is bound without listening, so that a server can use it."""
        held = self.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        _scopes[-1].enter_context(held.makefile("rb", 0))  # a socket stays open while its file is
        RESERVATIONS.add(held)
        return f"127.0.0.1:{held.getsockname()[1]}"


@contextmanager
def port_scope() -> Iterator[None]:
    """Return a block, such as a test, at whose end the ports taken in it may be released."""
    with ExitStack() as scope:
        _scopes.append(scope)
        try:
            yield
        finally:
            _scopes.remove(scope)


def free_ports(count: int) -> list[int]:
    """Return distinct ports, which stay reserved until the end of the test or of the program."""
    with Ports() as ports:
        return [int(ports.take().partition(":")[2]) for _ in range(count)]


def is_listening(address: str) -> bool:
    """Return whether a server accepts connections at ``host:port``."""
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return not probe.connect_ex((host, int(port)))
