"""The network between simulated machines, and an implementation of ``Transport`` on it.

Each message is one frame of the real TCP wire format, and the receiver uses the real parser. Each
ordered pair of machines has at most one connection, opened on first use. A connection preserves
order unless a fault reorders it, and delivers only to the process that accepted it. When it breaks,
frames in flight are lost and the sender's participants are notified.

The fault injector sets plain attributes: the fractions of frames that are lost, duplicated,
reordered, corrupted or delayed, the links that are cut, and the message types that are dropped.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import itemgetter
from random import Random
from typing import Protocol

from clusterconsensus.consensus import messages
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import TransportError
from clusterconsensus.simulation.world.loop import SimulatedLoop, World
from clusterconsensus.simulation.world.wire_formats import Check
from clusterconsensus.transport.base import Receiver
from clusterconsensus.transport.frames import (
    Frame,
    FrameError,
    FrameParser,
    encode_frame,
    preamble,
)

MAX_MESSAGE_BYTES = 64 * 1024 * 1024
KEPT_FOR_REPLAY = 64
"""The number of old frames kept for ``replay``."""

KINDS: dict[int, str] = {
    int(kind.__struct_config__.tag or 0): kind.__name__ for kind in messages.Message.__args__
}
"""Message type names by wire tag."""

LONG_ARRAY = b"\xdc"
"""Begins a MessagePack array of 16 or more items, whose length follows in two bytes."""

KEEP_EVERY = 4
"""One message in this many replaces one of those kept for ``replay``."""


def kind_of(content: bytes) -> str:
    """Return the type name of an encoded message, or "?" if its tag is unknown."""
    at = 2 + int.from_bytes(content[:2], "big")
    at += 3 if content[at : at + 1] == LONG_ARRAY else 1
    return KINDS.get(content[at] if at < len(content) else -1, "?")


class Watcher(Protocol):
    """An observer of network traffic, for traces and diagrams."""

    def on_sent(self, source: str, target: str, content: bytes, repeated: bool) -> int:
        """Record that a frame was sent, and return a number that identifies it."""
        ...

    def on_fate(self, number: int, source: str, target: str, fate: str, frame: bytes) -> None:
        """Record a frame's fate: ``delivered``, or the reason why it was not."""
        ...


class SimulatedTransport:
    """The ``Transport`` of one simulated process. Create it with ``Network.transport``."""

    max_message_bytes = MAX_MESSAGE_BYTES

    def __init__(self, network: Network, loop: SimulatedLoop, address: str) -> None:
        self.network = network
        self.loop = loop
        self.address = address
        self.host = network.host_of(address)
        self.receivers: dict[str, Receiver] = {}
        self.counts: Counter[str] = Counter()
        self.links: dict[str, Link] = {}

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        if cluster in self.receivers:
            raise TransportError(f"cluster {cluster!r} is already attached")
        if member.address != self.address:
            raise TransportError(f"{member.address} is not this machine's address {self.address}")
        if not self.receivers:
            self.network.listen(self)
        self.receivers[cluster] = receiver

    async def detach(self, cluster: str) -> None:
        self.receivers.pop(cluster, None)
        if not self.receivers:
            self.network.hang_up(self, told=True)

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        content = b"".join(parts)
        if len(content) > self.max_message_bytes:
            self.counts["dropped_too_large"] += 1
            return
        self.counts["messages_sent"] += 1
        self.network.send(self, cluster, to, content)

    def statistics(self) -> dict[str, int]:
        return dict(self.counts)


class Link:
    """One connection, from one process to another, with a channel for each cluster."""

    __slots__ = ("arrives_at", "broken", "clusters", "hosts", "parser", "source", "target", "to")

    def __init__(
        self, source: SimulatedTransport, target: SimulatedTransport | None, to: Member
    ) -> None:
        self.source = source
        self.target = target
        self.to = to
        self.hosts = (source.host, source.network.host_of(to.address))
        """The machines at both ends."""
        self.clusters: list[str] = []
        """The clusters that have used this connection. The first has channel 1."""
        self.broken = target is None
        self.arrives_at = 0.0
        self.parser = FrameParser(MAX_MESSAGE_BYTES)
        head = preamble()
        self.parser.buffer()[: len(head)] = head
        self.parser.advance(len(head))

    def channel(self, cluster: str) -> int:
        """Return a cluster's channel number, assigning one if needed."""
        if cluster not in self.clusters:
            self.clusters.append(cluster)
        return self.clusters.index(cluster) + 1


def _feed(parser: FrameParser, frame: bytes) -> list[Frame]:
    """Feed bytes to a parser as a socket would, and return the complete frames."""
    found: list[Frame] = []
    rest = memoryview(frame)
    while rest:
        room = parser.buffer()
        count = min(len(room), len(rest))
        room[:count] = rest[:count]
        found += parser.advance(count)
        rest = rest[count:]
    return found


