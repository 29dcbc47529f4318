"""Ports on the loopback interface.

A port that was released may go to another process at any time, even as the source port of a
connection. So a port stays reserved at least until the end of the test, or else of the program.
"""

import atexit
import random
import socket
import sys
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

RESERVATIONS: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""The sockets that hold ports, which are not leaks."""

UNASSIGNED_PORTS = range(20000, 32768)
"""Ports that the system does not give to outgoing connections."""

_scopes = [ExitStack()]
atexit.register(_scopes[0].close)


def _hold_port() -> socket.socket:
    """Bind a port without listening. Only Linux lets a server bind it too."""
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held


def _hold_number() -> socket.socket:
    """Find a free TCP port, and keep other tests from it by binding the UDP port of that number."""
    for port in random.SystemRandom().sample(UNASSIGNED_PORTS, 100):  # tests share their seed
        held = socket.socket(type=socket.SOCK_DGRAM)
        with suppress(OSError), socket.socket() as probe:
            held.bind(("127.0.0.1", port))
            probe.bind(("127.0.0.1", port))
            return held
        held.close()
    raise OSError("found no free port")


class Ports(ExitStack):
    """Ports that stay reserved until both this object and their ``port_scope`` are closed."""

    def take(self) -> str:
        """Return a new address, at which a server can listen."""
        held = self.enter_context(_hold_port() if sys.platform == "linux" else _hold_number())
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
