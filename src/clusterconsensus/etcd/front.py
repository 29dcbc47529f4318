"""``EtcdFront``: the port on which a member serves etcd's v3 API."""

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Self
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

from clusterconsensus.errors import SettingsError, TransportError
from clusterconsensus.etcd.access import Access
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.dispatch import Dispatcher, Peer
from clusterconsensus.etcd.gateway import Gateway
from clusterconsensus.etcd.listener import EtcdListener
from clusterconsensus.etcd.methods import methods
from clusterconsensus.etcd.monitoring import Monitoring
from clusterconsensus.store.local import StoreOnParticipant
from clusterconsensus.store.model.operations import Announce
from clusterconsensus.store.model.validation import check
from clusterconsensus.transport.address import format_address, is_wildcard, parse_address
from clusterconsensus.transport.asgi.origin_check import is_loopback
from clusterconsensus.transport.tls import Tls, check_beside_tls, check_protection

PROGRESS_SECONDS = 5.0


class EtcdFront:
    """A server for etcd's clients, over gRPC and JSON. It runs inside its ``async with`` block.

    ::

        async with Store(...) as store, EtcdFront(store, "127.0.0.1:2379"):
            ...

    Arguments:
        store: The member's store.
        address: Where to listen, as ``"host:port"``.
        tls: Certificates. A client's certificate determines its permissions; without TLS, every
            client has all of them.
        plain_text: Allow a port without ``tls`` at a non-loopback address, or beside a member that
            has TLS.
        advertise: The URLs of this port in the member list, where clients discover it. The default
            is ``store.client_addresses`` if set, or else ``address``, with the member's host in
            place of a wildcard.
        allow: Additional permissions by the common name of a client's certificate, such as
            ``{"patroni": ["read", "submit"]}``. The CA of ``tls`` must have issued it.
        allow_tls12: Accept TLS 1.2 on this port, in addition to TLS 1.3.
        progress_seconds: How often an idle watch with ``progress_notify`` receives the revision.

    Raises:
        TransportError: the address cannot be used, or needs ``tls`` or ``plain_text``.
        SettingsError: another argument is invalid.
    """

    def __init__(
        self,
        store: StoreOnParticipant,
        address: str,
        *,
        tls: Tls | None = None,
        plain_text: bool = False,
        advertise: str | Sequence[str] = (),
        allow: Mapping[str, Iterable[str]] | None = None,
        allow_tls12: bool = False,
        progress_seconds: float = PROGRESS_SECONDS,
    ) -> None:
        if store.participant.client_access.has_tls:
            check_beside_tls("EtcdFront", address, tls, plain_text=plain_text)
        check_protection(address, tls, plain_text=plain_text)
        if not 0.01 <= progress_seconds < math.inf:
            raise SettingsError(
                f"the progress interval must be finite and at least 0.01 s, got {progress_seconds}"
            )
        if tls is not None:
            tls = tls.for_members(lambda: [store.participant.member.id], allow_tls12=allow_tls12)
        elif allow_tls12:
            raise SettingsError("allowing TLS 1.2 requires TLS certificates")
        self._store = store
        self._scheme = "http" if tls is None else "https"
        self._advertise = (advertise,) if isinstance(advertise, str) else tuple(advertise)
        self._stack: AsyncExitStack | None = None
        host, _ = parse_address(address)
        hosts = {host, *map(_host_of, self._advertise)}
        check(Announce(store.participant.member.id, self._advertise))
        access, backend = Access(tls, allow or {}), Backend(store)
        served = methods(backend, progress_seconds)
        self._dispatcher = Dispatcher(backend, served)
        self._monitoring = Monitoring(backend)
        checks_host = tls is None and is_loopback(host)
        self._listener = EtcdListener(
            Gateway(served, self._monitoring.app, hosts if checks_host else None),
            address,
            tls,
            lambda certificate: Peer(self._dispatcher, access.identify(certificate)),
            store.participant.client_access.certificates.note,
            store.participant.settings.max_connections,
        )

    @property
    def address(self) -> str:
        """The listening address, with the actual port once the server runs."""
        return self._listener.address

    async def __aenter__(self) -> Self:
        if self._stack is not None:
            raise TransportError(f"the etcd port at {self.address} is already open")
        async with AsyncExitStack() as stack:
            self._dispatcher.is_stopping = False
            stack.push_async_callback(self._monitoring.readiness.stop)
            await self._listener.start()
            stack.push_async_callback(self._listener.stop)
            stack.push_async_callback(self._dispatcher.stop)
            stack.callback(self._listener.drain)
            self._announce()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *details: object) -> None:
        stack, self._stack = self._stack, None
        if stack is not None:
            await stack.aclose()

    def _announce(self) -> None:
        store = self._store
        if self._advertise:
            store.client_addresses = self._advertise
        elif store.client_addresses in ((), _default_urls.get(store)):
            host, port = parse_address(self.address)
            if is_wildcard(host):
                host, _ = parse_address(store.participant.member.address)
            urls = (f"{self._scheme}://{format_address(host, port)}",)
            store.client_addresses = _default_urls[store] = urls


_default_urls: WeakKeyDictionary[StoreOnParticipant, tuple[str, ...]] = WeakKeyDictionary()
"""The URLs that a front chose for a store. A later front replaces these, but not the user's own."""


def _host_of(url: str) -> str:
    """Return the host of an advertised URL, or raise ``SettingsError``."""
    with suppress(ValueError):
        parts = urlsplit(url)
        is_plain = url.isprintable() and url == f"{parts.scheme}://{parts.netloc}"
        if is_plain and parts.scheme in ("http", "https") and parts.hostname and parts.port:
            return parts.hostname
    raise SettingsError(
        f"an advertised URL must be http://HOST:PORT or https://HOST:PORT, got {url!r}"
    )
