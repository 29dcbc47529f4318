"""Sends Celery's events in batches, in the background.

A worker sends events from the thread that enforces time limits, which an outage must not block.
"""

import asyncio
import contextlib
from collections import deque

from clusterconsensus.celery import broadcasts
from clusterconsensus.celery.bindings import read_bindings
from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.recipes.lease_guard import close_notice

BATCH_BYTES = 256 * 1024

FIRST_BATCH_SECONDS = 0.05
"""The pause before an idle process's write, which then has all the events of a short task."""

BATCH_SECONDS = 0.5
"""The pause in which a busy process collects the events for its next write."""

FLUSH_SECONDS = 2.0
"""How long a closing channel waits for the unsent events."""


class _Sender:
    """The unsent events of one exchange, and the task that writes them until none is left."""

    def __init__(self, store: BaseStore, access: StoreAccess, exchange: str) -> None:
        self._store = store
        self._access = access
        self._exchange = exchange
        self._unsent: deque[tuple[str, bytes]] = deque(maxlen=broadcasts.MAX_BUFFERED)
        """Routing keys, each with an encoded event. If it is full, the oldest are dropped."""
        self._flush_requested = asyncio.Event()
        """Set to end the pause between two writes early."""
        self._flushes: list[asyncio.Future[None]] = []
        """The pending futures that ``flush`` has returned, oldest first."""
        store.spawn(self._run())

    def add(self, routing_key: str, value: bytes) -> None:
        self._unsent.append((routing_key, value))

    def flush(self) -> asyncio.Future[None]:
        """End the pause, and return a future for the end of the next write."""
        self._flush_requested.set()
        self._flushes.append(asyncio.get_running_loop().create_future())
        return self._flushes[-1]

    async def _run(self) -> None:
        """Write batches until a pause brings no new event, and then unregister this sender."""
        try:
            with contextlib.suppress(ConsensusError):  # the events would be stale after an outage
                await self._pause(FIRST_BATCH_SECONDS)
                while self._unsent:
                    await self._send_unsent()
                    await self._pause(BATCH_SECONDS)
        finally:
            self._store.internals.singleton(_Senders).pop((self._access, self._exchange), None)
            self._confirm_flushes(len(self._flushes))

    async def _send_unsent(self) -> None:
        """Write the events so far, and complete the flushes that preceded this call."""
        self._flush_requested.clear()
        earlier_flushes = len(self._flushes)
        is_full = True
        while is_full and self._unsent:
            is_full = await self._send_batch()
        self._confirm_flushes(earlier_flushes)

    def _confirm_flushes(self, count: int) -> None:
        for flush in self._flushes[:count]:
            flush.set_result(None)
        del self._flushes[:count]

    async def _pause(self, seconds: float) -> None:
        """Sleep while events accumulate. A flush or the closing of the store ends this early."""
        if self._store.internals.keeper.is_closing:
            return
        closing = close_notice(self._store)  # a dummy lease that is lost when the store closes
        closing.on_lost(self._flush_requested.set)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._flush_requested.wait()
        finally:
            closing.stop()

    async def _send_batch(self) -> bool:
        """Write the oldest events, or drop them if no queue is bound to the exchange.

        Return whether they filled a batch, in which case more may remain.
        """
        batch: broadcasts.Batch = []
        size = 0
        while self._unsent and size < BATCH_BYTES:
            routing_key, value = self._unsent.popleft()
            batch.append((routing_key, value))
            size += len(value)
        if await read_bindings(self._store, self._access, self._exchange):
            await broadcasts.broadcast(self._store, self._access, self._exchange, batch)
        return size >= BATCH_BYTES


class _Senders(dict[tuple[StoreAccess, str], _Sender]):
    """The running senders of a store object, by namespace and exchange."""


async def send_event(
    store: BaseStore, access: StoreAccess, exchange: str, routing_key: str, value: bytes
) -> None:
    """Begin to send an event after the earlier ones, if its exchange has a binding."""
    senders = store.internals.singleton(_Senders)
    if (access, exchange) not in senders:
        senders[access, exchange] = _Sender(store, access, exchange)
    senders[access, exchange].add(routing_key, value)


async def flush_events(store: BaseStore) -> None:
    """Write the unsent events now, and wait for that for at most ``FLUSH_SECONDS``."""
    flushes = [sender.flush() for sender in store.internals.singleton(_Senders).values()]
    if flushes:
        await asyncio.wait(flushes, timeout=FLUSH_SECONDS)
