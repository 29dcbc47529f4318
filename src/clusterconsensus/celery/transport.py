"""Kombu's transport: one connection to the broker, with its channels."""

import asyncio
from typing import Any, ClassVar, Self

from celery.exceptions import ImproperlyConfigured
from kombu import Connection
from kombu.transport import virtual
from kombu.utils.compat import detect_environment

from clusterconsensus.celery.channel import Channel
from clusterconsensus.celery.link import StoreLink
from clusterconsensus.celery.outages import UnavailableError
from clusterconsensus.celery.reader import Reader
from clusterconsensus.celery.stores import access_for
from clusterconsensus.kombu_alias import SCHEME


class Transport(virtual.Transport):
    """The broker that the URL ``clusterconsensus://`` selects."""

    Channel = Channel
    default_connection_params: ClassVar[dict[str, object]] = {}  # or Kombu warns about the host
    driver_type = SCHEME
    driver_name = SCHEME
    connection_errors = (*virtual.Transport.connection_errors, UnavailableError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    link: StoreLink
    """The store, once the connection is established."""

    def __init__(self, client: Connection, **options: Any) -> None:
        super().__init__(client, **options)
        self.reader = Reader(self._deliver_one)

    def establish_connection(self) -> Self:
        if detect_environment() == "eventlet":
            raise ImproperlyConfigured("eventlet patches the store's thread: use the gevent pool")
        self.link = StoreLink(access_for(None))
        self.link.call_async(lambda store: asyncio.sleep(0))  # checks the store's variables
        super().establish_connection()
        return self

    def close_connection(self, connection: Self) -> None:
        super().close_connection(connection)
        self.reader.close()

    def drain_events(self, connection: Self, timeout: float | None = None) -> None:
        self.reader.read(timeout)

    def register_with_event_loop(self, connection: Self, loop: Any) -> None:
        self.reader.attach_hub(loop)

    def _deliver_one(self) -> bool:
        commands_first = sorted(self.channels, key=lambda channel: not channel.has_listeners)
        return any(channel.deliver_one() for channel in commands_first)
