"""Limits on the memory and the event loop time that clients of the etcd port can occupy."""

import asyncio
import time
from collections import OrderedDict
from itertools import islice

from clusterconsensus.etcd.errors import Code, EtcdError

SLICE_SECONDS = 0.005
"""How much paced work may start in one iteration of the event loop."""

WAKEUPS = 128
"""How many waiting calls may try to use each slice."""

PACED_BYTES = 2048
"""A larger request may take long to process, and waits for the slicer."""


class Budget:
    """A number of bytes that calls borrow and return.

    Arguments:
        limit: The number of bytes.
        purpose: What they are used for, as the subject of an error message.
        parent: A larger budget that is charged as well.
    """

    def __init__(self, limit: int, purpose: str, parent: Budget | None = None) -> None:
        self.used = 0
        self._limit = limit
        self._purpose = purpose
        self._parent = parent
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    def share(self, limit: int) -> Budget:
        """Return the part of this budget that one connection may use."""
        return Budget(limit, f"{self._purpose} of this connection", self)

    @property
    def is_contended(self) -> bool:
        """Whether a call waits for this budget or its parent."""
        return self._queue.locked() or (self._parent is not None and self._parent.is_contended)

    @property
    def is_overdrawn(self) -> bool:
        """Whether this budget or its parent is above its limit."""
        return self.used > self._limit or (self._parent is not None and self._parent.is_overdrawn)

    def overdraw(self, size: int) -> None:
        """Borrow bytes that can neither wait nor be refused."""
        self.used += size
        if self._parent is not None:
            self._parent.overdraw(size)

    def take(self, size: int, code: Code = Code.RESOURCE_EXHAUSTED) -> None:
        """Borrow bytes that are already in use, and therefore cannot wait.

        Raises:
            EtcdError: the budget is exhausted. The error has the given ``code``.
        """
        if self.used + size > self._limit:
            raise EtcdError(code, f"{self._purpose} exceed the limit of {self._limit} bytes")
        if self._parent is not None:
            self._parent.take(size, code)
        self.used += size

    async def acquire(self, size: int) -> None:
        """Borrow bytes, waiting for them in FIFO order. A cancelled call borrows nothing."""
        async with self._queue:
            while self.used and self.used + size > self._limit:
                self._released.clear()
                await self._released.wait()
            if self._parent is not None:
                await self._parent.acquire(size)
            self.used += size

    def release(self, size: int) -> None:
        """Return borrowed bytes."""
        self.used -= size
        self._released.set()
        if self._parent is not None:
            self._parent.release(size)


class TimeSlicer:
    """Spreads the work of all calls over loop iterations, so that heartbeats run in between.

    It is not enough for each call to yield after a slice: a thousand calls would then run a
    thousand slices in every iteration.
    """

    def __init__(self) -> None:
        self._slice_ends: float | None = None
        self._waiters: OrderedDict[object, asyncio.Future[None]] = OrderedDict()
        self._is_scheduled = False

    async def pace(self) -> None:
        """Wait until the caller may do a few milliseconds of work."""
        if self._has_time():
            return
        ticket = object()  # keeps the caller's position if it has to wait again
        try:
            while not self._has_time():
                self._waiters[ticket] = asyncio.get_running_loop().create_future()
                await self._waiters[ticket]
        finally:
            self._waiters.pop(ticket, None)

    def _has_time(self) -> bool:
        if self._slice_ends is not None:
            return time.monotonic() < self._slice_ends
        self._slice_ends = time.monotonic() + SLICE_SECONDS
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._next_iteration)
        return True

    def _next_iteration(self) -> None:
        if not self._waiters:
            self._slice_ends, self._is_scheduled = None, False
            return
        # The new slice starts directly before the waiters run, so no other call can use it up.
        loop = asyncio.get_running_loop()
        loop.call_soon(self._end_slice)
        for waiter in islice(self._waiters.values(), WAKEUPS):
            if not waiter.done():
                waiter.set_result(None)
        loop.call_soon(self._next_iteration)

    def _end_slice(self) -> None:
        self._slice_ends = None
