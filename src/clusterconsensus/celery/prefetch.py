"""Decides when a channel claims a message, and from which queue. It runs in the store's event loop.

- To *claim* a message is to reserve it in the store. To *settle* it is to end that claim.
- A *feed* buffers one queue's claimed messages, which are *unseen* until Kombu receives them.
- The *reader* is the thread that passes them to Kombu, such as a worker's event loop (*hub*). It is
  *absent* once it has not read for ``ABSENCE_SECONDS``, and *slow* if its last break was that long.
- The *room* is the number of further messages that the channel's prefetch count allows.
- A *taker* is a task that claims one message for a feed, and waits if the queue is empty.
- A feed is *starved* if it has no taker although there is room.

The feeds share the room, and take turns. An idle queue has one taker. The queues that have a
*backlog* of available messages each get takers for an equal *share* of the room.

Takers start on demand: while the reader waits, or when it settles a message. A slow reader gets no
messages in advance. If a reader becomes absent, its unseen messages return to their queues.
"""

import asyncio
from collections.abc import Callable

from clusterconsensus.celery.deliveries import Deliveries, Delivery, QueueFeed, Settlement, confirm
from clusterconsensus.celery.outages import retry_during_outage
from clusterconsensus.celery.reader import ABSENCE_SECONDS, Reader
from clusterconsensus.store.api import BaseStore
from clusterconsensus.store.recipes.held_entries import HeldEntry

DEFAULT_PREFETCH = 1000
"""The limit of a channel that has set none."""

REFILL_SECONDS = 0.02
"""How long the next claim waits for an acknowledgement with which it can share a log entry."""


