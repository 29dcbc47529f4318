"""The conformance suite for transports.

The checks create instances of your transport and expose them to network and peer failures. A
transport may lose, duplicate and reorder messages, so the checks retransmit. Each check's docstring
states its requirement.

See ``transport.base`` for the contract, and ``docs/reference/extending.md`` for how to write one.
"""

import asyncio
import os
import tracemalloc
import unittest
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import TransportError
from clusterconsensus.settings import KIB, MIB
from clusterconsensus.testing.cluster import live_through_a_failover
from clusterconsensus.testing.harness import SHOP, SHOQ, HarnessEndpoint, TransportHarness
from clusterconsensus.testing.messages import AGAIN_SECONDS, SMALLEST_BYTES, Recorder, until
from clusterconsensus.testing.suite import ConformanceError, require


class TransportSuite(TransportHarness):
    """Conformance checks for a ``Transport``. Subclass it and implement ``make``::

        class TestMine(TransportSuite):
            def make(self, address, member_id):
                return MyTransport(address)

    Define the subclass at module level, with picklable attributes, because part of the suite runs
    in a subprocess.

    Attributes:
        authenticates: Whether the transport authenticates senders (``Receiver.receive``). If so,
            ``make`` must return a transport with credentials for ``member_id`` only.
        max_waiting_bytes: The most that the transport may buffer for one unresponsive peer (64
            MiB).
        news_seconds: The time within which the transport must report a killed peer (5 s).
        silence_seconds: How long a check verifies that a suspended peer is not reported (0.5 s).
        patience_seconds: The timeout for everything else (20 s).
    """

    def test_messages_of_every_size_arrive_whole(self) -> None:
        """Each message up to ``max_message_bytes`` must be delivered intact as one ``bytes``
        object, regardless of how many parts were passed to ``send``.
        """

        async def main() -> None:
            async with self.ends("ab") as (a, b):
                largest = a.transport.max_message_bytes
                edges = (8 * KIB, 16 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB)
                sizes = [edge + more for edge in edges for more in (-1, 0, 1)]
                for size in (SMALLEST_BYTES, *(size for size in sizes if size < largest), largest):
                    await self.deliver(a, b, size)
                await self.deliver(b, a)

        self._try(main())

    def test_what_is_too_large_is_dropped(self) -> None:
        """A message above ``max_message_bytes`` must be dropped without affecting later ones."""

        async def main() -> None:
            async with self.ends("ab") as (a, b):
                await self.deliver(a, b)
                message = a.send(b.member, a.transport.max_message_bytes + 1)
                await self.deliver(a, b)
                require(message not in b[SHOP].messages, "a message above the limit was delivered")

        self._try(main())

    def test_clusters_are_kept_apart(self) -> None:
        """The transport must serve several clusters at once, deliver each message only to its own
        cluster, and drop messages for unattached clusters.
        """

        async def main() -> None:
            async with self.ends("ab") as (a, b):
                for end in (a, b):
                    await end.attach(SHOQ)
                for cluster in (SHOP, SHOQ) * 2:
                    await self.deliver(a, b, cluster=cluster)
                    await self.deliver(b, a, cluster=cluster)
                await b.detach(SHOQ)
                a.send(b.member, cluster=SHOQ)
                await self.deliver(a, b)
                await self.deliver(b, a)
                await b.attach(SHOQ)
                await self.deliver(a, b, cluster=SHOQ)

        self._try(main())

    def test_damaged_bytes_are_never_believed(self) -> None:
        """The transport must detect corruption, drop the message or the connection, and then resume
        delivery. TCP's own checksum is not enough.
        """

        async def main() -> None:
            address = self.address()
            async with (
                self.damaging_way(address) as proxy,
                self.end("a") as a,
                self.end("b", address=address, reached_at=proxy.address) as b,
            ):
                await a.attach(SHOQ)
                await b.attach(SHOQ)
                deadline = asyncio.get_running_loop().time() + self.patience_seconds
                while not proxy.is_harmless:
                    for size in (SMALLEST_BYTES, 3 * KIB, 20 * KIB):
                        for cluster in (SHOP, SHOQ):
                            a.send(b.member, size, cluster)
                            b[cluster].check()
                    await asyncio.sleep(0.01)
                    require(
                        asyncio.get_running_loop().time() < deadline,
                        "the transport stopped sending after data was corrupted",
                    )
                for cluster in (SHOP, SHOQ):
                    await self.deliver(a, b, cluster=cluster)

        self._try(main())

    def test_sending_never_raises_or_blocks(self) -> None:
        """``send`` must never block or raise, whatever the recipient's address or state. It must
        drop and count undeliverable messages. A peer that does not read must not delay others.
        """

        async def main() -> None:
            nowhere = [Member("x", address) for address in ("", "nonsense", "127.0.0.1:0", "::1:7")]
            early = self.make(self.address(), "a")
            post = self.post.write(SHOP, Member("a", "early"), nowhere[0])
            Recorder(self.post, SHOP, self.authenticates).send(early, nowhere[0], post)
            async with self.ends("ab") as (a, b):
                with self.silent_address() as silent:
                    deaf = Member("c", silent)
                    for _ in range(20):
                        a.send(deaf, min(MIB, a.transport.max_message_bytes))
                        await asyncio.sleep(0)
                    for member in (*nowhere, Member("d", self.address())):
                        a.send(member)
                    Recorder(self.post, SHOQ, False).send(a.transport, b.member, post)
                    await self.deliver(a, b)
                    require(a.transport.statistics(), "statistics() returned no counters")
                    await a.detach()
                a.send(b.member)

        self._try(main())

    def test_what_waits_is_bounded(self) -> None:
        """The transport must buffer at most ``max_waiting_bytes`` for an unresponsive peer and drop
        the rest, because the peer may never return.
        """

        async def main() -> None:
            was_tracing = tracemalloc.is_tracing()
            tracemalloc.start()
            try:
                async with self.end("a") as a:
                    with self.silent_address() as silent:
                        await self._pile_up(a, Member("b", self.address()), "is gone")
                        await self._pile_up(a, Member("c", silent), "reads nothing")
                        await a.detach()
            finally:
                if not was_tracing:
                    tracemalloc.stop()

        self._try(main())

    async def _pile_up(self, a: HarnessEndpoint, peer: Member, what: str) -> None:
        """Send twice the buffer limit, and check that memory use stays within the limit."""
        size = min(256 * KIB, a.transport.max_message_bytes)
        parts = self.post.write(SHOP, a.member, peer, size)
        before = tracemalloc.get_traced_memory()[0]
        for _ in range(2 * self.max_waiting_bytes // size + 16):
            copy = tuple(bytes(bytearray(part)) for part in parts)
            a[SHOP].send(a.transport, peer, copy)
            await asyncio.sleep(0)
        kept = tracemalloc.get_traced_memory()[0] - before
        require(
            kept <= self.max_waiting_bytes + 2 * size,
            f"{kept} bytes are kept for a peer that {what}",
        )

    def test_only_the_end_of_a_process_is_news(self) -> None:
        """The transport must call ``disconnected`` promptly when a peer's process exits, even if
        nothing is being sent, so that a new master can be elected immediately. A reset or closed
        connection shows the exit. It must not report an idle, slow or suspended peer, because
        that would depose a live master.
        """

        async def main() -> None:
            async with self.ends("ac") as (a, c), self._beside(a) as (b, process):
                await self.deliver(a, c)
                await self.deliver(c, a)
                process.stop()
                for _ in range(10):
                    a.send(b)
                    await asyncio.sleep(self.silence_seconds / 10)
                require(
                    not a[SHOP].lost,
                    f"{a[SHOP].lost} was reported as disconnected, but no process had exited",
                )
                process.go_on()
                await self._ask(a, b)
                process.kill()
                await until(
                    lambda: a[SHOP].lost,
                    self.news_seconds,
                    f"the killed process of {b} was not reported",
                )
                await self.deliver(a, c)
                require(set(a[SHOP].lost) == {b}, f"{set(a[SHOP].lost)} was reported, not {b}")

        self._try(main())

    def test_a_member_that_comes_back_is_reached(self) -> None:
        """The transport must reconnect soon after a peer restarts: its backoff must be bounded."""

        async def main() -> None:
            async with self.end("a") as a:
                address = self.address()
                for _ in range(3):
                    a.send(Member("b", address))
                    async with self.end("b", address=address) as b:
                        await self.deliver(a, b)
                        await self.deliver(b, a)

        self._try(main())

    def test_detaching_leaves_nothing(self) -> None:
        """After the last ``detach``, the transport must have no tasks or open descriptors, deliver
        nothing, and be reusable. ``detach`` must be idempotent and take a bounded time, regardless
        of the peers.
        """

        async def main() -> None:
            gone = Member("c", self.address())
            open_before: set[int] = set()
            async with self.ends("ab") as (a, b):
                for cycle in range(4):
                    if cycle:
                        await a.attach()
                        await b.attach()
                    await self.deliver(a, b)
                    await self.deliver(b, a)
                    a.send(gone)
                    for end in (a, b):
                        await end.detach()
                        await end.detach()
                    self._require_no_tasks()
                    if cycle == 1:  # descriptors that a library keeps permanently are open by now
                        open_before = open_descriptors()
            await until(  # a library's threads may close their descriptors slightly later
                lambda: len(open_descriptors()) <= len(open_before),
                self.patience_seconds,
                "the descriptors of detached transports were not closed",
            )

        self._try(main())

    def test_what_cannot_be_attached_is_an_error(self) -> None:
        """``attach`` must raise ``TransportError`` if the cluster is already attached or listening
        fails.
        """

        async def main() -> None:
            async with self.end("a") as a:
                with suppress(TransportError):
                    await a.transport.attach(SHOP, a.member, a[SHOP])
                    raise ConformanceError("a cluster was attached twice")
                second = self.make(a.member.address, "a")
                with suppress(TransportError):
                    await second.attach(SHOP, a.member, a[SHOP])
                    await second.detach(SHOP)
                    raise ConformanceError(f"{a.member.address} was listened on twice")
                await second.detach(SHOP)

        self._try(main())

    def test_nobody_speaks_for_another(self) -> None:
        """An authenticating transport must drop an impostor's messages or report the real
        sender.
        """
        if not self.authenticates:
            raise unittest.SkipTest("this transport does not authenticate senders")

        async def main() -> None:
            async with self.ends("ab") as (a, b), self.end("a", speaker="c") as impostor:
                await self.deliver(a, b)
                for _ in range(20):
                    impostor.send(b.member)  # if it is delivered, its sender must be "c"
                    await asyncio.sleep(AGAIN_SECONDS)
                await self.deliver(a, b)

        self._try(main())

    def test_a_cluster_lives_on_it(self) -> None:
        """A real three-member cluster must survive the loss of its master on this transport."""

        async def main() -> None:
            members = [Member(name, self.address()) for name in "abc"]
            with TemporaryDirectory(prefix="clusterconsensus-") as directory:
                async with asyncio.timeout(4 * self.patience_seconds):
                    await live_through_a_failover(members, self.make, Path(directory))

        self._try(main())


def open_descriptors() -> set[int]:
    """Return this process's open file descriptors; without ``/proc``, those below 4,096."""
    try:
        return set(map(int, os.listdir("/proc/self/fd")))
    except OSError:
        return set(filter(os.path.exists, range(4096)))
