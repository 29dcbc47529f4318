"""Sends a worker's replies to control commands, in the background and in chunks if necessary.

A worker replies from the thread that enforces time limits. An error there would make it reconnect,
which returns its running tasks to their queues, or with gevent would end its mailbox.

A reply is a broadcast. If it exceeds the size of a value, the worker stores it in *chunks*, and
broadcasts a *notice* that names them. The requester reads the chunks, and deletes them. The notice
is itself an error reply, for a requester that cannot read them in time.
"""

import asyncio
import contextlib
from dataclasses import dataclass

import msgspec
from kombu import serialization

from clusterconsensus.celery import broadcasts, messages
from clusterconsensus.celery.bindings import CONTROL_SUFFIX, read_bindings
from clusterconsensus.celery.events import FLUSH_SECONDS
from clusterconsensus.celery.messages import Payload
from clusterconsensus.celery.outages import logger
from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.model.errors import CompactedError, QuotaExceededError
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES, MIB
from clusterconsensus.store.model.operations import Range

MAX_REPLY_BYTES = 32 * MIB
"""The largest serialized reply. For a larger one, the requester gets an error."""

CHUNK_BYTES = MIB

MAX_UNSENT_REPLIES = 1000
MAX_UNSENT_BYTES = 2 * MAX_REPLY_BYTES
"""The limits on the replies that a process is sending. Beyond them, it drops new ones."""

CHUNKS_FIELD = "chunks"
"""The field of a notice that names the chunks."""


class _Chunks(msgspec.Struct, frozen=True):
    """The stored parts of a reply's body."""

    id: int
    count: int
    revision: int = 0
    """A revision in which all chunks exist."""

    def prefix(self, access: StoreAccess) -> str:
        """Return the start of the chunks' keys, each of which ends with its index."""
        return f"{access.key_prefix}replies/{self.id:x}/"


@dataclass(frozen=True)
class Reply:
    """A reply that is ready to be sent.

    ``message`` is the encoded reply. If ``body`` needs chunks, ``notice`` takes its place, and
    ``message`` is the error for a store that has no room for them.
    """

    exchange: str
    routing_key: str
    message: bytes
    notice: Payload | None = None
    body: bytes = b""

    @property
    def size(self) -> int:
        """The bytes that the reply occupies until it is sent."""
        return len(self.message) + len(self.body)


def is_reply_exchange(exchange: str) -> bool:
    """Return whether an exchange carries the replies of one of Kombu's mailboxes."""
    return exchange.startswith("reply.") and exchange.endswith(CONTROL_SUFFIX)


def prepare_reply(payload: Payload, exchange: str, routing_key: str) -> Reply:
    """Encode a reply, or an error if it is too large. This must not run in the store's loop."""
    message = messages.encode(payload)
    if len(broadcasts.encode_batch([(routing_key, message)])) <= MAX_VALUE_BYTES:
        return Reply(exchange, routing_key, message)
    _, _, body = message.partition(b"\n")
    content_type = payload["content-type"]
    # A reply is a dictionary whose only key is the worker's name.
    names = serialization.loads(body, content_type, payload["content-encoding"], [content_type])

    def error_reply(reason: str) -> Payload:
        error = {"error": f"the reply of {len(body)} bytes was not delivered: {reason}"}
        serializer = serialization.registry.type_to_name[content_type]
        _, _, error_body = serialization.dumps(dict.fromkeys(names, error), serializer)
        return payload | {"body": error_body}

    if len(body) > MAX_REPLY_BYTES:
        refusal = error_reply(
            f"it exceeds the limit of {MAX_REPLY_BYTES // MIB} MiB; "
            "pass smaller arguments to tasks, or lower the prefetch count"
        )
        return Reply(exchange, routing_key, messages.encode(refusal))
    notice = error_reply(
        f"above {MAX_VALUE_BYTES / MIB:g} MiB, the requester "
        f"must read it within {broadcasts.BROADCAST_SECONDS} seconds"
    )
    refusal = error_reply("it exceeds the room that the store's quota leaves")
    return Reply(exchange, routing_key, messages.encode(refusal), notice, body)


# -- the worker


class _Unsent(dict[asyncio.Task[None], int]):
    """The tasks that send the replies of a store object, each with the size of its reply."""


