"""The Kombu transport. Only this module uses Kombu's underscored hooks.

The store's event loop claims and receives messages, and appends them to feeds. The thread that
drains the connection passes them to Kombu, so no consumer or message needs a thread of its own.
"""

import asyncio
import contextlib
import os
import re
import socket
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

import msgspec
from celery.exceptions import ImproperlyConfigured, OperationalError
from celery.worker import state
from kombu.serialization import loads
from kombu.transport import TRANSPORT_ALIASES, virtual
from kombu.utils.compat import detect_environment

from clusterconsensus.celery import exchanges, revocations
from clusterconsensus.celery.claims import LEASE_SECONDS, Claims, Feed
from clusterconsensus.celery.exchanges import Binding
from clusterconsensus.celery.messages import Payload, encode, queue_name
from clusterconsensus.celery.stores import UnavailableError, get_store, in_loop, outlast, request
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.model.atomic_operations import Applied, PutExpiring, Verdict
from clusterconsensus.store.recipes.lease_guard import obtain
from clusterconsensus.sync.call_queue import Call
from clusterconsensus.sync.threads import Latch
from clusterconsensus.sync.wrapper import bridge_of, wrapped

# ``inspect conf`` and ``celery report`` resolve ``broker_url`` without ``broker_transport``.
TRANSPORT_ALIASES.setdefault("clusterconsensus", "clusterconsensus.celery:Transport")

CONTROL_SUFFIX = ".pidbox"
"""The end of the names of the exchanges for control commands and their replies."""


class Channel(virtual.Channel):
    """A channel, which has consumers, a prefetch count and unacknowledged messages."""

    def __init__(self, connection: "Transport", **options: Any) -> None:
        super().__init__(connection, **options)
        self._pid = os.getpid()
        self._claims = Claims(connection.notify)
        self._consuming: dict[str, tuple[Feed, bool, Callable[[Any], object]]] = {}
        self._temporary: dict[str, dict[str, Any]] = {}
        """The options of the queues that end with the channel."""
        self._listeners: dict[str, Feed] = {}
        self._bindings: dict[Binding, Call[None] | None] = {}
        """A temporary binding has a call that keeps it in the store."""

    # -- queues and bindings

    def _new_queue(self, queue: str, **options: Any) -> None:
        if options.get("auto_delete") or options.get("exclusive"):
            self._temporary[queue] = options

    def _size(self, queue: str) -> int:
        return int(request(get_store().queue(queue_name(queue)).size))

    def _purge(self, queue: str) -> int:
        count = int(request(get_store().queue(queue_name(queue)).clear))
        in_loop(revocations.remove_unused_tickets)
        return count

    def _binding(self, queue: str, exchange: str, routing_key: str) -> Binding:
        kind, options = self.typeof(exchange), self._temporary.get(queue)
        is_listener = exchange.endswith(CONTROL_SUFFIX) or exchange == "celeryev"
        if kind.type == "fanout":
            return Binding(exchange, queue, ".*", is_listener or options is not None)
        if kind.type == "topic":
            is_listener |= options is not None and not options.get("durable")
            return Binding(exchange, queue, kind.key_to_pattern(routing_key), is_listener)
        return Binding(exchange, queue, re.escape(routing_key), is_listener)

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        binding, store = self._binding(queue, exchange, routing_key or ""), get_store()
        if binding in self._bindings or not exchange:
            return
        if binding.is_listener:
            self._listeners.setdefault(queue, Feed(queue, deque(maxlen=exchanges.MAX_EVENTS)))
        elif queue not in self._temporary:
            if request(partial(store.get, binding.key)) is None:
                request(partial(store.put, binding.key, msgspec.json.encode(binding)))
            self._bindings[binding] = None
            return
        tried = Latch()
        self._bindings[binding] = call = Call(partial(self._keep, binding, tried), tried.set)
        bridge_of(store).begin_from_event_loop(call)
        tried.wait()

    async def _keep(self, binding: Binding, tried: Latch) -> None:
        """Keep a temporary binding on a lease, and receive its messages if it has a listener."""
        store, transport = wrapped(get_store()), self.connection
        feed = self._listeners.get(binding.queue, Feed(binding.queue))

        async def attempt(lease: Acquisition) -> None:
            key, value = f"{binding.key}#{lease.requested_id:x}", msgspec.json.encode(binding)
            put = PutExpiring(key.encode(), value, lease.requested_id, lease.ttl)
            try:
                written = await lease.request(put, Applied, None)
                if binding.exchange.endswith(CONTROL_SUFFIX) and binding.pattern == ".*":
                    transport.revoked.extend(await revocations.recent_revocations(store))
            finally:
                tried.set()  # a worker must start even if the store is full, to drain it
            if not binding.is_listener:
                await asyncio.Future()
            async for payload in exchanges.listen(store, binding, written.revision):
                feed.arrived.append(payload)
                transport.notify(None)

        await outlast(partial(obtain, store, LEASE_SECONDS, attempt), transport.notify)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        self._unbind(self._binding(queue, exchange, routing_key or ""))

    def _unbind(self, binding: Binding) -> None:
        if call := self._bindings.pop(binding, None):
            call.cancel()
        else:
            request(partial(get_store().delete, binding.key))

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self._size(queue):
            return
        for binding in [each for each in self._bindings if each.queue == queue]:
            self._unbind(binding)
        self._temporary.pop(queue, None)
        if self._listeners.pop(queue, None) is None:
            self._purge(queue)

    # -- publishing

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **_: Any) -> None:
        properties, routing_key = message["properties"], routing_key or ""
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        priority, kind = self._get_message_priority(message), self.typeof(exchange).type
        if not exchange:
            exchanges.enqueue(routing_key, message, priority)
        elif kind == "topic" and message["headers"].keys() == {"hostname"}:  # Celery's events
            in_loop(exchanges.send_event, exchange, routing_key, encode(message))
        else:
            if kind == "fanout" and exchange.endswith(CONTROL_SUFFIX):
                mime = message["content-type"]
                command = loads(message["body"], mime, message["content-encoding"], accept=[mime])
                in_loop(revocations.record_revocation, command)
            is_dropped = exchanges.route(exchange, routing_key, message, priority)
            # An undeclared exchange may be that of a ``Broadcast``, which needs no consumer.
            if is_dropped and self.typeof(exchange, default="fanout").type != "fanout":
                raise OperationalError(f"no queue is bound to {exchange!r} with {routing_key!r}")

    # -- consuming

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any) -> None:
        in_loop(self._claims.set_limit, prefetch_count)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **_: Any
    ) -> None:
        if (feed := self._listeners.get(queue)) is None:
            in_loop(self._claims.add, feed := Feed(queue))
        self._consuming[consumer_tag] = feed, no_ack, callback

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer := self._consuming.pop(consumer_tag, None):
            self._release(self._claims.remove, consumer[0])

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        payload = in_loop(self._claims.get, queue)
        return payload and self._receive(payload, no_ack)

    def _receive(self, payload: Payload, no_ack: bool) -> Any:
        message = self.Message(payload, channel=self)
        if payload.get("is_revoked"):
            state.revoked.add(str(message.headers.get("id")))
        if no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    def deliver_one(self) -> bool:
        """Pass a message to its consumer, and return whether one had arrived."""
        for feed, no_ack, callback in list(self._consuming.values()):
            if feed.arrived:
                message = self._receive(feed.arrived.popleft(), no_ack)
                try:
                    callback(message)
                except (AttributeError, LookupError, TypeError, ValueError) as error:
                    if "task" not in message.headers and not self.connection.hub:
                        raise
                    # Celery does not check the body's shape, and each worker in turn would exit.
                    self._settle(message.delivery_tag, error)
                return True
        return False

    def basic_ack(self, delivery_tag: str | None, multiple: bool = False) -> None:
        self._settle(delivery_tag, Verdict.DONE)

    def basic_reject(self, delivery_tag: str | None, requeue: bool = False) -> None:
        self._settle(delivery_tag, Verdict.FAILED if requeue else Verdict.DONE)

    def basic_recover(self, requeue: bool = False) -> None:
        in_loop(self._claims.requeue_all)

    def _settle(self, tag: str | None, verdict: Verdict | Exception) -> None:
        if tag is None or self.closed:
            return
        call = Call(partial(self._claims.settle, wrapped(get_store()), tag, verdict))
        request(partial(bridge_of(get_store()).begin, call))
        if self.connection.hub is None:  # a hub must not block, and it starts tasks without waiting
            request(call.wait)

    def _release(self, function: Callable[..., Any], *arguments: object) -> None:
        if self._pid == os.getpid():  # a forked child must leave its parent's claims alone
            with contextlib.suppress(OperationalError):  # a closed store has returned them
                in_loop(function, *arguments)

    def close(self) -> None:
        for tag in list(self._consuming):
            self.basic_cancel(tag)
        for call in filter(None, self._bindings.values()):
            call.cancel()
        if self._claims.held:
            self._release(self._claims.requeue_all)
        super().close()


