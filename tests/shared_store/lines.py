"""Observes and disturbs the line of a shared store."""

import socket

from clusterconsensus.client.failover import Failover
from clusterconsensus.store import line
from clusterconsensus.transport.unix_paths import call_with_path
from tests.patience import PATIENCE
from tests.sync.helpers import until


def record_http(monkeypatch):
    """Return a list that gets the endpoint of each HTTP request of this process."""
    sent, send = [], Failover.send

    def recording(self, address, endpoint, *rest):
        sent.append(endpoint)
        return send(self, address, endpoint, *rest)

    monkeypatch.setattr(Failover, "send", recording)
    return sent


def wait_for_line(store, http):
    """Wait until a blocking store's changes and reads need no HTTP."""

    def is_direct():
        http.clear()
        store.delete("unused")
        store.get("unused")
        return not http

    until(is_direct)


class RawLine(socket.socket):
    """A connection to a member's line that sends whatever it is given."""

    def __init__(self, directory):
        super().__init__(socket.AF_UNIX)
        self.settimeout(PATIENCE)
        call_with_path(self.connect, str(directory / "workers" / "line"))

    def post(self, body):
        body = body if isinstance(body, bytes) else line.encode(body)
        self.sendall(line.HEAD.pack(len(body), 7) + body)

    def response(self):
        """Return the next body, or None if the member has closed the connection."""
        if head := self._take(line.HEAD.size):
            return self._take(line.HEAD.unpack(head)[0])
        return None

    def ask(self, body):
        self.post(body)
        return self.response()

    def _take(self, size):
        data = b""
        while len(data) < size and (chunk := self.recv(size - len(data))):
            data += chunk
        return data
