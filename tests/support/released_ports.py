"""Finds tests that bind a port which another process could have taken meanwhile.

Only the binds of Python sockets in the tests' own process are seen.
"""

import contextlib
import socket
import weakref

FIRST_EPHEMERAL_PORT = 32768
"""The system assigns only ports from this one on."""


class BindWatch:
    """Records each bind to an ephemeral port that no open socket of this process was holding."""

    def __init__(self):
        self.released = []
        self._holders = weakref.WeakValueDictionary()

    @contextlib.contextmanager
    def installed(self):
        """Return a block in which all binds are watched."""

        def bind(sock, address):
            original(sock, address)
            if sock.family in (socket.AF_INET, socket.AF_INET6):
                self._on_bound(sock, address[1])

        original, socket.socket.bind = socket.socket.bind, bind
        try:
            yield self
        finally:
            socket.socket.bind = original

    def _on_bound(self, sock, wanted):
        port = sock.getsockname()[1]
        holder = self._holders.get(port)
        if holder is None or holder.fileno() < 0:
            self._holders[port] = sock
            if wanted >= FIRST_EPHEMERAL_PORT:
                self.released.append(port)
