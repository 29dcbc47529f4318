"""The harness for transport checks, which creates, connects and cleans up test members.

``TransportSuite`` adds the checks to it.
"""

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
from functools import partial
from operator import methodcaller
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
"""How long a check waits at its end, to catch late deliveries and let sockets close."""
THREAD = "clusterconsensus-testing"
"""The name of the thread that a check runs in."""


class HarnessEndpoint:
    """A test member with its own transport, attached to one or more clusters.

    Arguments:
        suite: Creates the transport.
        member: The member, with the address that its peers use.
        address: The listen address, if it differs from the member's address.
        speaker: The member id to authenticate as, if it differs from the member's id.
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
        """Detach a cluster. Any later callback counts as a violation."""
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
    """The base of ``TransportSuite``, with the hooks and helpers that its checks use."""

    authenticates = False
    max_waiting_bytes = 64 * MIB
    news_seconds = 5.0
    silence_seconds = 0.5
    patience_seconds = 20.0

    post: MessageFactory
    recorders: list[Recorder]

    def make(self, address: str, member_id: str) -> Transport:
        """Create the transport under test. It must listen on ``address`` once attached.

        Arguments:
            address: A local ``host:port``.
            member_id: The member id that the transport authenticates as.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement make()")

    # -- hooks to override for transports that do not use TCP

    def address(self) -> str:
        """Return a new, unused address."""
        return free_address()

    def damaging_way(self, target: str) -> AbstractAsyncContextManager[CorruptingProxy]:
        """Start a proxy that forwards to ``target`` and corrupts some of the data."""
        return damaging_way(target)

    def silent_address(self) -> AbstractContextManager[str]:
        """Provide an address that accepts connections but never reads from them."""
        return silent_address()

    def neighbour(
        self, own: Member, to: Member, cluster: str
    ) -> AbstractAsyncContextManager[PeerProcess]:
        """Start a member in a subprocess that replies to each message."""
        # A pickle of ``self.make`` would not load if that is a lambda, or has another name.
        make_transport = partial(methodcaller("make", own.address, own.id), self)
        return neighbour(make_transport, own, to, cluster)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run a check in an event loop on a separate thread, to detect a transport that blocks.

        Raises:
            ConformanceError: the event loop was blocked for ``patience_seconds``.
        """
        errors: list[BaseException] = []
        ticks = 0

        def beat() -> None:
            nonlocal ticks
            ticks += 1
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
            before = ticks
            thread.join(self.patience_seconds)
            if thread.is_alive() and ticks == before:
                frame = sys._current_frames().get(thread.ident or 0)
                stack = "".join(traceback.format_stack(frame)[-3:]) if frame else ""
                raise ConformanceError(f"the event loop is blocked:\n{stack}")
        if errors:
            raise errors[0]

    # -- helpers for the checks

    def _try(self, main: Coroutine[Any, Any, None]) -> None:
        self.post = MessageFactory()
        self.recorders = []
        self.run(self._to_its_end(main))
        gc.collect()  # raise warnings about leaked resources now, not in a later test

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
        """Yield one attached endpoint per character of ``names``, and detach them on exit."""
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(self.end(name)) for name in names]

    @asynccontextmanager
    async def end(
        self, name: str, *, address: str = "", reached_at: str = "", speaker: str = ""
    ) -> AsyncIterator[HarnessEndpoint]:
        """Yield a ``HarnessEndpoint`` attached to the cluster ``SHOP``, and detach it on exit."""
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
        """Send a message, and retransmit it until it arrives or ``patience_seconds`` have
        passed.
        """
        message = source.send(target.member, size, cluster)
        loop = asyncio.get_running_loop()
        began, pause = loop.time(), AGAIN_SECONDS
        again = began + pause
        while message not in target[cluster].messages:
            target[cluster].check()
            if loop.time() > again:
                require(
                    again < began + self.patience_seconds,
                    f"a message of {size} bytes has not arrived within {self.patience_seconds:g} "
                    "s, despite retries",
                )
                source[cluster].send(source.transport, target.member, (message,))
                pause *= 1.5
                again = loop.time() + pause
            await asyncio.sleep(0.001)

    @asynccontextmanager
    async def _beside(self, a: HarnessEndpoint) -> AsyncIterator[tuple[Member, PeerProcess]]:
        """Start a member in a subprocess, and yield once it has exchanged messages with ``a``."""
        b = Member("b", self.address())
        self.post.made.update(answers(SHOP, b, a.member).made)
        async with self.neighbour(b, a.member, SHOP) as process:
            await self._ask(a, b)
            yield b, process

    async def _ask(self, a: HarnessEndpoint, b: Member) -> None:
        """Send messages from ``a`` to ``b`` until a new reply arrives."""
        received = len(a[SHOP].messages)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.patience_seconds
        while len(a[SHOP].messages) == received:
            require(loop.time() < deadline, "timed out waiting for a reply from the subprocess")
            a.send(b)
            await asyncio.sleep(AGAIN_SECONDS)
