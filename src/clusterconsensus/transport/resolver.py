"""Name lookups that depend neither on the application's threads nor on a healthy name server.

``loop.getaddrinfo`` queues behind the application's own work, in the default executor or in libuv's
pool, and a lookup that hangs there delays the exit of the interpreter. Here a lookup has its own
daemon thread. All event loops of a process share its result, which is kept even if no caller waits
for it any more, and is used whenever a later lookup of that address fails or is slow.
"""

import _socket
import _thread
import asyncio
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple, cast

from clusterconsensus.util.os_threads import start_os_thread

SocketAddress = tuple[str, int] | tuple[str, int, int, int]
Addresses = tuple[tuple[socket.AddressFamily, SocketAddress], ...]
type _GetAddrInfo = Callable[..., Any]

LOOKUP_SECONDS = 60.0
"""The default limit of the wait for a name's first answer."""
REFRESH_SECONDS = 0.25
"""How long a lookup may run before callers use the name's last good answer."""
STUCK_SECONDS = 15.0
"""How long a lookup may run before another one of the same name is started."""
MAX_LOOKUPS_PER_NAME = 4
MAX_NAMES = 1024
"""The number of names that are remembered. The least recently used is evicted first."""


class NameLookupError(OSError):
    """A name has no known address, because its lookup failed or is still running."""


class Resolved(NamedTuple):
    """The addresses of a name."""

    addresses: Addresses
    stale_reason: str = ""
    """Why the addresses are those of an earlier lookup, or "" if they are current."""


@dataclass
class _Name:
    """The lookups of one host and port."""

    addresses: Addresses = ()
    """The last good answer."""
    failure: str = ""
    """Why the last completed lookup failed, or ""."""
    running: list[float] = field(default_factory=list)
    """The start times of the lookups in flight, oldest first."""
    waiters: set[asyncio.Future[None]] = field(default_factory=set)


class Resolver:
    """The names that a process has looked up. Thread-safe."""

    def __init__(self) -> None:
        self._lock = _thread.RLock()  # never patched by gevent
        self._names: dict[tuple[str, int], _Name] = {}

    def on_forked(self) -> None:
        """Keep the answers in a forked child, which has none of the parent's threads."""
        self._lock = _thread.RLock()
        self._names = {key: _Name(name.addresses) for key, name in self._names.items()}

    def is_pending(self, host: str, port: int) -> bool:
        """Return whether connections to an address must wait for a lookup in flight."""
        name = self._names.get((host, port))
        return name is not None and bool(name.running) and not name.addresses

    async def resolve(
        self, loop: asyncio.AbstractEventLoop, host: str, port: int, seconds: float = LOOKUP_SECONDS
    ) -> Resolved:
        """Look up a name. The lookup continues if this call times out or is cancelled.

        Arguments:
            seconds: How long to wait if the name has never been resolved.

        Raises:
            NameLookupError: the name has no known address.
            UnicodeError: the name is invalid.
        """
        if literal := _parse_literal(host, port):
            return Resolved(literal)
        host.encode("idna")  # loads the codec here: a fork must not interrupt a thread's import
        ended = loop.create_future()
        name, began = self._join(host, port, ended)
        try:
            if name.addresses:
                seconds = began + REFRESH_SECONDS - time.monotonic()
            await asyncio.wait([ended], timeout=max(0.0, seconds))
        finally:
            with self._lock:
                is_running = ended in name.waiters
                name.waiters.discard(ended)
                addresses = name.addresses
                failure = name.failure
        if is_running:
            problem = f"the lookup of {host!r} has no result after {time.monotonic() - began:.1f} s"
        else:
            problem = failure and f"the lookup of {host!r} failed: {failure}"
        if not addresses:
            raise NameLookupError(problem)
        return Resolved(addresses, problem)

    def _join(self, host: str, port: int, ended: asyncio.Future[None]) -> tuple[_Name, float]:
        """Register a waiter, and start a lookup if necessary. Return the name and when its
        newest lookup began.
        """
        now = time.monotonic()
        with self._lock:
            name = self._names.pop((host, port), None) or self._make_room(host)
            self._names[host, port] = name
            name.waiters.add(ended)
            running = name.running
            is_stuck = all(now - began >= STUCK_SECONDS for began in running)
            if not is_stuck or len(running) >= MAX_LOOKUPS_PER_NAME:
                return name, running[-1]
            running.append(now)
        try:
            _start_thread(partial(self._look_up, host, port, name, now), f"lookup of {host}")
        except Exception as error:  # out of threads, in ``atexit``, or gevent is misconfigured
            self._finish(name, now, (), str(error))
        return name, now

    def _make_room(self, host: str) -> _Name:
        if len(self._names) >= MAX_NAMES:
            idle = next((key for key, name in self._names.items() if not name.running), None)
            if idle is None:
                raise NameLookupError(
                    f"the lookup of {host!r} failed: {MAX_NAMES} others are still running"
                )
            del self._names[idle]
        return _Name()

    def _look_up(self, host: str, port: int, name: _Name, began: float, get: _GetAddrInfo) -> None:
        try:
            found = get(host, port, type=socket.SOCK_STREAM)
        except Exception as error:
            self._finish(name, began, (), getattr(error, "strerror", None) or repr(error))
        else:
            addresses = tuple(dict.fromkeys((each[0], each[4]) for each in found))
            self._finish(name, began, cast(Addresses, addresses), "" if found else "no address")

    def _finish(self, name: _Name, began: float, addresses: Addresses, failure: str) -> None:
        with self._lock:
            name.addresses = addresses or name.addresses
            name.failure = failure
            name.running.remove(began)
            waiters, name.waiters = name.waiters, set()
        for ended in waiters:
            with suppress(RuntimeError):  # the loop has closed
                ended.get_loop().call_soon_threadsafe(ended.set_result, None)


