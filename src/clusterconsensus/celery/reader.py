"""The handover of messages from the store's event loop to the thread that reads a connection.

The event loop appends messages to feeds, and wakes the reader, which passes them to Kombu. So no
consumer or message needs a thread of its own.

The reader can leave for any length of time, as when the ``solo`` pool runs a task. It records its
presence here, so that ``prefetch`` claims messages only for a connection that is being read.
"""

import contextlib
import math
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

ABSENCE_SECONDS = 0.2
"""A reader that stays away for longer is absent, and other consumers get its unseen messages."""

CLAIM_SECONDS = 1.0
"""How long a read may outlast its timeout to claim a message that was left in its queue."""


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
        self.looks = 0
        """How often the reader has looked for a message."""
        self.is_waiting = False
        """Whether the reader has found no message, and waits for one."""
        self.is_slow = False
        """Whether the reader became absent the last time that it left."""
        self._left_at = -math.inf
        self._claim_deadline = -math.inf
        self._deliver_one = deliver_one
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        """The socket that the hub polls, and the one that wakes it."""
        self._arrival = Latch()
        self._error: Exception | None = None

    # -- for the store's event loop

    @property
    def is_present(self) -> bool:
        """Whether the reader waits, or has left only a moment ago."""
        return self.is_waiting or time.monotonic() - self._left_at < ABSENCE_SECONDS

    @property
    def wants_message(self) -> bool:
        """Whether the reader waits, or will probably return in a moment."""
        return self.is_waiting or (self.is_present and not self.is_slow)

    def note_ignored_message(self) -> None:
        """Note that the reader has not reacted to a message for ``ABSENCE_SECONDS``."""
        if self.hub is not None:  # a hub leaves without notice, as when a timer runs a task
            self.is_waiting = False
            self.wake()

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
        deadline = None if timeout is None else time.monotonic() + timeout
        try:
            while not self._look():
                if not self._arrival.wait(self._seconds_until(deadline)):
                    raise TimeoutError("no message has arrived")
                self._arrival = Latch()
        finally:
            self._claim_deadline = -math.inf
            if self.is_waiting:
                self.leave()

    def _seconds_until(self, deadline: float | None) -> float | None:
        """Return the time left for a read, which ``expect_message`` may have extended."""
        if deadline is None:
            return None
        return max(0.0, max(deadline, self._claim_deadline) - time.monotonic())

    def expect_message(self) -> None:
        """Let this read wait for a claim. Rare reads with short timeouts would miss every one."""
        self._claim_deadline = time.monotonic() + CLAIM_SECONDS

    def leave(self) -> None:
        """Note that the reader stops waiting, to run a callback or to return to its caller."""
        self._left_at = time.monotonic()
        self.is_waiting = False

    def attach_hub(self, hub: Any) -> None:
        """Let a worker's event loop read the connection."""
        self.hub = hub
        if self._sockets is None:
            self._sockets = socket.socketpair()
        polled, waker = self._sockets
        waker.setblocking(False)
        hub.add_reader(polled, self._on_readable)
        self.wake()

    def close(self) -> None:
        """Remove the connection from its hub, if it has one."""
        for each in self._sockets or ():
            self.hub.remove(each)
            each.close()
        self._sockets = None

    def _on_readable(self) -> None:
        """Discard the bytes that woke the hub, deliver a message, and ask for another call."""
        assert self._sockets is not None
        self._sockets[0].recv(4096)
        if self._look():  # only once, because the solo pool acknowledges between the calls
            self.wake()

    def _look(self) -> bool:
        """Deliver a message if one has arrived, and return whether one had.

        Before that, it raises a permanent error, passes new revocations to Celery, and records that
        the reader is present.
        """
        if self._error is not None:
            raise OperationalError(f"the broker has stopped: {self._error}") from self._error
        while self.revoked_ids:
            worker_state().revoked.add(self.revoked_ids.popleft())
        if not self.is_waiting:
            self.is_slow = self.looks > 0 and not self.is_present
        self.looks += 1
        self.is_waiting = True
        return self._deliver_one()
