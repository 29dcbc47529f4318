"""The conformance suite for transports: does yours carry a cluster?

Each check makes two or more of your transports and treats them as a network and other people do. A
transport may lose messages, repeat them and change their order, so a check sends what has not
arrived again; what it may never do is written at each check.

See ``transport.base`` for the contract, and ``docs/extending.md`` for how to write one.
"""

from __future__ import annotations

import asyncio
import os
import tracemalloc
import unittest
from collections.abc import Iterable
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
    """Checks of a ``Transport``. Subclass it, and say how yours is made::

        class TestMine(TransportSuite):
            def make(self, address, member_id):
                return MyTransport(address)

    One part of the checks runs in another process, which gets the subclass by its name and the
    attributes of the instance by value: define the class at the top of a module.

    Attributes:
        authenticates: Whether your transport proves who speaks (``Receiver.receive``). If so,
            ``make`` gives each member a transport that speaks for ``member_id`` and no other.
        max_waiting_bytes: How much may wait for one peer that does not take it (64 MiB).
        news_seconds: How soon your transport hears that a process is gone (5 s).
        silence_seconds: How long a check watches a peer that says nothing (0.5 s).
        patience_seconds: How long a check waits for anything else (20 s).
    """

    def test_messages_of_every_size_arrive_whole(self) -> None:
        """Hand each message over whole, as one ``bytes``, whatever its size up to
        ``max_message_bytes`` and however many parts ``send`` was given."""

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
        """Drop a message above ``max_message_bytes`` whole, and carry the next one."""

        async def main() -> None:
            async with self.ends("ab") as (a, b):
                await self.deliver(a, b)
                message = a.send(b.member, a.transport.max_message_bytes + 1)
                await self.deliver(a, b)
                require(message not in b[SHOP].messages, "a message above the limit was delivered")

        self._try(main())

    def test_clusters_are_kept_apart(self) -> None:
        """Serve any number of clusters at once, and hand a message over to its own cluster only;
        what is for a cluster that is not attached is dropped."""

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
        """Check what arrives, with a checksum or better: what was damaged on the way is dropped, or
        the connection with it, and what comes after is carried again. TCP's own checksum does not
        suffice."""

        async def main() -> None:
            address = self.address()
            async with (
                self.damaging_way(address) as way,
                self.end("a") as a,
                self.end("b", address=address, reached_at=way.address) as b,
            ):
                await a.attach(SHOQ)
                await b.attach(SHOQ)
                deadline = asyncio.get_running_loop().time() + self.patience_seconds
                while not way.is_harmless:
                    for size in (SMALLEST_BYTES, 3 * KIB, 20 * KIB):
                        for cluster in (SHOP, SHOQ):
                            a.send(b.member, size, cluster)
                            b[cluster].check()
                    await asyncio.sleep(0.01)
                    require(
                        asyncio.get_running_loop().time() < deadline,
                        "after some bits were damaged nothing more is sent",
                    )
                for cluster in (SHOP, SHOQ):
                    await self.deliver(a, b, cluster=cluster)

        self._try(main())

    def test_sending_never_raises_or_blocks(self) -> None:
        """Let ``send`` return at once and raise nothing, whoever the message is for and whatever
        has become of him: drop what cannot be sent, and count it. One peer that does not read must
        not keep the others waiting."""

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
                    require(a.transport.statistics(), "statistics() tells nothing")
                    await a.detach()
                a.send(b.member)

        self._try(main())

    def test_what_waits_is_bounded(self) -> None:
        """Keep at most so much for a peer that does not take it (``max_waiting_bytes``) and drop
        the rest: a peer may stay away for ever."""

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
        """Send far more than may wait, and see how much more memory is in use."""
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
        """Call ``disconnected`` when a peer's process is gone, soon and without being asked to
        send: that its connections are reset or closed tells it (E13), and a new master can be
        elected at once. Do not call it for any other member, nor for one that is merely silent, be
        it idle, slow or stopped: that would unseat a master that lives."""

        async def main() -> None:
            async with self.ends("ac") as (a, c), self._beside(a) as (b, process):
                await self.deliver(a, c)
                await self.deliver(c, a)
                process.stop()
                for _ in range(10):
                    a.send(b)
                    await asyncio.sleep(self.silence_seconds / 10)
                require(not a[SHOP].lost, f"{a[SHOP].lost} was reported, and nobody was gone")
                process.go_on()
                await self._ask(a, b)
                process.kill()
                await until(
                    lambda: a[SHOP].lost,
                    self.news_seconds,
                    f"that the process of {b} was killed was not reported",
                )
                await self.deliver(a, c)
                require(set(a[SHOP].lost) == {b}, f"{set(a[SHOP].lost)} was reported, not {b}")

        self._try(main())

    def test_a_member_that_comes_back_is_reached(self) -> None:
        """Reach a peer again soon after it was away, at the same address: let the time between two
        tries have an end."""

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
        """After the last ``detach`` leave nothing running and nothing open, and deliver nothing;
        attach again whenever you are asked to. ``detach`` may be called twice, and lasts a bounded
        time, whatever the peers do."""

        async def main() -> None:
            gone = Member("c", self.address())
            open_before: set[int] = set()
            async with self.ends("ab") as (a, b):
                for turn in range(4):
                    if turn:
                        await a.attach()
                        await b.attach()
                    await self.deliver(a, b)
                    await self.deliver(b, a)
                    a.send(gone)
                    for end in (a, b):
                        await end.detach()
                        await end.detach()
                    self._require_no_tasks()
                    if turn == 1:  # what a library opens once and keeps is there by now
                        open_before = open_descriptors()
            await until(  # threads of a library's own may close theirs a little later
                lambda: len(open_descriptors()) <= len(open_before),
                self.patience_seconds,
                "the descriptors of two more lives of two transports were not closed",
            )

        self._try(main())

    def test_what_cannot_be_attached_is_an_error(self) -> None:
        """Raise ``TransportError`` for a cluster that is attached already, and for an address that
        cannot be listened on."""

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
        """Where a transport proves who speaks, drop what a member sends in another one's name."""
        if not self.authenticates:
            raise unittest.SkipTest("this transport does not prove who speaks")

        async def main() -> None:
            async with self.ends("ab") as (a, b), self.end("a", speaker="c") as impostor:
                await self.deliver(a, b)
                for _ in range(20):
                    impostor.send(b.member)  # if it arrives, then with the sender "c"
                    await asyncio.sleep(AGAIN_SECONDS)
                await self.deliver(a, b)

        self._try(main())

    def test_a_cluster_lives_on_it(self) -> None:
        """Carry a real cluster of three members through the loss of its master."""

        async def main() -> None:
            members = [Member(name, self.address()) for name in "abc"]
            with TemporaryDirectory(prefix="clusterconsensus-") as directory:
                async with asyncio.timeout(4 * self.patience_seconds):
                    await live_through_a_failover(members, self.make, Path(directory))

        self._try(main())


def open_descriptors() -> set[int]:
    """The sockets and files that this process has open; none where the system does not tell."""
    try:
        names: Iterable[str] = os.listdir("/proc/self/fd")
    except OSError:
        return set()
    return {int(name) for name in names}