class Transport(virtual.Transport):
    """The broker. Set ``broker_transport = "clusterconsensus.celery:Transport"``."""

    Channel = Channel
    default_connection_params: ClassVar[dict[str, Any]] = {}  # or Kombu warns about the host name
    driver_type = driver_name = "clusterconsensus"
    connection_errors = (*virtual.Transport.connection_errors, UnavailableError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.hub: Any = None
        """The worker's event loop, if that drains this connection."""
        self.revoked: deque[str] = deque()
        """Ids for Celery's set of revoked tasks, which only the draining thread may change."""
        self._sockets: tuple[socket.socket, ...] = ()
        self._arrival = Latch()
        self._error: BaseException | None = None

    def establish_connection(self) -> Any:
        if detect_environment() == "eventlet":
            raise ImproperlyConfigured("eventlet patches the store's thread: use the gevent pool")
        in_loop(lambda store: asyncio.sleep(0))  # starts the store, and so checks its variables
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        for each in self._sockets:
            self.hub.remove(each)
            each.close()
        self._sockets = ()

    def notify(self, error: BaseException | None) -> None:
        """From any thread, wake the draining thread, which raises ``error``."""
        if error and not self._error:
            self._error = error
        self._arrival.set()
        with contextlib.suppress(IndexError, OSError):  # there is no hub, or it will wake anyway
            self._sockets[1].send(b".")

    def _deliver_one(self) -> bool:
        if self._error is not None:
            raise OperationalError(f"the broker has stopped: {self._error}") from self._error
        while self.revoked:
            state.revoked.add(self.revoked.popleft())
        channels = sorted(self.channels, key=lambda each: not each._listeners)  # commands first
        return any(channel.deliver_one() for channel in channels)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        began = time.monotonic()
        while not self._deliver_one():
            if not self._arrival.wait(timeout and max(0.0, began + timeout - time.monotonic())):
                raise TimeoutError("no message has arrived")
            self._arrival = Latch()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self.hub, self._sockets = loop, self._sockets or socket.socketpair()
        self._sockets[1].setblocking(False)
        loop.add_reader(self._sockets[0], self._on_readable)

    def _on_readable(self) -> None:
        self._sockets[0].recv(4096)
        if self._deliver_one():  # only one, because the solo pool acknowledges between the calls
            self.notify(None)
