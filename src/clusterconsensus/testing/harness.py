"""What each check of a transport stands on: members with a transport each, and ways between them.

``TransportSuite`` is this with the checks.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Coroutine
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
)
from typing import Any

from clusterconsensus.consensus.types import Member
from clusterconsensus.settings import MIB
from clusterconsensus.testing.messages import (
    AGAIN_SECONDS,
    SMALLEST_BYTES,
    MessageFactory,
    Recorder,
)
from clusterconsensus.testing.peer_process import PeerProcess, answers, neighbour
from clusterconsensus.testing.proxies import (
    CorruptingProxy,
    damaging_way,
    free_address,
    silent_address,
)
from clusterconsensus.testing.suite import ConformanceError, Suite, require
from clusterconsensus.transport.base import Transport

SHOP, SHOQ = "shop", "shoq"
"""Two clusters whose names differ in one bit."""
AFTERWARDS_SECONDS = 0.02
"""How long a check goes on to listen after the last detachment, and lets sockets close."""
THREAD = "clusterconsensus-testing"
"""The name of the thread that a check runs in."""


class HarnessEndpoint:
    """One transport with one member of one or more clusters, for a check.

    Arguments:
        suite: Makes the transport.
        member: As its peers know it.
        address: Where it listens, if not at the member's address.
        speaker: Whom the transport speaks for, if not for the member.
    """

    def __init__(
        self, suite: TransportHarness, member: Member, address: str = "", speaker: str = ""
    ) -> None:
        self.member = member
        self.speaker = speaker or member.id
        self.transport = suite.make(address or member.address, self.speaker)
        self.recorders: dict[str, Recorder] = {}
        self._suite = suite

    def __getitem__(self, cluster: str) -> Recorder:
        return self.recorders[cluster]

    async def attach(self, cluster: str = SHOP) -> None:
        """Attach a cluster, with a new recorder."""
        recorder = Recorder(self._suite.post, cluster, self._suite.authenticates)
        async with asyncio.timeout(self._suite.patience_seconds):
            await self.transport.attach(cluster, self.member, recorder)
        self.recorders[cluster] = recorder
        self._suite.recorders.append(recorder)

    async def detach(self, cluster: str = SHOP) -> None:
        """Detach a cluster; it may hear nothing any more."""
        async with asyncio.timeout(self._suite.patience_seconds):
            await self.transport.detach(cluster)
        self.recorders[cluster].is_attached = False

    def send(self, to: Member, size: int = SMALLEST_BYTES, cluster: str = SHOP) -> bytes:
        """Send one new message, and return it."""
        parts = self._suite.post.write(cluster, self.member, to, size)
        message = b"".join(parts)
        self._suite.post.made[message] = cluster, self.speaker
        self[cluster].send(self.transport, to, parts)
        return message


class TransportHarness(Suite):
    """Makes transports, lets them meet, and runs a check to its end. See ``TransportSuite``."""

    authenticates = False
    max_waiting_bytes = 64 * MIB
    news_seconds = 5.0
    silence_seconds = 0.5
    patience_seconds = 20.0

    post: MessageFactory
    recorders: list[Recorder]

    def make(self, address: str, member_id: str) -> Transport:
        """Make a transport that listens at an address once a cluster is attached.

        Arguments:
            address: ``host:port`` of this machine.
            member_id: The id of the member that it will speak for.
        """
        raise NotImplementedError(f"{type(self).__name__} does not say how a transport is made")

    # -- for transports that are not over TCP

    def address(self) -> str:
        """A new address that nobody uses."""
        return free_address()

    def damaging_way(self, target: str) -> AbstractAsyncContextManager[CorruptingProxy]:
        """A way to an address that damages some of what passes it."""
        return damaging_way(target)

    def silent_address(self) -> AbstractContextManager[str]:
        """An address whose owner takes connections, and reads nothing."""
        return silent_address()

    def neighbour(
        self, own: Member, to: Member, cluster: str
    ) -> AbstractAsyncContextManager[PeerProcess]:
        """A member in another process, which answers each message."""
        return neighbour(self, own, to, cluster)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run a check to its end, in an event loop in a thread of its own, so that a transport that
        blocks it is found out.

        Raises:
            ConformanceError: the event loop stood still for ``patience_seconds``.
        """
        errors: list[BaseException] = []
        turns = 0

        def beat() -> None:
            nonlocal turns
            turns += 1
            asyncio.get_running_loop().call_later(0.05, beat)

        async def watched() -> None:
            beat()
            await main

        def live() -> None:
            try:
                asyncio.run(watched())
            except BaseException as error:
                errors.append(error)

        thread = threading.Thread(target=live, name=THREAD, daemon=True)
        thread.start()
        while thread.is_alive():
            before = turns
            thread.join(self.patience_seconds)
            if thread.is_alive() and turns == before:
                frame = sys._current_frames().get(thread.ident or 0)
                stack = "".join(traceback.format_stack(frame)[-3:]) if frame else ""
                raise ConformanceError(f"the event loop is blocked:\n{stack}")
        if errors:
            raise errors[0]

    # -- what the checks share

    def _try(self, main: Coroutine[Any, Any, None]) -> None:
        self.post = MessageFactory()
        self.recorders = []
        self.run(self._to_its_end(main))
        gc.collect()  # what was left to the collector complains now, and not in another test

    async def _to_its_end(self, main: Coroutine[Any, Any, None]) -> None:
        try:
            await main
        finally:
            await asyncio.sleep(AFTERWARDS_SECONDS)
        for recorder in self.recorders:
            recorder.check()
        self._require_no_tasks()

    def _require_no_tasks(self) -> None:
        left = asyncio.all_tasks() - {asyncio.current_task()}
        require(not left, f"tasks are left after the last detach: {left}")

    @asynccontextmanager
    async def ends(self, names: str) -> AsyncIterator[list[HarnessEndpoint]]:
        """Transports of several members, each attached, and detached again afterwards."""
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(self.end(name)) for name in names]

    @asynccontextmanager
    async def end(
        self, name: str, *, address: str = "", reached_at: str = "", speaker: str = ""
    ) -> AsyncIterator[HarnessEndpoint]:
        """One transport with a member of ``SHOP``; see ``HarnessEndpoint``."""
        address = address or self.address()
        end = HarnessEndpoint(self, Member(name, reached_at or address), address, speaker)
        await end.attach()
        try:
            yield end
        finally:
            for cluster, recorder in end.recorders.items():
                if recorder.is_attached:
                    await end.detach(cluster)

    async def deliver(
        self,
        source: HarnessEndpoint,
        target: HarnessEndpoint,
        size: int = SMALLEST_BYTES,
        cluster: str = SHOP,
    ) -> None:
        """Send a message, again and again, until it is there."""
        message = source.send(target.member, size, cluster)
        loop = asyncio.get_running_loop()
        began, pause = loop.time(), AGAIN_SECONDS
        again = began + pause
        while message not in target[cluster].messages:
            target[cluster].check()
            if loop.time() > again:
                require(
                    again < began + self.patience_seconds,
                    f"a message of {size} bytes, sent again and again, has not arrived within "
                    f"{self.patience_seconds:g} s",
                )
                source[cluster].send(source.transport, target.member, (message,))
                pause *= 1.5
                again = loop.time() + pause
            await asyncio.sleep(0.001)

    @asynccontextmanager
    async def _beside(self, a: HarnessEndpoint) -> AsyncIterator[tuple[Member, PeerProcess]]:
        """A member in another process that has spoken with ``a``."""
        b = Member("b", self.address())
        self.post.made.update(answers(SHOP, b, a.member).made)
        async with self.neighbour(b, a.member, SHOP) as process:
            await self._ask(a, b)
            yield b, process

    async def _ask(self, a: HarnessEndpoint, b: Member) -> None:
        """Send until there is another answer."""
        heard = len(a[SHOP].messages)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.patience_seconds
        while len(a[SHOP].messages) == heard:
            require(loop.time() < deadline, "a member in another process does not answer")
            a.send(b)
            await asyncio.sleep(AGAIN_SECONDS)
