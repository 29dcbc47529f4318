"""Kombu's transport: one connection to the broker, with its channels."""

import logging
from typing import Any, ClassVar, Self

from celery import signals
from celery.exceptions import ImproperlyConfigured
from kombu import Connection
from kombu.transport import virtual
from kombu.utils.compat import detect_environment

from clusterconsensus.celery.channel import Channel
from clusterconsensus.celery.link import Failures, StoreLink
from clusterconsensus.celery.outages import UnavailableError, logger
from clusterconsensus.celery.reader import Reader
from clusterconsensus.celery.stores import StoreAccess, access_for, warn_once
from clusterconsensus.celery.urls import without_password
from clusterconsensus.kombu_alias import SCHEME


class Transport(virtual.Transport):
    """The broker that the URL ``clusterconsensus://`` selects."""

    Channel = Channel
    can_parse_url = True  # so that Kombu passes the whole URL as the host name
    default_connection_params: ClassVar[dict[str, object]] = {}  # or Kombu warns about the host
    driver_type = SCHEME
    driver_name = SCHEME
    connection_errors = (*virtual.Transport.connection_errors, UnavailableError)
    # Without this attribute, Kombu reconnects only once, whatever the retry policy.
    recoverable_connection_errors = (*connection_errors, *virtual.Transport.channel_errors)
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
        if self.channels:  # they belong to the store that ``verify_connection`` has rejected
            self.close_connection(self)
            self.reader = Reader(self._deliver_one)
        self.link = StoreLink(_access_of(self.client), _failures_of(self.client))
        self.link.check_available()
        super().establish_connection()
        return self

    def verify_connection(self, connection: Self) -> bool:
        """Return whether the URL still selects the same store. Kombu pools connections by URL."""
        if any(channel.has_consumers for channel in self.channels):
            return True  # a reconnect would end them without an error
        return self.link.store is self.link.access.store

    def as_uri(self, uri: str | None, include_password: bool = False, mask: str = "**") -> str:
        if uri is None or "://" not in uri:
            return f"{SCHEME}://"
        return uri if include_password else without_password(uri, mask)

    def close_connection(self, connection: Self) -> None:
        super().close_connection(connection)
        self.reader.close()
        self.link.release()

    def _collect(self, connection: Self | None) -> None:
        """Kombu calls this after an error, before it reconnects with a new transport."""
        if connection is None:
            _failures_of(self.client).note_reconnect()
        else:
            self.close_connection(connection)

    def drain_events(self, connection: Self, timeout: float | None = None) -> None:
        self.reader.read(timeout)

    def register_with_event_loop(self, connection: Self, loop: Any) -> None:
        self.reader.attach_hub(loop)

    def _deliver_one(self) -> bool:
        """Let all channels claim messages. Deliver one, and return whether one had arrived."""
        for channel in self.channels:
            channel.demand_messages()
        commands_first = sorted(self.channels, key=lambda channel: not channel.has_listeners)
        return any(channel.deliver_one() for channel in commands_first)


def _failures_of(client: Connection) -> Failures:
    """Return a connection's failures. Kombu replaces its transport when it reconnects."""
    # They refer to the connection through a traceback, so a weak dictionary would keep it alive.
    failures: Failures = vars(client).setdefault("clusterconsensus_failures", Failures())
    return failures


def _access_of(client: Connection) -> StoreAccess:
    """Return the store and namespace of a connection, or raise ``ImproperlyConfigured``."""
    if client.transport_options.get("global_keyprefix"):
        warn_once(
            "the broker's option global_keyprefix has no effect: to separate applications that "
            "share a store, add ?namespace=NAME to the URL"
        )
    if client.alt:  # Kombu's failover replaces the host name, so check the whole list
        return access_for(";".join(client.alt) + ";")
    return access_for(client.hostname)


def _log_store_of_worker(instance: Any, **_: Any) -> None:
    """Log which store a starting worker uses, before it waits for that store."""
    with instance.app.connection_for_read() as client:
        if not isinstance(client.transport, Transport):
            return
        try:
            access = _access_of(client)
        except ImproperlyConfigured:
            return  # connecting raises this again, and stops the worker
    # Celery's default level hides INFO, and a private store in a container loses tasks unnoticed.
    level = logging.WARNING if access.is_private else logging.INFO
    logger.log(level, "the broker is %s", access.describe())


signals.celeryd_after_setup.connect(_log_store_of_worker)
