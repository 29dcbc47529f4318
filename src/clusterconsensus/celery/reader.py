"""The handover of messages from the store's event loop to the thread that reads a connection.

That thread is the *reader*. It either calls ``drain_events``, or runs a worker's *hub*, which is
Kombu's event loop. The store's event loop *claims* (reserves) messages, appends them to buffers
called *feeds*, and wakes the reader. The reader then *looks* into the feeds, and passes a message
to Kombu. So no consumer or message needs a thread of its own.

The reader can *leave* for any length of time, as when the ``solo`` pool runs a task. After
``ABSENCE_SECONDS`` it counts as *absent*. It records its presence here, so that ``prefetch`` claims
messages only for a connection that is being read.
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

    def pop_newest(self) -> Payload | None:
        """Remove and return the newest message, if there is one. Any thread may call this."""
        try:
            return self.unseen.pop()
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
        """The monotonic time at which the reader last stopped waiting."""
        self._claim_deadline = -math.inf
        """The monotonic time to which ``expect_message`` has extended the current read."""
        self._deliver_one = deliver_one
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        """The socket that the hub polls, and the one that wakes it."""
        self._arrival = Latch()
        """Set by ``wake`` to end the wait in ``read``, which then replaces it with a new latch."""
        self._error: Exception | None = None
        """The first permanent error of the background work. Every later read raises it."""

    # -- for the store's event loop

    @property
    def is_present(self) -> bool:
        """Whether the reader waits, or has left only a moment ago."""
        return self.is_waiting or time.monotonic() - self._left_at < ABSENCE_SECONDS

    @property
    def wants_message(self) -> bool:
        """Whether the reader waits, or will probably return in a moment."""
        return self.is_waiting or (self.is_present and not self.is_slow)

    @property
    def waiting_tasks(self) -> int:
        """The number of tasks that wait for the pool. It is 0 unless the reader is a hub."""
        if self.hub is None:
            return 0
        state = worker_state()
        return max(0, len(state.reserved_requests) - len(state.active_requests))

    def note_ignored_message(self) -> None:
        """Note that the reader has not reacted to a message for ``ABSENCE_SECONDS``.

        A hub can become busy without calling ``leave``, as when a timer runs a task. So it stops
        counting as waiting, and is woken to look for a message as soon as it is free.
        """
        if self.hub is not None:
            self.is_waiting = False
            self.wake()

    def wake(self) -> None:
        """Make the reader look for a message."""
        self._arrival.set()
        sockets = self._sockets
        if sockets is not None:
            _, waker = sockets
            # The socket may be closed, or full of earlier bytes that will wake the hub anyway.
            with contextlib.suppress(OSError):
                waker.send(b".")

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
        """Let the current read wait ``CLAIM_SECONDS`` for a message that is about to be claimed.

        Claiming starts only during a read. A caller that reads rarely and with a short timeout
        would otherwise always leave before the claim completes, and never receive a message.
        """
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
        """Deliver one message when the hub was woken, and wake it again if there may be more.

        This returns to the hub after each message, because the ``solo`` pool acknowledges its tasks
        between the hub's calls.
        """
        assert self._sockets is not None
        polled, _ = self._sockets
        polled.recv(4096)  # discards the bytes that ``wake`` has sent
        if self._look():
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
        if not self.is_waiting:  # the reader returns now, or looks for the first time
            self.is_slow = self.looks > 0 and not self.is_present
        self.looks += 1
        self.is_waiting = True
        return self._deliver_one()
