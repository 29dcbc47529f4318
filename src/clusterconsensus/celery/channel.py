"""Kombu's channel. Only this module uses Kombu's underscored hooks."""

import contextlib
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from kombu.exceptions import OperationalError
from kombu.transport import virtual

from clusterconsensus.celery.bindings import Binding
from clusterconsensus.celery.declarations import Declarations
from clusterconsensus.celery.deliveries import Deliveries, QueueFeed
from clusterconsensus.celery.link import StoreLink
from clusterconsensus.celery.messages import Payload
from clusterconsensus.celery.outages import UnavailableError, call_in_loop, call_store
from clusterconsensus.celery.prefetch import Prefetch
from clusterconsensus.celery.publishing import Publisher
from clusterconsensus.celery.reader import Feed, Reader
from clusterconsensus.celery.revocations import Revocations, worker_state
from clusterconsensus.store.api import BaseStore

Callback = Callable[[virtual.Message], object]


class _Subscription(NamedTuple):
    feed: Feed
    no_ack: bool
    callback: Callback


class Channel(virtual.Channel):
    """A channel, which has consumers, a prefetch count and unacknowledged messages."""

    def __init__(self, connection: virtual.Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._pid = os.getpid()
        self._link: StoreLink = connection.link
        self._reader: Reader = connection.reader
        self._declarations = Declarations(self._link, self._reader)
        self._publisher = Publisher(self._link)
        self._deliveries = Deliveries(self._link.access, self._reader.fail)
        self._prefetch = Prefetch(self._deliveries, self._reader)
        self._subscriptions: dict[str, _Subscription] = {}
        """The consumers, by their tags."""

    # -- queues

    def _new_queue(self, queue: str, **options: Any) -> None:
        if options.get("auto_delete") or options.get("exclusive"):
            self._declarations.add_temporary_queue(queue, is_durable=bool(options.get("durable")))

    def _size(self, queue: str) -> int:
        name = self._link.access.queue_name(queue)
        return self._link.call(self._link.store.queue(name).size)

    def _purge(self, queue: str) -> int:
        name = self._link.access.queue_name(queue)
        count = self._link.call(self._link.store.queue(name).clear)
        self._link.call_async(Revocations(self._link.access).remove_stray_delay_keys)
        return count

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self._size(queue):
            return
        is_stored = queue not in self._declarations.listeners
        self._declarations.remove_queue(queue)
        if is_stored:
            self._purge(queue)

    # -- bindings

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        if exchange:
            self._declarations.bind(self._binding(queue, exchange, routing_key))

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        self._declarations.unbind(self._binding(queue, exchange, routing_key))

    def _binding(self, queue: str, exchange: str, routing_key: str | None) -> Binding:
        kind = self.typeof(exchange)
        return self._declarations.make_binding(queue, exchange, kind, routing_key or "")

    # -- publishing

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **_: Any) -> None:
        if self.closed:
            # Kombu keeps a producer's channel even if it has reconnected to declare a queue.
            raise UnavailableError("the message was not sent, because its channel is closed")
        kind = self.typeof(exchange).type if exchange in self.state.exchanges else None
        priority = self._get_message_priority(message)
        self._publisher.publish(message, exchange, routing_key or "", kind=kind, priority=priority)

    # -- consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any) -> None:
        call_in_loop(self._link.store, partial(self._prefetch.set_limit, count=prefetch_count))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callback, consumer_tag: str, **_: Any
    ) -> None:
        feed = self._declarations.listeners.get(queue)
        if feed is None:
            feed = QueueFeed(queue)
            call_in_loop(self._link.store, partial(self._prefetch.add_feed, feed=feed))
        self._subscriptions[consumer_tag] = _Subscription(feed, no_ack, callback)

    def basic_cancel(self, consumer_tag: str) -> None:
        subscription = self._subscriptions.pop(consumer_tag, None)
        if subscription is not None and isinstance(subscription.feed, QueueFeed):
            self._clean_up(partial(self._prefetch.remove_feed, feed=subscription.feed))

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> virtual.Message | None:
        payload = self._link.call_async(partial(self._deliveries.fetch, queue=queue))
        return None if payload is None else self._receive(payload, no_ack=no_ack)

    @property
    def has_listeners(self) -> bool:
        """Whether the channel receives broadcasts, such as control commands."""
        return bool(self._declarations.listeners)

    def deliver_one(self) -> bool:
        """Pass a message to its consumer, and return whether one had arrived."""
        for subscription in list(self._subscriptions.values()):
            payload = subscription.feed.pop()
            if payload is not None:
                self._call_consumer(subscription, payload)
                return True
        return False

    def _call_consumer(self, subscription: _Subscription, payload: Payload) -> None:
        message = self._receive(payload, no_ack=subscription.no_ack)
        try:
            subscription.callback(message)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            if "task" not in message.headers and self._reader.hub is None:
                raise
            # Celery does not check the body's shape, and each worker in turn would exit.
            self._make_dead_letter(message.delivery_tag, error)

    def _receive(self, payload: Payload, *, no_ack: bool) -> virtual.Message:
        message = self.Message(payload, channel=self)
        if payload.get("is_revoked"):
            worker_state().revoked.add(str(message.headers.get("id")))
        if no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    # -- settling

    def basic_ack(self, delivery_tag: str | None, multiple: bool = False) -> None:
        self._settle(delivery_tag, self._prefetch.acknowledge)

    def basic_reject(self, delivery_tag: str | None, requeue: bool = False) -> None:
        if requeue:
            action = self._deliveries.release
            self._settle(delivery_tag, partial(self._prefetch.settle, action=action))
        else:
            self.basic_ack(delivery_tag)

    def basic_recover(self, requeue: bool = False) -> None:
        call_in_loop(self._link.store, self._prefetch.release_all)

    def _make_dead_letter(self, tag: str | None, error: Exception) -> None:
        action = partial(self._deliveries.make_dead_letter, error=error)
        self._settle(tag, partial(self._prefetch.settle, action=action))

    def _settle(self, tag: str | None, settle: Callable[[BaseStore, str], Awaitable[None]]) -> None:
        if tag is None or self.closed:  # a listener's message has no tag
            return
        call = self._link.begin(lambda store: settle(store, tag))
        if self._reader.hub is None:  # a hub must not block, and it starts tasks without waiting
            call_store(self._link.store, call.wait)

    # -- closing

    def close(self) -> None:
        for tag in list(self._subscriptions):
            self.basic_cancel(tag)
        self._declarations.close()
        if self._deliveries.held:
            self._clean_up(self._prefetch.release_all)
        super().close()

    def _clean_up(self, function: Callable[[BaseStore], Awaitable[None]]) -> None:
        if self._pid == os.getpid():  # a forked child must leave its parent's claims alone
            with contextlib.suppress(OperationalError):  # a closed store has returned them
                call_in_loop(self._link.store, function)
