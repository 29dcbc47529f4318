"""Routing: the bindings of an exchange, and the delivery of a message to the queues that match.

An ordinary queue is a queue of the store. The queues of events, control commands and broadcasts
exist only in the memory of a *listener*, which watches one key per exchange. Each message replaces
that key's value, so a dead listener leaves nothing behind that could grow.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec

from clusterconsensus.celery import messages, revocations
from clusterconsensus.celery.messages import Payload
from clusterconsensus.celery.outages import logger, request
from clusterconsensus.celery.stores import get_store
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store import BaseStore, CompactedError
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.sync.wrapper import bridge_of, wrapped

BROADCAST_SECONDS = 60
"""How long the last message to an exchange's listeners stays in the store."""

REPLY_SECONDS = 86_400
"""How long an unread result of the ``rpc`` backend stays in its queue."""

MAX_EVENTS = 10_000
"""The messages that a sender of events or a listener buffers. Beyond that, it drops the oldest."""

BATCH_BYTES = 256 * 1024
BATCH_SECONDS = 0.02
"""The pause in which a busy worker collects the events for its next write."""

Batch = list[tuple[str, bytes]]
"""Routing keys, each with an encoded message."""


class Binding(msgspec.Struct, frozen=True):
    """A queue that gets an exchange's messages whose routing keys match a regular expression."""

    exchange: str
    queue: str
    pattern: str
    is_listener: bool

    @property
    def key(self) -> str:
        """The key under which the binding is stored."""
        digest = hashlib.sha256(msgspec.json.encode([self.queue, self.pattern])).hexdigest()
        return _bindings_key(self.exchange) + digest[:32]

    def matches(self, routing_key: str) -> bool:
        """Return whether the queue gets the messages with this routing key."""
        return re.fullmatch(self.pattern, routing_key, re.DOTALL) is not None


def _bindings_key(exchange: str) -> str:
    return f"celery/bindings/{quote(exchange, safe='')}/"


def _broadcast_key(exchange: str) -> str:
    return f"celery/broadcasts/{exchange}"


async def _bindings(store: BaseStore, exchange: str) -> list[Binding]:
    found = await store.range(_bindings_key(exchange))
    return [msgspec.json.decode(kv.value, type=Binding) for kv in found.kvs]


async def _broadcast(store: BaseStore, exchange: str, batch: Batch) -> None:
    await store.put(_broadcast_key(exchange), msgspec.msgpack.encode(batch), ttl=BROADCAST_SECONDS)


def in_loop(function: Callable[..., Any], *arguments: object, is_idempotent: bool = True) -> Any:
    """Await ``function(store, *arguments)`` in the store's event loop, as a ``request``."""
    store = get_store()
    work = partial(function, wrapped(store), *arguments)
    return request(partial(bridge_of(store).call, work), is_idempotent=is_idempotent)


def enqueue(queue: str, payload: Payload, priority: int) -> None:
    """Add a message to a queue, and return when a majority has it."""
    store, name = get_store(), messages.queue_name(queue)
    headers, properties = payload["headers"], payload["properties"]
    delay, target = messages.seconds_until_due(payload), store.queue(name)
    ticket = None if delay is None else revocations.new_ticket(headers.get("id"), name)
    value = messages.encode(payload | {"ticket": ticket})
    put = partial(target.put, value, priority=priority, delay=delay or 0, id_key=ticket)
    id = request(put, is_idempotent=False)
    if not headers and "correlation_id" in properties and properties.get("delivery_mode") == 1:
        # A transient reply. After a resent request, ``id`` is the store's own result.
        key = QueueKeys(name.encode()).entries + (id.encode() if isinstance(id, str) else id.name)
        if entry := request(partial(store.entry, key)):
            revision = entry.mod_revision
            request(partial(store.put_if, key, value, revision=revision, ttl=REPLY_SECONDS))


def route(exchange: str, routing_key: str, payload: Payload, priority: int) -> None:
    """Send a message to the queues and listeners whose bindings match."""
    bindings = [each for each in in_loop(_bindings, exchange) if each.matches(routing_key)]
    for queue in {each.queue for each in bindings if not each.is_listener}:
        enqueue(queue, payload, priority)
    if any(each.is_listener for each in bindings):
        batch = [(routing_key, messages.encode(payload))]
        in_loop(_broadcast, exchange, batch, is_idempotent=False)
    if not bindings and "task" in payload["headers"]:
        logger.warning("dropped a task: no queue is bound to %r with %r", exchange, routing_key)


async def listen(
    store: BaseStore, binding: Binding, after: int, deliver: Callable[[Payload], None]
) -> None:
    """Deliver the messages for a listener that are sent after a revision, until cancelled."""
    key, revision = _broadcast_key(binding.exchange), after + 1
    while True:
        with contextlib.suppress(CompactedError):
            async with store.watch(key, revision=revision) as watch:
                async for _, (event, *_) in watch:
                    with contextlib.suppress(ValueError, msgspec.DecodeError):  # as at its expiry
                        for sent_to, value in msgspec.msgpack.decode(event.kv.value, type=Batch):
                            if binding.matches(sent_to):
                                deliver(messages.decode(value))
        revision = 0


class EventSender:
    """The events of a process, which are sent in order and in the background.

    A worker sends events from the thread that enforces time limits, which an outage must not block.
    """

    def __init__(self) -> None:
        self._pending: dict[str, deque[tuple[str, bytes]]] = {}

    @staticmethod
    async def add(store: BaseStore, exchange: str, routing_key: str, value: bytes) -> None:
        """Queue an event. Closing the store waits briefly until it has been sent."""
        sender = store.internals.singleton(EventSender)
        if exchange not in sender._pending:
            sender._pending[exchange] = deque(maxlen=MAX_EVENTS)
            store.spawn(sender._send(store, exchange))
        sender._pending[exchange].append((routing_key, value))

    async def _send(self, store: BaseStore, exchange: str) -> None:
        pending = self._pending[exchange]
        try:
            while pending:
                batch, size = [], 0
                while pending and size < BATCH_BYTES:
                    batch.append(pending.popleft())
                    size += len(batch[-1][1])
                if await _bindings(store, exchange):
                    await _broadcast(store, exchange, batch)
                await asyncio.sleep(BATCH_SECONDS)
        except ConsensusError as error:
            logger.warning("dropped events, because the store failed: %s", error)
        finally:
            del self._pending[exchange]
