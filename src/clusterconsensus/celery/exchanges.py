"""Routing: the bindings of an exchange, and the delivery of a message to the queues that match.

An ordinary queue is a queue of the store. The queues of events, control commands and broadcasts
exist only in the memory of a *listener*, which watches one key per exchange. Each message replaces
that key's value, so a dead listener leaves nothing behind that could grow.
"""

import asyncio
import contextlib
import re
import time
from collections import deque
from collections.abc import AsyncIterator
from functools import partial
from urllib.parse import quote

import msgspec
from celery import current_app

from clusterconsensus.celery import revocations
from clusterconsensus.celery.messages import Payload, decode, encode, queue_name, seconds_until_due
from clusterconsensus.celery.stores import get_store, in_loop, logger, request
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store import BaseStore, CompactedError
from clusterconsensus.store.model.layout import QueueKeys, entry_name

BROADCASTS = "celery/broadcasts/"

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
        return f"{_bindings_key(self.exchange)}{quote(self.queue, safe='')}/{quote(self.pattern)}"

    def matches(self, routing_key: str) -> bool:
        """Return whether the queue gets the messages with this routing key."""
        return re.fullmatch(self.pattern, routing_key, re.DOTALL) is not None


def _bindings_key(exchange: str) -> str:
    return f"celery/bindings/{quote(exchange, safe='')}/"


async def _bindings(store: BaseStore, exchange: str) -> list[Binding]:
    found = await store.range(_bindings_key(exchange))
    return [msgspec.json.decode(kv.value, type=Binding) for kv in found.kvs]


async def _broadcast(store: BaseStore, exchange: str, batch: Batch) -> None:
    await store.put(BROADCASTS + exchange, msgspec.msgpack.encode(batch), ttl=BROADCAST_SECONDS)


def enqueue(queue: str, payload: Payload, priority: int) -> None:
    """Add a message to a queue, and return when a majority has it."""
    name, delay = queue_name(queue), seconds_until_due(payload)
    headers, properties = payload["headers"], payload["properties"]
    ticket = None if delay is None else revocations.new_ticket(headers.get("id"), name)
    value = encode(payload | {"ticket": ticket})
    if not headers and "correlation_id" in properties and properties.get("delivery_mode") == 1:
        # A transient reply must expire, which only an entry that is written as a key can.
        entry = entry_name(priority, time.time_ns(), BaseStore.chance.getrandbits(64))
        key = QueueKeys(name.encode()).entries + entry
        request(partial(get_store().put, key, value, ttl=REPLY_SECONDS))
    else:
        put = partial(get_store().queue(name).put, value, priority=priority, id_key=ticket)
        request(partial(put, delay=delay or 0), is_idempotent=False)
        if ticket and current_app.current_worker_task:
            in_loop(revocations.apply_earlier_revocation, headers.get("id"))


def route(exchange: str, routing_key: str, payload: Payload, priority: int) -> bool:
    """Send a message to the queues and listeners that match. Return whether a task had none."""
    bindings = [each for each in in_loop(_bindings, exchange) if each.matches(routing_key)]
    for queue in {each.queue for each in bindings if not each.is_listener}:
        enqueue(queue, payload, priority)
    if any(each.is_listener for each in bindings):
        in_loop(_broadcast, exchange, [(routing_key, encode(payload))], is_idempotent=False)
    if is_dropped := not bindings and "task" in payload["headers"]:
        logger.warning("dropped a task: no queue is bound to %r with %r", exchange, routing_key)
    return is_dropped


async def listen(store: BaseStore, binding: Binding, after: int) -> AsyncIterator[Payload]:
    """Yield the messages for a listener that are sent after a revision."""
    key, revision = BROADCASTS + binding.exchange, after + 1
    while True:
        with contextlib.suppress(CompactedError):
            async with store.watch(key, revision=revision) as watch:
                async for _, (event, *_) in watch:
                    with contextlib.suppress(ValueError, msgspec.DecodeError):  # as at its expiry
                        for sent_to, value in msgspec.msgpack.decode(event.kv.value, type=Batch):
                            if binding.matches(sent_to):
                                yield decode(value)
        revision = 0


class _UnsentEvents(dict[str, deque[tuple[str, bytes]]]):
    """The events that a store object is sending, by exchange."""


async def send_event(store: BaseStore, exchange: str, routing_key: str, value: bytes) -> None:
    """Send an event in the background, after the earlier ones, if its exchange has a binding.

    A worker sends events from the thread that enforces time limits, which an outage must not block.
    """
    unsent = store.internals.singleton(_UnsentEvents)

    async def send_all() -> None:
        with contextlib.suppress(ConsensusError):  # the events would be stale after an outage
            while events := unsent[exchange]:
                batch, size = [], 0
                while events and size < BATCH_BYTES:
                    batch.append(events.popleft())
                    size += len(batch[-1][1])
                if await _bindings(store, exchange):
                    await _broadcast(store, exchange, batch)
                await asyncio.sleep(BATCH_SECONDS)
        del unsent[exchange]

    if exchange not in unsent:
        unsent[exchange] = deque(maxlen=MAX_EVENTS)
        store.spawn(send_all())
    unsent[exchange].append((routing_key, value))