class Network:
    """A simulated network with configurable faults.

    Arguments:
        world: The world that schedules deliveries.
        chance: The random generator for delays and faults.
        watcher: The observer of every frame.

    Attributes:
        delay_seconds: The minimum latency of a frame.
        jitter_seconds: The maximum of a uniformly distributed extra latency.
        late: The fraction of frames that take up to ``late_seconds`` longer.
        loss, repeat, overtake, garble: The fractions of frames that are lost, duplicated, reordered
            and corrupted, from 0 to 1.
        cuts: Pairs of source and target machine whose traffic is dropped.
        slow: Extra latency in seconds, by pair of source and target machine.
        blocked_kinds: Message types that are dropped.
        filter: An optional function of source, target and content that returns True to drop a
            frame.
        check: An optional round-trip check for each message. An exception fails the simulation.
    """

    def __init__(self, world: World, chance: Random, watcher: Watcher) -> None:
        self._world = world
        self._rng = chance
        self._watcher = watcher
        self._listening: dict[str, SimulatedTransport] = {}
        self._old: list[tuple[Link, int, bytes]] = []
        """A sample of earlier messages, for ``replay``."""
        self._old_submits: list[tuple[Link, int, bytes]] = []
        """A separate sample of Submit messages, whose duplicates are most dangerous."""
        self._seen = 0
        self.machines_off: set[str] = set()
        """The powered-off machines. Connections to them hang instead of being refused."""
        self.hosts: dict[str, str] = {}
        """The machine that last used each address. By default it is named like the address."""
        self.delay_seconds = 0.0002
        self.jitter_seconds = 0.0008
        self.late = 0.0
        self.late_seconds = 0.0
        self.loss = 0.0
        self.repeat = 0.0
        self.overtake = 0.0
        self.garble = 0.0
        self.cuts: set[tuple[str, str]] = set()
        self.slow: dict[tuple[str, str], float] = {}
        self.blocked_kinds: set[str] = set()
        self.filter: Callable[[str, str, bytes], bool] | None = None
        self.check: Check | None = None
        self.counts: Counter[str] = Counter()

    def transport(self, loop: SimulatedLoop, address: str) -> SimulatedTransport:
        """Create a transport for one process at an address."""
        return SimulatedTransport(self, loop, address)

    def host_of(self, address: str) -> str:
        """Return the machine that an address leads to."""
        return self.hosts.get(address, address)

    # -- connections

    def listen(self, transport: SimulatedTransport) -> None:
        """Start accepting connections for a process.

        Raises:
            TransportError: the address is in use.
        """
        if transport.address in self._listening:
            raise TransportError(f"cannot listen on {transport.address}: address already in use")
        self._listening[transport.address] = transport

    def hang_up(self, transport: SimulatedTransport, *, told: bool) -> None:
        """Break all connections of a process. With ``told``, its peers get a reset, as after a
        kill. Without it they notice nothing, as after a power failure.
        """
        if self._listening.get(transport.address) is transport:
            del self._listening[transport.address]
        for source in list(self._listening.values()):
            link = source.links.get(transport.address)
            if link is not None and link.target is transport:
                link.broken = True
                if told:
                    self._report_broken(link)
        for link in transport.links.values():
            link.broken = True
        transport.links.clear()

    def break_link(self, source: str, target: str) -> None:
        """Reset the connections from one machine to another."""
        for transport in self._listening.values():
            for link in list(transport.links.values()):
                if link.hosts == (source, target):
                    self._break(link)

    def _report_broken(self, link: Link) -> None:
        source = link.source
        if source.links.get(link.to.address) is link:
            del source.links[link.to.address]
        if link.hosts[::-1] in self.cuts:
            return  # the reset is dropped too
        delay = self.delay_seconds + self._rng.random() * self.jitter_seconds
        self._world.schedule(source.loop, self._world.now + delay, self._disconnected, (link,))

    def _disconnected(self, link: Link) -> None:
        for receiver in list(link.source.receivers.values()):
            receiver.disconnected(link.to)

    # -- frames

    def send(self, source: SimulatedTransport, cluster: str, to: Member, content: bytes) -> None:
        """Send a message, subject to the current faults."""
        if self.check is not None:
            try:
                self.check(content)
            except Exception as error:
                self._world.fail(error)
        link = source.links.get(to.address)
        if link is not None and link.broken:
            # The peer lost power, so no reset was sent. It sends one once it is back.
            if to.address in self._listening:
                self._report_broken(link)
        elif link is None:
            target = self._listening.get(to.address)
            link = Link(source, target, to)
            if target is not None:
                source.links[to.address] = link
            elif link.hosts[1] not in self.machines_off and link.hosts not in self.cuts:
                self._report_broken(link)  # refused
        channel = link.channel(cluster)
        repeated = self.repeat > 0.0 and self._rng.random() < self.repeat
        for again in range(2 if repeated else 1):
            number = self._watcher.on_sent(*link.hosts, content, again > 0)
            fate = self._lost(link, content)
            if fate:
                self.counts[fate] += 1
                self._watcher.on_fate(number, *link.hosts, fate, content)
            else:
                self._travel(link, channel, content, number)

    def _lost(self, link: Link, content: bytes) -> str:
        pair = link.hosts
        if link.broken:
            return "refused"
        if pair in self.cuts:
            return "cut"
        if self.loss > 0.0 and self._rng.random() < self.loss:
            return "lost"
        if self.blocked_kinds and kind_of(content) in self.blocked_kinds:
            return "blocked"
        if self.filter is not None and self.filter(*pair, content):
            return "filtered"
        return ""

    def _travel(self, link: Link, channel: int, content: bytes, number: int) -> None:
        rng = self._rng
        frame = encode_frame(channel, (content,))
        when = self._world.now + self.delay_seconds + rng.random() * self.jitter_seconds
        if self.slow:
            when += self.slow.get(link.hosts, 0.0)
        if self.late > 0.0 and rng.random() < self.late:
            when += rng.random() ** 3 * self.late_seconds
        if self.overtake > 0.0 and rng.random() < self.overtake:
            when += rng.random() * 20 * self.jitter_seconds
        else:
            when = link.arrives_at = max(when, link.arrives_at)
        if self.garble > 0.0 and rng.random() < self.garble:
            frame = self._garbled(frame)
        self._seen += 1
        if self._seen % KEEP_EVERY == 0 or len(self._old) < KEPT_FOR_REPLAY:
            old = self._old_submits if kind_of(content) == "Submit" else self._old
            if len(old) < KEPT_FOR_REPLAY:
                old.append((link, channel, content))
            else:
                old[rng.randrange(KEPT_FOR_REPLAY)] = (link, channel, content)
        target = link.target
        assert target is not None
        self._world.schedule(target.loop, when, self._arrive, (link, frame, number))

    def _garbled(self, frame: bytes) -> bytes:
        damaged = bytearray(frame)
        if self._rng.random() < 0.3:
            return bytes(damaged[: self._rng.randrange(len(damaged))])  # reset inside a frame
        damaged[self._rng.randrange(len(damaged))] ^= 1 << self._rng.randrange(8)
        return bytes(damaged)

    def _arrive(self, link: Link, frame: bytes, number: int) -> None:
        source, target = link.hosts
        if link.broken or (source, target) in self.cuts:
            fate = "reset" if link.broken else "cut"
            self.counts[fate] += 1
            self._watcher.on_fate(number, source, target, fate, frame)
            return
        parser = link.parser
        contents: Sequence[Frame]
        try:
            contents = _feed(parser, frame)
        except FrameError as error:
            contents = error.frames
            self._break(link)
        if not contents:
            self.counts["garbled"] += 1
            self._watcher.on_fate(number, source, target, "garbled", frame)
            self._break(link)
            return
        self._watcher.on_fate(number, source, target, "delivered", frame)
        self.deliver(link, contents)

    def _break(self, link: Link) -> None:
        if not link.broken:
            link.broken = True
            self._report_broken(link)

    def deliver(self, link: Link, contents: Sequence[Frame]) -> None:
        """Pass messages to the receivers of their clusters."""
        target = link.target
        if target is None:
            return
        target.counts["messages_received"] += len(contents)
        for channel, together in groupby(contents, itemgetter(0)):
            receiver = target.receivers.get(link.clusters[channel - 1])
            if receiver is not None:
                receiver.receive([content for _, content in together])

    # -- fault injection

    def heal(self) -> None:
        """End all network faults, and reset connections that are blocked by a delayed frame."""
        self.loss = self.repeat = self.overtake = self.garble = self.late = 0.0
        self.delay_seconds, self.jitter_seconds = 0.0002, 0.0008
        self.blocked_kinds.clear()
        self.filter = None
        self.cuts.clear()
        self.slow.clear()
        for source in list(self._listening.values()):
            for link in list(source.links.values()):
                if link.arrives_at > self._world.now + 0.1 and not link.broken:
                    self._break(link)

    def replay(self) -> bool:
        """Deliver an old message again to the same process. Return False if there is none."""
        alive = [
            (link, channel, content)
            for link, channel, content in (*self._old, *self._old_submits)
            if link.target is not None and self._listening.get(link.to.address) is link.target
        ]
        if not alive:
            return False
        link, channel, content = alive[self._rng.randrange(len(alive))]
        target = link.target
        assert target is not None
        number = self._watcher.on_sent(*link.hosts, content, True)
        self._world.schedule(
            target.loop, self._world.now, self._again, (link, (channel, content), number)
        )
        return True

    def _again(self, link: Link, frame: Frame, number: int) -> None:
        source, target = link.hosts
        self._watcher.on_fate(number, source, target, "delivered", frame[1])
        self.deliver(link, [frame])

    def misdeliver(self) -> bool:
        """Deliver an old message to a random machine. Return False if there is none."""
        addresses = sorted(self._listening)
        if not self._old or not addresses:
            return False
        link, channel, content = self._old[self._rng.randrange(len(self._old))]
        target = self._listening[addresses[self._rng.randrange(len(addresses))]]
        wrong = Link(link.source, target, link.to)
        wrong.clusters = link.clusters
        self._world.schedule(
            target.loop, self._world.now, self.deliver, (wrong, [(channel, content)])
        )
        return True
