"""A line that several calling threads use at once, without the event loop.

Each thread sends its own request. One of the waiting threads is the *reader*: it waits on the
socket, and puts each response into the inbox of its request. When it leaves, it wakes a successor.

Every wait has a deadline, so a thread that stalls, as in a signal handler, only makes the others
continue over HTTP. An exception while bytes are in transit ends the connection. As with a
``ThreadConnection``, the last reference closes the socket.
"""

from __future__ import annotations

import asyncio
import itertools
import select
import socket
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Self, TypeAlias

from clusterconsensus.client.upgrade import CHUNK_BYTES, Cipher, Upgraded, UpgradedSocket
from clusterconsensus.store import line
from clusterconsensus.store.client.line_connections import (
    NO_SIGPIPE,
    LineConnection,
    OpenRequest,
    becomes_writable,
    is_connection_error,
)

POLL_SECONDS = 0.01
"""How often the event loop looks for a late response. It must not block as the reader."""

_Inbox: TypeAlias = "SimpleQueue[bytes | None]"
"""Receives a request's response, or None if its thread should become the reader."""


class SharedConnection(LineConnection):
    """A TCP connection for any number of threads. It blocks instead of suspending."""

    def __init__(self, address: str, sock: socket.socket, cipher: Cipher | None = None) -> None:
        self._per_thread = threading.local()
        super().__init__(address, cipher)
        self._socket = sock
        self._readable = select.poll()
        self._readable.register(sock, select.POLLIN)
        self._is_broken = False
        self._is_congested = False
        """Whether a request is late behind another's response. The line then ends after that one,
        because the queued responses would only compete with their copies over HTTP."""
        self._received_at = time.monotonic()
        self._ids = itertools.count(1)
        self._inboxes: dict[int, _Inbox] = {}
        """By id, those of the requests that have no response yet."""
        self._waiting: dict[int, _Inbox] = {}
        """The same for the requests whose thread is waiting, and so can become the reader."""
        self._roles: dict[str, _Inbox] = {}
        """Has the reader's inbox. Unlike a lock, it shows after an exception who has taken it."""
        self._transfer_lock = threading.Lock()
        """Guards the cipher and both buffers."""
        self._unsent = b""
        self._received = bytearray()

    @property
    def waited_seconds(self) -> float:
        """How long this thread's latest ``ask`` took."""
        return float(self._per_thread.waited_seconds)

    @waited_seconds.setter
    def waited_seconds(self, seconds: float) -> None:
        self._per_thread.waited_seconds = seconds

    @classmethod
    async def adopt(cls, address: str, upgraded: Upgraded) -> Self:
        assert isinstance(upgraded, UpgradedSocket)  # simulated clients have no threads
        return cls(address, upgraded.socket, upgraded.cipher)

    def is_usable(self) -> bool:
        if time.monotonic() - self._received_at >= self._idle_seconds:
            return False
        if not self._waiting:  # nobody would have noticed that the member has closed it
            self.wait(next(self._ids), SimpleQueue(), deadline=0)
        return not (self._is_broken or self._is_congested)

    def retire(self) -> None:
        """Do nothing: the threads that use the connection hold the last references."""

    def abort(self) -> None:
        self._is_broken = True
        for inbox in list(self._inboxes.values()):
            inbox.put(line.UNKNOWN)
        try:
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes the reader
        except OSError as error:
            if not is_connection_error(error):
                raise

    async def ask(self, request: line.Request, seconds: float) -> bytes | OpenRequest:
        """Send a request, and block for up to ``seconds`` until its response arrives."""
        began = time.monotonic()
        id = next(self._ids)
        frame = line.frame(id, request)
        inbox: _Inbox = SimpleQueue()
        self._inboxes[id] = inbox
        if frame and self._transfer(frame, began + seconds):
            response = self.wait(id, inbox, began + seconds)
        else:
            self.forget(id)
            response = line.REFUSED
        self.waited_seconds = time.monotonic() - began
        if response is not None:
            return response
        self.is_overdue = not self._received
        if self._received and not self.arrived_bytes(id):
            self._is_congested = True
        return _SharedRequest(self, id, inbox)

    def wait(self, id: int, inbox: _Inbox, deadline: float) -> bytes | None:
        """Return a request's response, or None if it has not arrived by a deadline."""
        roles = self._roles
        try:
            while self._unsent and becomes_writable(self._socket, deadline):
                if not self._transfer(b"", deadline):
                    break
            self._waiting[id] = inbox
            while True:
                if inbox.empty() and roles.setdefault("reader", inbox) is inbox:
                    self._read_until_filled(inbox, deadline)
                if (response := inbox.get(timeout=_seconds_until(deadline))) is not None:
                    return response
        except Empty:
            return None
        finally:
            try:
                self._leave(id, inbox)
            except BaseException:  # from a signal handler; the other threads need a reader
                self._leave(id, inbox)
                raise

    def _leave(self, id: int, inbox: _Inbox) -> None:
        """End a wait, and wake another thread if there is no reader."""
        self._waiting.pop(id, None)
        if self._roles.get("reader") is inbox:
            del self._roles["reader"]
        if not self._roles and (successors := list(self._waiting.values())):
            successors[0].put(None)

    def _read_until_filled(self, inbox: _Inbox, deadline: float) -> None:
        while inbox.empty() and self._readable.poll(1000 * _seconds_until(deadline)):
            is_due = time.monotonic() >= deadline
            if not self._transfer(None, deadline) or is_due:
                return

    def _transfer(self, frame: bytes | None, deadline: float) -> bool:
        """Send a frame, or receive if it is None. Return False if that was not even begun."""
        cipher = self._cipher
        try:
            if not self._transfer_lock.acquire(timeout=_seconds_until(deadline)):
                return False
            try:
                if self._is_broken:
                    return False
                if frame is None:
                    self._deliver(self._socket.recv(CHUNK_BYTES))
                else:
                    data = self._unsent + (cipher.encrypt(frame) if cipher and frame else frame)
                    try:
                        self._unsent = data[self._socket.send(data, NO_SIGPIPE) :]
                    except BlockingIOError:
                        self._unsent = data
            except BaseException:
                self._is_broken = True  # before another thread can use the buffers
                raise
            finally:
                self._transfer_lock.release()
        except BaseException as error:
            self.abort()
            if not (isinstance(error, OSError) and is_connection_error(error)):
                raise
        return True

    def _deliver(self, chunk: bytes) -> None:
        """Pass on the responses that a chunk completes. Close at the end, or on corrupt data."""
        cipher = self._cipher
        self._received_at = time.monotonic()
        self.is_overdue = False
        self._received += cipher.decrypt(chunk) if cipher else chunk
        frames = line.take_frames(self._received, line.MAX_RESPONSE_BYTES)
        for flagged_id, body in frames or ():
            id = flagged_id & ~line.FROM_FOLLOWER
            self.is_at_follower = flagged_id != id
            if (inbox := self._inboxes.get(id)) is not None:
                inbox.put(body)
                self.forget(id)
        has_ended = not chunk or (cipher and cipher.has_ended)
        if frames is None or has_ended or (frames and self._is_congested):
            self.abort()

    def arrived_bytes(self, id: int) -> int:
        """Return how much of a request's incomplete response has arrived."""
        head = self._received[: line.HEAD.size]
        if len(head) == line.HEAD.size and line.HEAD.unpack(head)[1] & ~line.FROM_FOLLOWER == id:
            return len(self._received)
        return 0

    def forget(self, id: int) -> None:
        """Stop waiting for the response to a request."""
        self._inboxes.pop(id, None)
        self._waiting.pop(id, None)


class _SharedRequest(OpenRequest):
    """A thread's request, for which the event loop now waits."""

    def __init__(self, connection: SharedConnection, id: int, inbox: _Inbox) -> None:
        self._connection = connection
        self._id = id
        self._inbox = inbox

    def is_arriving(self) -> bool:
        return self._connection.arrived_bytes(self._id) > 0

    async def response(self, on_progress: Callable[[], None]) -> bytes:
        connection = self._connection
        known_bytes = 0
        while (body := connection.wait(self._id, self._inbox, deadline=0)) is None:
            arrived_bytes = connection.arrived_bytes(self._id)
            if has_progress := arrived_bytes > known_bytes:
                known_bytes = arrived_bytes
                on_progress()
            await asyncio.sleep(0 if has_progress else POLL_SECONDS)
        return body

    def close(self) -> None:
        self._connection.forget(self._id)


def _seconds_until(deadline: float) -> float:
    return max(0.0, deadline - time.monotonic())
