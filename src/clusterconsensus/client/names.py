"""Replaces a DNS name that stands for several members with one address for each.

Such a *resolved address* is a string like ``store.example:7201 (10.0.0.1:7201)``, so failover
treats it like a listed address, and errors show it. Connections go to the part in parentheses, and
still send the name in TLS and HTTP.

DNS does not show which IPv4 and IPv6 addresses belong to one host. A resolved address therefore has
up to one of each family, which are dialed like those of any name. A name with no more than that,
such as ``localhost``, is not replaced.
"""

import asyncio
import ipaddress
import math
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import zip_longest

from clusterconsensus.client.connector import ConnectError, Connector, NetworkConnector
from clusterconsensus.errors import TransportError
from clusterconsensus.transport.address import format_address, parse_address
from clusterconsensus.transport.resolver import REFRESH_SECONDS, Addresses, SocketAddress
from clusterconsensus.util.clock import duration_clock

RETRY_SECONDS = 0.5
"""The shortest interval between the lookups that failures cause."""
MAX_AGE_SECONDS = 30.0
"""After this long, a call has the names looked up again, without waiting for that."""
BRIEF_WAIT_SECONDS = 0.05
"""How long a call that leaves a member waits for the lookups in flight."""

_OR = " or "


def resolved_addresses(listed: str, found: Addresses) -> list[str]:
    """Return an address like ``name:port (ip:port)`` for each host that a lookup has found.

    ``listed`` is the name with its port, and ``found`` holds ``(family, socket address)`` pairs.
    DNS does not show which IPv4 and IPv6 addresses belong to one host, so they are paired in sorted
    order. The result is in the order of the lookup. A name with only one host is returned
    unchanged.
    """
    families = dict.fromkeys(family for family, _ in found)
    # Sort within each family, so that a name server that rotates its records changes no pair.
    by_family = [
        sorted((family, address) for family, address in found if family == wanted_family)
        for wanted_family in families
    ]
    # A host is a list with up to one address of each family. ``zip_longest`` pads with None.
    hosts = [sorted(filter(None, pair), key=found.index) for pair in zip_longest(*by_family)]
    if len(hosts) == 1:
        return [listed]
    hosts.sort(key=lambda host: found.index(host[0]))  # by where each first occurs in the lookup
    return [f"{listed} ({_OR.join(_text_of(each) for _, each in host)})" for host in hosts]


def _names_to_look_up(connector: Connector, addresses: Sequence[str]) -> list[str]:
    """Return each ``name:port`` among the addresses that DNS may resolve to several members.

    An address is either ``name:port``, or already resolved, as ``name:port (ip:port)``. A single
    resolved address means one particular member, so its name is left out.
    """
    counts = Counter(split_resolved(each)[0] for each in addresses)
    return [
        name
        for name, count in counts.items()
        if isinstance(connector, NetworkConnector)
        and (name in addresses or count > 1)  # not resolved yet, or resolved to several hosts
        and connector.has_name(name)  # a host name, as opposed to an IP address or a path
    ]


def split_resolved(address: str) -> tuple[str, Addresses]:
    """Split ``name:port (ip:port or ip:port)`` into the name and its numeric addresses.

    Any other address is returned unchanged, with no numeric ones.
    """
    listed, _, numeric = address.partition(" (")
    if not numeric.endswith(")"):
        return address, ()
    try:
        return listed, tuple(map(_parse_numeric, numeric[:-1].split(_OR)))
    except ValueError, TransportError:  # a socket's path, or an invalid address
        return address, ()


def _text_of(address: SocketAddress) -> str:
    scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
    return format_address(f"{address[0]}{scope}", address[1])


def _parse_numeric(text: str) -> tuple[socket.AddressFamily, SocketAddress]:
    scoped, port = parse_address(text)
    host, _, scope = scoped.partition("%")
    if ipaddress.ip_address(host).version == 4:
        return socket.AF_INET, (host, port)
    return socket.AF_INET6, (host, port, 0, int(scope or 0))


