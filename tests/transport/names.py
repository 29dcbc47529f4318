"""A replacement for the system's resolver. No query leaves the process."""

import socket
import threading

from clusterconsensus.transport.address import parse_address
from tests.support.patience import PATIENCE


class NameServer:
    """Resolves the names in ``hosts``, and fails for every other name that is not numeric.

    A name's value is a numeric host, or a list of ``host:port``, so that several members can share
    the one loopback address of macOS.
    """

    def __init__(self, monkeypatch):
        self.hosts = {}
        self.lookups = []
        self.responding = threading.Event()
        """Lookups hang while this is clear."""
        self.responding.set()
        self._numeric = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host, port, family=0, type=0, proto=0, flags=0):
        if host.endswith((".test", ".localhost")):
            self.lookups.append(host)
            assert self.responding.wait(PATIENCE)
            if host not in self.hosts:
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            host = self.hosts[host]
            if isinstance(host, list):
                return [
                    row for each in host for row in self._numeric(*parse_address(each), 0, type)
                ]
        return self._numeric(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)

    def finish(self):
        """Let all lookups end, and wait for their threads."""
        self.responding.set()
        for thread in threading.enumerate():
            if thread.name.startswith("lookup of"):
                thread.join()
