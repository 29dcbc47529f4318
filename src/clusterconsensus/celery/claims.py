"""Claims the messages of a channel's queues, up to its prefetch count, in the store's event loop.

An unacknowledged message is a claim whose lease the store object renews. The claims come from
``Consumer`` instead of ``Queue.take``, which would run the entries of a killed process one by one
to find the cause. A Celery worker has only prefetched most of them.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from clusterconsensus.celery.messages import Payload, decode, queue_name
from clusterconsensus.celery.stores import logger, outlast
from clusterconsensus.store import BaseStore, Delete, Range
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.waiting import Deadline, read_at_least
from clusterconsensus.store.model.atomic_operations import Reject, Settle, Verdict
from clusterconsensus.store.model.atomic_validation import MAX_COUNT
from clusterconsensus.store.model.layout import QueueKeys
from clusterconsensus.store.recipes.consumer import Consumer, Terms
from clusterconsensus.store.recipes.dead_letters import describe

LEASE_SECONDS = 40
"""The time after which a dead process's messages are delivered again, and its bindings end."""

DEFAULT_PREFETCH = 1000
"""The limit of a channel that has set none."""

REFILL_SECONDS = 0.02
"""How long the next claim waits for an acknowledgement with which it can share a log entry."""

CONFIRM_SECONDS = 10.0
"""How long a caller waits for the end of a claim. The attempts then continue in the background."""


@dataclass(eq=False)
class Feed:
    """A source of messages, with those that have arrived but that Kombu has not seen yet."""

    queue: str
    arrived: deque[Payload] = field(default_factory=deque)
    takers: set[asyncio.Task[None]] = field(default_factory=set)
    has_backlog: bool = False


@dataclass
class _Claim:
    feed: Feed
    queue: bytes
    name: bytes
    consumer: Consumer
    lease: Acquisition
    ticket: bytes = b""