def _parse_literal(host: str, port: int) -> Addresses:
    """Return the address if ``host`` is a numeric one. Under gevent, ``getaddrinfo`` would wait for
    the application's thread pool even then.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.inet_pton(family, host)
    except OSError:
        return ()
    return ((family, (host, port, 0, 0) if family == socket.AF_INET6 else (host, port)),)


def _start_thread(look_up: Callable[[_GetAddrInfo], None], name: str) -> None:
    """Start a daemon thread of the operating system, even if gevent has patched ``threading``."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_anything_patched():
        threading.Thread(target=look_up, args=[socket.getaddrinfo], name=name, daemon=True).start()
        return
    get_hub = sys.modules["gevent"].get_hub

    def get_with_hub(host: str, port: int, type: int) -> Any:
        try:
            return socket.getaddrinfo(host, port, type=type)
        finally:  # before the caller gets the result, and perhaps exits
            get_hub().destroy(destroy_loop=True)  # this thread's own hub

    # A thread's hub can crash an exit, and aborts the process if no descriptor is free.
    is_plain = _is_system_lookup(get_hub())  # the caller's must be first, to get the default loop
    start_os_thread(partial(look_up, _socket.getaddrinfo if is_plain else get_with_hub))


def _is_system_lookup(hub: Any) -> bool:
    """Return whether ``socket.getaddrinfo`` only calls the system, perhaps in gevent's pool."""
    module = _module_of(socket.getaddrinfo)
    if module.startswith("gevent."):
        module = _module_of(getattr(hub.resolver_class, "getaddrinfo", None))
    return module in ("socket", "gevent.resolver.thread")


def _module_of(function: object) -> str:
    """Return where a function is defined. A wrapper's ``__module__`` may be a copy."""
    return function.__globals__.get("__name__", "") if type(function) is FunctionType else ""


RESOLVER = Resolver()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=RESOLVER.on_forked)