async def send_reply(store: BaseStore, access: StoreAccess, reply: Reply) -> None:
    """Begin to send a reply. It is dropped if an outage outlasts the store's timeout."""
    unsent = store.internals.singleton(_Unsent)
    if len(unsent) >= MAX_UNSENT_REPLIES or sum(unsent.values()) + reply.size > MAX_UNSENT_BYTES:
        logger.warning(
            "dropped the reply to a control command: the unsent replies have reached their "
            "limit of %d, or of %d MiB",
            MAX_UNSENT_REPLIES,
            MAX_UNSENT_BYTES // MIB,
        )
        return
    task = store.spawn(_send(store, access, reply))
    unsent[task] = reply.size
    task.add_done_callback(unsent.pop)


async def flush_replies(store: BaseStore) -> None:
    """Wait for the unsent replies, for at most ``FLUSH_SECONDS``."""
    if unsent := store.internals.singleton(_Unsent):
        await asyncio.wait(unsent, timeout=FLUSH_SECONDS)


async def _send(store: BaseStore, access: StoreAccess, reply: Reply) -> None:
    try:
        if not await _is_awaited(store, access, reply):
            return
        if reply.notice is not None:
            with contextlib.suppress(QuotaExceededError):
                await _send_in_chunks(store, access, reply, reply.notice)
                return
        await _broadcast(store, access, reply, reply.message)
    except ConsensusError as error:
        logger.warning("dropped the reply to a control command: %s", error)


async def _is_awaited(store: BaseStore, access: StoreAccess, reply: Reply) -> bool:
    bindings = await read_bindings(store, access, reply.exchange)
    return any(binding.matches(reply.routing_key) for binding in bindings)


async def _broadcast(store: BaseStore, access: StoreAccess, reply: Reply, message: bytes) -> None:
    await broadcasts.broadcast(store, access, reply.exchange, [(reply.routing_key, message)])


async def _send_in_chunks(
    store: BaseStore, access: StoreAccess, reply: Reply, notice: Payload
) -> None:
    """Store the chunks and broadcast their notice. Delete them if no requester will do so."""
    starts = range(0, len(reply.body), CHUNK_BYTES)
    chunks = _Chunks(store.chance.getrandbits(63), len(starts))
    is_announced = False
    try:
        for index, start in enumerate(starts):
            chunk = reply.body[start : start + CHUNK_BYTES]
            key = f"{chunks.prefix(access)}{index}"
            revision = await store.put(key, chunk, ttl=broadcasts.BROADCAST_SECONDS)
            chunks = msgspec.structs.replace(chunks, revision=revision)
        if await _is_awaited(store, access, reply):  # the requester may have timed out meanwhile
            message = messages.encode(notice | {CHUNKS_FIELD: msgspec.to_builtins(chunks)})
            await _broadcast(store, access, reply, message)
            is_announced = True
    finally:
        if not is_announced:
            await _delete(store, access, chunks)


async def _delete(store: BaseStore, access: StoreAccess, chunks: _Chunks) -> None:
    with contextlib.suppress(ConsensusError):  # the chunks also expire
        await store.delete_range(chunks.prefix(access))


# -- the requester


async def with_whole_body(store: BaseStore, access: StoreAccess, payload: Payload) -> Payload:
    """Return the reply that a notice announces, and delete its chunks.

    Any other message is returned unchanged, and so is a notice whose chunks are gone.
    """
    try:
        chunks = msgspec.convert(payload[CHUNKS_FIELD], _Chunks)
    except KeyError, msgspec.ValidationError:
        return payload
    parts = []
    try:
        for index in range(chunks.count):
            part = await _read_chunk(store, f"{chunks.prefix(access)}{index}", chunks.revision)
            if part is None:
                return payload
            parts.append(part)
    finally:
        store.spawn(_delete(store, access, chunks))
    return payload | {"body": b"".join(parts)}


async def _read_chunk(store: BaseStore, key: str, revision: int) -> bytes | None:
    """Read a chunk from the history if possible, because another listener may have deleted it.

    After a failed command, Kombu leaves a listener with the same routing key in its pool.
    """
    try:
        found = await store.ask(Range(key.encode(), revision=revision))
    except CompactedError:
        return await store.get(key)
    return found.kvs[0].value if found.kvs else None