class Claims:
    """The unacknowledged messages of one channel, by delivery tag.

    ``notify`` is called when a message has arrived in a feed, or with a permanent error.
    """

    def __init__(self, notify: Callable[[BaseException | None], None]) -> None:
        self._notify = notify
        self._limit = DEFAULT_PREFETCH
        self._feeds: list[Feed] = []
        """The feed whose last claim is the oldest comes first."""
        self.held: dict[str, _Claim] = {}
        self._done: deque[str] = deque(maxlen=DEFAULT_PREFETCH)
        """The latest acknowledged tags. A new claim can overtake the removal of a lost one."""
        self._timer: asyncio.TimerHandle | None = None

    async def set_limit(self, store: BaseStore, count: int) -> None:
        """Set the prefetch count, which all feeds share."""
        self._limit = count or DEFAULT_PREFETCH
        self._refill(store)

    async def add(self, store: BaseStore, feed: Feed) -> None:
        """Start to claim messages for a feed."""
        self._feeds.append(feed)
        self._refill(store)

    async def remove(self, store: BaseStore, feed: Feed) -> None:
        """Stop a feed, and return the messages that Kombu has not seen."""
        self._feeds = [each for each in self._feeds if each is not feed]
        for taker in feed.takers:
            taker.cancel()
        tags = [payload["properties"]["delivery_tag"] for payload in feed.arrived]
        await asyncio.gather(*(self.settle(store, tag, Verdict.UNSEEN) for tag in tags))

    async def requeue_all(self, store: BaseStore) -> None:
        """Return all messages to their queues."""
        await asyncio.gather(*(self.settle(store, tag, Verdict.FAILED) for tag in self.held))

    async def get(self, store: BaseStore, queue: str) -> Payload | None:
        """Claim a message if one is available, regardless of the prefetch count."""
        feed = Feed(queue)
        with contextlib.suppress(TimeoutError):
            while not feed.arrived:
                await self._claim(store, feed, timeout=0)
        return feed.arrived.pop() if feed.arrived else None

    # -- claiming

    @property
    def _room(self) -> int:
        return max(0, self._limit - len(self.held))

    def _starved(self) -> list[Feed]:
        return [feed for feed in self._feeds if not feed.takers] if self._room else []

    def _wants_more(self, feed: Feed) -> bool:
        """Return whether a feed with a backlog has fewer takers than its share of the room."""
        rivals = [each for each in self._feeds if each.has_backlog]
        return feed in rivals and len(feed.takers) < self._room // len(rivals)

    def _refill(self, store: BaseStore) -> None:
        self._timer = None
        for feed in self._starved()[: self._room]:
            self._start(store, feed)
        self._refill_soon(store)

    def _refill_soon(self, store: BaseStore) -> None:
        if self._timer is None and self._starved():
            self._timer = asyncio.get_running_loop().call_later(REFILL_SECONDS, self._refill, store)

    def _start(self, store: BaseStore, feed: Feed, after: Acquisition | None = None) -> None:
        async def take() -> None:
            if after is not None:
                await after.end()
            await self._claim(store, feed)
            feed.takers.discard(taker)
            for _ in range(2):  # the takers double with each commit
                if self._wants_more(feed):
                    self._start(store, feed)
            self._refill_soon(store)

        taker = store.spawn(outlast(take, self._notify))
        feed.takers.add(taker)

    async def _claim(self, store: BaseStore, feed: Feed, timeout: float | None = None) -> None:
        """Claim an entry, and add its message to the feed unless it must not be delivered."""
        queue = queue_name(feed.queue).encode()
        consumer = Consumer.resume(store, Terms(queue, feed.queue, LEASE_SECONDS, MAX_COUNT))
        lease, entry = await consumer.take(Deadline(timeout))
        feed.has_backlog, tag = entry.more, f"{feed.queue}/{entry.name.hex()}"
        if tag in self.held:  # its claim has expired in an outage, but Celery still has the task
            self.held[tag].lease = lease
            return
        claim = _Claim(feed, queue, entry.name, consumer, lease)
        try:
            if entry.tries > 1 and tag in self._done:
                return
            payload = decode(entry.value)
            if payload.get("ticket"):
                claim.ticket = str(payload["ticket"]).encode()
                keys = (claim.ticket, QueueKeys(queue).entries + entry.name)
                ranges = [Range(key, keys_only=True) for key in keys]
                ticket, stored = await read_at_least(store, ranges, entry.revision)
                if not stored.kvs:  # an earlier holder has acknowledged it meanwhile
                    return
                payload["is_revoked"] = not ticket.kvs
            if self._room or timeout is not None:  # or another queue has taken the room
                payload["properties"]["delivery_tag"] = tag
                payload["properties"]["delivery_info"]["redelivered"] = entry.tries > 1
                lease.undo = Settle(queue, entry.name, lease.id, Verdict.FAILED)
                self.held[tag] = claim
                self._feeds.sort(key=lambda each: each is feed)
                feed.arrived.append(payload)
                self._notify(None)
        except ValueError as error:
            self.held[tag] = claim
            await self.settle(store, tag, error)
        finally:
            if tag not in self.held:
                lease.end_soon()

    # -- settling

    async def settle(self, store: BaseStore, tag: str, verdict: Verdict | Exception) -> None:
        """End the claim of a message. An exception as the verdict makes it a dead letter."""
        if (claim := self.held.pop(tag, None)) is None:
            return
        feed, lease, starved = claim.feed, claim.lease, self._starved()
        is_next = starved[0] is feed if starved else self._wants_more(feed)
        if isinstance(verdict, Exception):
            why = describe(verdict, "failed to decode the message: ")
            logger.error("a message of queue %r is now a dead letter: %r", feed.queue, why)
            lease.undo = Reject(claim.queue, claim.name, lease.id, why, store.internals.owner_name)
        else:
            lease.undo = Settle(claim.queue, claim.name, lease.id, verdict)
            if is_next and verdict is Verdict.DONE and not claim.ticket:
                claim.consumer.acknowledge(lease, lease.undo, claim_ahead=True)
                self._start(store, feed, after=lease)
        if is_done := verdict is Verdict.DONE:
            self._done.append(tag)
        end = partial(_remove_entry, store, claim) if is_done else lease.end_soon
        ending = store.spawn(outlast(end, self._notify))
        if starved and not starved[0].takers:
            self._start(store, starved[0])
        self._refill_soon(store)
        await asyncio.wait([ending], timeout=CONFIRM_SECONDS)


async def _remove_entry(store: BaseStore, claim: _Claim) -> None:
    # Unlike ``Settle``, a transaction also removes a ticket, and works after the loss of the claim.
    if claim.ticket or await claim.lease.end_soon() is not True:
        keys = QueueKeys(claim.queue)
        names = [prefix + claim.name for prefix in (keys.entries, keys.claims, keys.tries)]
        await store.transaction([], [Delete(key) for key in (*names, claim.ticket) if key])
        claim.lease.end_soon()