class Names:
    """Keeps a client's addresses in step with DNS. The owner must call ``aclose``.

    Arguments:
        addresses: The list to update in place. Resolved addresses in it are looked up again, unless
            there is only one of a name, which then means that particular member.
        on_changed: Called with the former addresses after each change.
        on_moved: Called with each address whose open connections may lead to a host that its name
            has lost.
    """

    def __init__(
        self,
        connector: Connector,
        addresses: list[str],
        on_changed: Callable[[Sequence[str]], None] = lambda former: None,
        on_moved: Callable[[str], None] = lambda address: None,
    ) -> None:
        self._connector = connector
        self._addresses = addresses
        """The owner's list of addresses, which lookups update in place."""
        self._on_changed = on_changed
        """Called with the former addresses after each such update."""
        self._on_moved = on_moved
        self._found: dict[str, Addresses] = {}
        """The result of each name's latest successful lookup."""
        self._names = _names_to_look_up(connector, addresses)
        """The listed addresses that have a host name to look up."""
        self._lookups: dict[str, asyncio.Task[None]] = {}
        """The latest lookup of each name."""
        self._retry_at = -math.inf
        """From when a failure may cause another lookup."""
        self._due_at = -math.inf
        """When the names must be looked up again."""
        self._clock: Callable[[], float] | None = None
        """A clock that any thread may read; None until the first lookup has been awaited."""

    def is_lookup_due(self) -> bool:
        """Return whether a call must await ``prepare``. Any thread may call this."""
        return bool(self._names) and (self._clock is None or self._clock() >= self._due_at)

    async def prepare(self, deadline: float) -> None:
        """Start the DNS lookups that are due before a call.

        Only the client's first calls wait for the result. Later ones use the known addresses while
        those are refreshed in the background.
        """
        self._start()
        if self._clock is None:
            # A slow lookup must not keep a call from the other listed addresses.
            max_wait_seconds = math.inf if len(self._addresses) == 1 else REFRESH_SECONDS
            await self._wait(deadline, max_wait_seconds)
            self._clock = duration_clock(asyncio.get_running_loop())
        self._due_at = self._clock() + MAX_AGE_SECONDS

    def on_failure(self) -> None:
        """Look up the names in the background, because a member may have been replaced."""
        if self._names and (now := asyncio.get_running_loop().time()) >= self._retry_at:
            self._retry_at = now + RETRY_SECONDS
            self._start()

    async def wait_briefly(self, deadline: float) -> None:
        """Let the lookups in flight end, so that the next attempt goes to a current address."""
        await self._wait(deadline, BRIEF_WAIT_SECONDS)

    async def refresh(self, deadline: float) -> None:
        """Look up the names, and wait briefly for the result."""
        self._start()
        await self._wait(deadline, 2 * REFRESH_SECONDS)

    async def aclose(self) -> None:
        """Stop the lookups, and start no others."""
        self._names = []
        if running := [each for each in self._lookups.values() if each.cancel()]:
            await asyncio.wait(running)

    def _start(self) -> None:
        for name in self._names:
            if name not in self._lookups or self._lookups[name].done():
                lookup = asyncio.create_task(self._look_up(name), name=f"lookup of {name}")
                self._lookups[name] = lookup

    async def _wait(self, deadline: float, seconds: float) -> None:
        """Wait for the lookups, and leave at least half of the time to the call's attempts."""
        if self._lookups:
            left = deadline - asyncio.get_running_loop().time()
            await asyncio.wait(self._lookups.values(), timeout=min(seconds, left / 2))

    async def _look_up(self, name: str) -> None:
        """Resolve one name and update its addresses, unless the lookup fails."""
        assert isinstance(self._connector, NetworkConnector)
        try:
            found = await self._connector.look_up(name)
        except ConnectError:  # an attempt at the name reports it
            return
        former = self._addresses.copy()
        has_lost_host = not set(found).issuperset(self._found.get(name, ()))
        self._found[name] = found
        self._replace(name, resolved_addresses(name, found))
        for address in former:
            # A name with one host is its own address, wherever that host is.
            if address not in self._addresses or (address == name and has_lost_host):
                self._connector.retire(address)
                self._on_moved(address)

    def _replace(self, name: str, found: Sequence[str]) -> None:
        """Replace the addresses of a name with those that a lookup has found.

        The known addresses keep their order, and new ones take the places of those that have gone.
        Any further ones go to the end of the list. They may all lead to the same frozen host, so
        the client should try the other listed names first.
        """
        new = [each for each in found if each not in self._addresses]
        updated = []
        for address in self._addresses:
            # Keep an address that was found again, or that belongs to another name.
            if address in found or split_resolved(address)[0] != name:
                updated.append(address)
            elif new:  # this one has gone, so a new one takes its place
                updated.append(new.pop(0))
        if (former := self._addresses.copy()) != updated + new:
            self._addresses[:] = updated + new
            self._on_changed(former)
