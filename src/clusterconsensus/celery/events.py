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
from clusterconsensus.store.api import BaseStore

BATCH_BYTES = 256 * 1024

BATCH_SECONDS = 0.02
"""The pause in which a busy process collects the events for its next write."""


class _Sender:
    """The unsent events of one exchange, and the task that writes them until none is left."""

    def __init__(self, store: BaseStore, access: StoreAccess, exchange: str) -> None:
        self._store = store
        self._access = access
        self._exchange = exchange
        self._unsent: deque[tuple[str, bytes]] = deque(maxlen=broadcasts.MAX_BUFFERED)
        store.spawn(self._send_all())

    def add(self, routing_key: str, value: bytes) -> None:
        self._unsent.append((routing_key, value))

    async def _send_all(self) -> None:
        with contextlib.suppress(ConsensusError):  # the events would be stale after an outage
            while self._unsent:
                await self._send_batch()
                await asyncio.sleep(BATCH_SECONDS)
        del self._store.internals.singleton(_Senders)[self._access, self._exchange]

    async def _send_batch(self) -> None:
        batch: broadcasts.Batch = []
        size = 0
        while self._unsent and size < BATCH_BYTES:
            routing_key, value = self._unsent.popleft()
            batch.append((routing_key, value))
            size += len(value)
        if await read_bindings(self._store, self._access, self._exchange):
            await broadcasts.broadcast(self._store, self._access, self._exchange, batch)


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