class Prefetch:
    """The takers of one channel."""

    def __init__(self, deliveries: Deliveries, reader: Reader) -> None:
        self.deliveries = deliveries
        self.awaits_demand = False
        """Whether a feed needs a taker, so that the reader must call ``resume`` when it returns."""
        self.has_left_backlog = False
        """Whether a starved feed had a backlog when ``awaits_demand`` was last set."""
        self._reader = reader
        self._limit = DEFAULT_PREFETCH
        self._takers: dict[QueueFeed, set[asyncio.Task[None]]] = {}
        """The running takers of each feed. The feed whose turn is next comes first."""
        self._cancelled_takers: set[asyncio.Task[None]] = set()
        """The takers of removed feeds, until they have returned any claim in flight and ended."""
        self._refill_timer: asyncio.TimerHandle | None = None
        """The scheduled call of ``_refill``, if there is one."""
        self._absence_timer: asyncio.TimerHandle | None = None
        """The scheduled call of ``_check_absence``, if there is one."""

    async def set_limit(self, store: BaseStore, count: int) -> None:
        """Set the prefetch count, which all feeds share."""
        self._limit = count or DEFAULT_PREFETCH
        self._refill(store)

    async def add_feed(self, store: BaseStore, feed: QueueFeed) -> None:
        """Start to claim messages for a feed."""
        self._takers[feed] = set()
        self._refill(store)

    async def remove_feed(self, store: BaseStore, feed: QueueFeed) -> None:
        """Stop a feed, and return the messages that Kombu has not seen."""
        await self._cancel_takers([feed])
        settlements = self._release_unseen(feed)
        self._use_room(store)
        await confirm(*settlements)

    async def resume(self, store: BaseStore) -> None:
        """Claim messages, because the reader has looked for one."""
        self._start_starved_feeds(store)

    async def close(self, store: BaseStore) -> None:
        """Return all messages, and wait for all settlements, including earlier ones."""
        feeds = list(self._takers)
        await self._cancel_takers(feeds)
        for feed in feeds:
            self._release_unseen(feed)
        await self.release_all(store)

    async def _cancel_takers(self, feeds: list[QueueFeed]) -> None:
        """Remove some feeds and cancel their takers, without waiting for the takers to end."""
        # Let new takers begin. A task that is cancelled before its first step runs no cleanup, so
        # it would not return the message that ``acknowledge`` has claimed for it.
        await asyncio.sleep(0)
        for feed in feeds:
            for taker in self._takers.pop(feed, ()):
                taker.cancel()
                self._cancelled_takers.add(taker)
                taker.add_done_callback(self._cancelled_takers.discard)

    # -- settling, which makes room

    async def acknowledge(self, store: BaseStore, tag: str) -> None:
        """Remove a message from its queue, and use the room for another one.

        If it is the same feed's turn, one write to the store both removes the message and claims
        the next. That is impossible for a delayed task, whose removal must also delete a second
        key, the entry's ``id_key``.
        """
        delivery = self.deliveries.held.get(tag)
        if delivery is None:
            return
        settlement = self.deliveries.acknowledge(delivery)
        if self._has_turn(delivery.feed) and not delivery.entry.id_key:
            delivery.entry.claim_next_on_removal()
            self._start_taker(store, delivery.feed, after=delivery.entry)
            self._refill_soon(store)
        else:
            self._use_room(store)
        # A hub does not wait for this call, so ``confirm`` would only cost a timer for each task.
        if self._reader.hub is None:
            await confirm(settlement)

    async def settle(
        self, store: BaseStore, tag: str, action: Callable[[Delivery], Settlement]
    ) -> None:
        """End the claim of a message with a method of ``Deliveries``."""
        delivery = self.deliveries.held.get(tag)
        if delivery is not None:
            settlement = action(delivery)
            self._use_room(store)
            await confirm(settlement)

    async def release_all(self, store: BaseStore) -> None:
        """Return all claimed messages to their positions in their queues.

        This also waits for earlier settlements, and for cancelled takers to return their claims.
        """
        for feed in self._takers:
            self._release_unseen(feed)
        for delivery in list(self.deliveries.held.values()):
            self.deliveries.release(delivery)
        self._use_room(store)
        await confirm(*self.deliveries.settlements, *self._cancelled_takers)

    def _release_unseen(self, feed: QueueFeed) -> list[Settlement]:
        """Empty a feed, and begin to return its messages to their queue."""
        settlements = []
        for payload in iter(feed.pop, None):
            delivery = self.deliveries.held.get(payload["properties"]["delivery_tag"])
            if delivery is not None:
                settlements.append(self.deliveries.release_unseen(delivery))
        return settlements

    # -- taking turns

    @property
    def _room(self) -> int:
        """How many more messages the prefetch count allows the channel to hold."""
        return max(0, self._limit - len(self.deliveries.held))

    def _starved_feeds(self) -> list[QueueFeed]:
        """Return the feeds that have no taker although there is room."""
        if not self._room:
            return []
        return [feed for feed, takers in self._takers.items() if not takers]

    def _is_below_share(self, feed: QueueFeed) -> bool:
        """Return whether a feed with a backlog has fewer takers than its share of the room.

        A slow or absent reader gets no messages in advance, so its feeds have no share.
        """
        if self._reader.is_slow or not self._reader.is_present:
            return False
        busy_feeds = [each for each in self._takers if each.has_backlog]
        return feed in busy_feeds and len(self._takers[feed]) < self._room // len(busy_feeds)

    def _has_turn(self, feed: QueueFeed) -> bool:
        """Return whether a feed may start the next taker. Feeds without any taker come first."""
        starved = self._starved_feeds()
        if starved:
            return starved[0] is feed and self._reader.wants_message
        return self._is_below_share(feed)

    # -- claiming

    def _use_room(self, store: BaseStore) -> None:
        """Start a taker for the first feed that has none, as soon as the reader wants a message."""
        starved = self._starved_feeds()
        if starved and self._reader.wants_message:
            self._start_taker(store, starved[0])
        elif starved:
            self._request_resume()
        self._refill_soon(store)

    def _refill(self, store: BaseStore) -> None:
        """Start takers for the feeds that have none: now if the reader waits, or at its return."""
        self._refill_timer = None
        if self._reader.is_waiting:
            self._start_starved_feeds(store)
        elif self._starved_feeds():
            self._request_resume()

    def _start_starved_feeds(self, store: BaseStore) -> None:
        """Start a taker for each feed that has none, as far as there is room.

        A slow reader gets no messages in advance, so for it one queue with a backlog is enough.
        """
        for feed in self._starved_feeds()[: self._room]:
            self._start_taker(store, feed)
            if self._reader.is_slow and feed.has_backlog:
                break
        self._refill_soon(store)

    def _request_resume(self) -> None:
        """Ask the reader to call ``resume`` when it next looks for a message."""
        self.has_left_backlog = any(feed.has_backlog for feed in self._starved_feeds())
        self.awaits_demand = True
        self._reader.wake()  # the reader may have begun to wait before the flag was set

    def _refill_soon(self, store: BaseStore) -> None:
        """Schedule ``_refill`` if a feed is starved, unless it is scheduled already.

        The delay gives ``acknowledge`` time to claim the next message without a separate write.
        """
        if self._refill_timer is None and self._starved_feeds():
            loop = asyncio.get_running_loop()
            self._refill_timer = loop.call_later(REFILL_SECONDS, self._refill, store)

    def _start_taker(
        self, store: BaseStore, feed: QueueFeed, *, after: HeldEntry | None = None
    ) -> None:
        """Start a task that claims one message for a feed.

        ``after`` is an acknowledged entry whose removal also claims the next message. The taker
        waits for that removal, and then receives that message.
        """

        async def take() -> None:
            """Claim one message, and then replace this taker with up to two new ones.

            During a backlog, the takers thus double with each round of claims, up to their share.
            """
            if after is not None:
                await after.until_released()
            await self._claim_message(store, feed)
            takers.discard(taker)
            for _ in range(2):
                if self._is_below_share(feed):
                    self._start_taker(store, feed)
            self._refill_soon(store)

        taker = store.spawn(retry_during_outage(take, self._reader.fail))
        takers = self._takers[feed]
        takers.add(taker)

    async def _claim_message(self, store: BaseStore, feed: QueueFeed) -> None:
        """Wait for a message of a feed's queue, and hand it to the reader if it is still wanted."""

        def is_wanted() -> bool:
            # Meanwhile, the reader may have left, or another queue may have taken the room.
            return self._reader.is_present and self._room > 0

        payload = await self.deliveries.claim(store, feed, timeout=None, is_wanted=is_wanted)
        if payload is not None:
            self._takers[feed] = self._takers.pop(feed)  # moves the feed to the end of the order
            self._check_absence_soon(store)
            feed.unseen.append(payload)
            self._reader.wake()

    # -- a reader that stays away

    def _check_absence_soon(self, store: BaseStore) -> None:
        """Schedule a check that the reader collects its messages, unless one is scheduled."""
        if self._absence_timer is None:
            self._absence_timer = asyncio.get_running_loop().call_later(
                ABSENCE_SECONDS, self._check_absence, store, self._reader.looks
            )

    def _check_absence(self, store: BaseStore, earlier_looks: int) -> None:
        """Return the unseen messages to their queues if the reader is absent, or check again.

        ``earlier_looks`` is how often the reader had looked for a message when this check was
        scheduled.
        """
        self._absence_timer = None
        unread_feeds = [feed for feed in self._takers if feed.unseen]
        if not unread_feeds:
            return
        if self._reader.looks == earlier_looks:
            self._reader.note_ignored_message()
        if self._reader.is_present:
            self._check_absence_soon(store)
            return
        for feed in unread_feeds:
            self._release_unseen(feed)
        # Move these feeds to the front, because their turns delivered nothing.
        self._takers = {feed: self._takers[feed] for feed in (*unread_feeds, *self._takers)}
        self._request_resume()
