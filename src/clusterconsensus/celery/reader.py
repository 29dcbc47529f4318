"""The handover of messages from the store's event loop to the thread that reads a connection.

The event loop appends messages to feeds, and wakes the reader, which passes them to Kombu. So no
consumer or message needs a thread of its own.
"""

import contextlib
import socket
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from kombu.exceptions import OperationalError

from clusterconsensus.celery.messages import Payload
from clusterconsensus.celery.revocations import worker_state
from clusterconsensus.sync.threads import Latch


@dataclass(eq=False)
class Feed:
    """The messages of a queue that have arrived, but that Kombu has not seen yet."""

    queue: str
    unseen: deque[Payload] = field(default_factory=deque)

    def pop(self) -> Payload | None:
        """Remove and return the oldest message, if there is one. Any thread may call this."""
        try:
            return self.unseen.popleft()
        except IndexError:
            return None


class Reader:
    """The thread that reads a connection, in ``drain_events`` or in a worker's hub.

    Arguments:
        deliver_one: Passes a message to its consumer, and returns whether one had arrived.
    """

    def __init__(self, deliver_one: Callable[[], bool]) -> None:
        self.hub: Any = None
        """The worker's event loop, if that reads this connection."""
        self.revoked_ids: deque[str] = deque()
        """Ids for Celery's set of revoked tasks, which only the reader may change."""
        self._deliver_one = deliver_one
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        """The socket that the hub polls, and the one that wakes it."""
        self._arrival = Latch()
        self._error: Exception | None = None

    # -- for the store's event loop

    def wake(self) -> None:
        """Make the reader look for a message."""
        self._arrival.set()
        sockets = self._sockets
        if sockets is not None:
            with contextlib.suppress(OSError):  # it is closed, or so full that the hub will wake
                sockets[1].send(b".")

    def fail(self, error: Exception) -> None:
        """Make the reader raise a permanent error, unless it has an earlier one."""
        if self._error is None:
            self._error = error
        self.wake()

    # -- for the reading thread

    def read(self, timeout: float | None) -> None:
        """Pass one message to its consumer, or raise ``TimeoutError``."""
        began = time.monotonic()
        while not self._look():
            seconds_left = timeout and max(0.0, began + timeout - time.monotonic())
            if not self._arrival.wait(seconds_left):
                raise TimeoutError("no message has arrived")
            self._arrival = Latch()

    def attach_hub(self, hub: Any) -> None:
        """Let a worker's event loop read the connection."""
        self.hub = hub
        if self._sockets is None:
            self._sockets = socket.socketpair()
        polled, waker = self._sockets
        waker.setblocking(False)
        hub.add_reader(polled, self._on_readable)

    def close(self) -> None:
        """Remove the connection from its hub, if it has one."""
        for each in self._sockets or ():
            self.hub.remove(each)
            each.close()
        self._sockets = None

    def _on_readable(self) -> None:
        assert self._sockets is not None
        self._sockets[0].recv(4096)
        if self._look():  # only once, because the solo pool acknowledges between the calls
            self.wake()

    def _look(self) -> bool:
        if self._error is not None:
            raise OperationalError(f"the broker has stopped: {self._error}") from self._error
        while self.revoked_ids:
            worker_state().revoked.add(self.revoked_ids.popleft())
        return self._deliver_one()
