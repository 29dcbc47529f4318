"""Finds an admin listener that answers, among those that a command line names.

A member that hangs takes connections and says nothing. So nobody waits for it alone: the next one
is asked as well.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import AsyncExitStack, aclosing
from typing import Any, TypeVar

import aiohttp
import msgspec

from clusterconsensus import calls
from clusterconsensus.calls import Failure
from clusterconsensus.client import Client
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.sse import FollowError, follow, reason_of, session_to_members
from clusterconsensus.errors import DeniedError, NotAppliedError, SettingsError
from clusterconsensus.runtime.logger import duration
from clusterconsensus.transport.http.paths import KEEP_ALIVE_SECONDS
from clusterconsensus.transport.tls import Tls

NEXT_SECONDS = 1.0
"""So long a listener may say nothing until the next one is asked as well."""
SILENT_SECONDS = KEEP_ALIVE_SECONDS + 1.0
"""A stream that tells nothing for this long has a member that hangs."""
SNAPSHOT_SECONDS = 600.0
"""How long a member may take until its snapshot is there."""
PIECE_BYTES = 256 * 1024

AnswerT = TypeVar("AnswerT")
Told = tuple[str, dict[str, Any]]
"""An event of a stream: its name and its content."""


class NoResponseError(Exception):
    """A listener does not answer as it should; the message says why."""


class AdminClient:
    """A client for the admin listeners of a cluster. Use it with ``async with``.

    Arguments:
        addresses: Addresses of admin listeners.
        cluster: The cluster's name; None selects the only cluster that the listener serves.
        tls: The client's TLS files, or None for plain HTTP.
        timeout: Seconds to wait for a response.

    Raises:
        TransportError: a TLS file is unusable.
    """

    def __init__(
        self, addresses: list[str], cluster: str | None, tls: Tls | None, timeout: float
    ) -> None:
        self.addresses = addresses
        self.tls = tls
        self._context = None if tls is None else tls.client_context()
        self._cluster = cluster
        self._timeout = timeout

    async def __aenter__(self) -> AdminClient:
        self._session = session_to_members(self.tls, self._context)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    def _url(self, address: str, path: str) -> str:
        return f"{'http' if self.tls is None else 'https'}://{address}/{path}"

    async def cluster(self) -> str:
        """The name of the cluster that is meant.

        Raises:
            NotAppliedError: nobody answers.
            SettingsError: there are several, and none was named.
        """
        if self._cluster is None:
            found = await self._clusters()
            if len(found) != 1:
                names = ", ".join(found) or "none has started yet"
                raise SettingsError(f"which cluster? Name it with --cluster: {names}")
            self._cluster = found[0]
        return self._cluster

    async def _clusters(self) -> list[str]:
        """The names of those that the first listener serves that answers."""

        async def ask(address: str) -> list[str]:
            try:
                async with self._session.get(self._url(address, "status")) as said:
                    content = await said.read()
                    if said.status == 200:
                        return [status["cluster"] for status in msgspec.json.decode(content)]
                    if said.status == 403:
                        raise DeniedError(msgspec.json.decode(content)["detail"])
                    raise NoResponseError(f"answered {said.status}")
            except (aiohttp.ClientError, ConnectError, OSError, msgspec.MsgspecError) as error:
                raise NoResponseError(reason_of(error)) from error

        return await self._first(ask)

    async def _first(self, ask: Callable[[str], Coroutine[Any, Any, AnswerT]]) -> AnswerT:
        """What the first listener says that answers. From then on it is asked first, and those that
        were silent last.

        Raises:
            NotAppliedError: nobody answers in time.
            ConsensusError: what ``ask`` raises, except an ``NoResponseError``.
        """
        reasons = dict.fromkeys(self.addresses, f"no answer in {duration(self._timeout)}")
        left = list(reasons)
        asked: dict[asyncio.Task[AnswerT], str] = {}
        try:
            async with asyncio.timeout(self._timeout):
                while left or asked:
                    if left:
                        address = left.pop(0)
                        asked[asyncio.create_task(ask(address))] = address
                    done, _ = await asyncio.wait(
                        asked,
                        timeout=NEXT_SECONDS if left else None,
                        return_when=asyncio.FIRST_COMPLETED,
                    )
                    for task in done:
                        address = asked.pop(task)
                        try:
                            answer = task.result()
                        except NoResponseError as error:
                            reasons[address] = str(error)
                        else:
                            silent = set(asked.values())
                            self.addresses.sort(key=lambda each: (each != address, each in silent))
                            return answer
        except TimeoutError:
            pass
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        told = self._told([f"{address}: {reason}" for address, reason in reasons.items()])
        raise NotAppliedError(f"no admin listener answers: {told}")

    def _told(self, reasons: list[str]) -> str:
        """Why nobody answers, by address."""
        return "; ".join(reasons) + ("" if self.tls is None else self.tls.expired())

    async def client(self, *addresses: str) -> Client:
        """What can ask the cluster for anything, or only those at some addresses; to be entered."""
        cluster, seconds = await self.cluster_and_timeout()
        return Client(addresses or self.addresses, cluster, tls=self.tls, timeout=seconds)

    async def cluster_and_timeout(self) -> tuple[str, float]:
        """The name of the cluster, and how many seconds are left to ask it."""
        began = time.monotonic()
        cluster = await self.cluster()
        left = self._timeout - (time.monotonic() - began)
        return cluster, max(left, min(self._timeout, NEXT_SECONDS))

    async def snapshot(self) -> AsyncGenerator[bytes, None]:
        """A fresh snapshot of the first member that gives one, in pieces.

        Raises:
            NotAppliedError: nobody answers, or the connection broke: what has come is of no use.
            ConsensusError: the member's own reason.
        """
        await self._clusters()  # whoever hangs is not asked first: a snapshot may take long
        asked = {"cluster": await self.cluster()}
        limits = aiohttp.ClientTimeout(
            total=None, sock_connect=self._timeout, sock_read=SNAPSHOT_SECONDS
        )
        reasons = []
        for address in self.addresses:
            begun = False
            try:
                async with self._session.get(
                    self._url(address, "snapshot"), params=asked, timeout=limits
                ) as said:
                    if said.status != 200:
                        raise calls.error(msgspec.json.decode(await said.read(), type=Failure))
                    async for piece in said.content.iter_chunked(PIECE_BYTES):
                        begun = True
                        yield piece
                    return
            except (aiohttp.ClientError, ConnectError, OSError, msgspec.MsgspecError) as error:
                reasons.append(f"{address}: {reason_of(error)}")
                if begun:
                    break
        raise NotAppliedError(f"no snapshot was received: {self._told(reasons)}")

    async def watch(self) -> AsyncGenerator[Told]:
        """What the first listener tells that answers, until it ends.

        Raises:
            NotAppliedError: nobody answers, or the one that did has fallen silent.
            ConsensusError: what is asked for is refused.
        """
        cluster = await self.cluster()
        async with AsyncExitStack() as streams:

            async def begin(address: str) -> tuple[str, AsyncGenerator[Told], Told]:
                events = self._events(address, cluster)
                await streams.enter_async_context(aclosing(events))
                async for event in events:
                    return address, events, event
                raise NoResponseError("the connection was closed")

            address, events, event = await self._first(begin)
            try:
                while True:
                    yield event
                    async with asyncio.timeout(SILENT_SECONDS):
                        event = await anext(events)
            except StopAsyncIteration:
                return
            except TimeoutError:
                raise NotAppliedError(f"{address} has fallen silent") from None
            except NoResponseError as error:
                raise NotAppliedError(f"{address}: {error}") from error

    async def _events(self, address: str, cluster: str) -> AsyncGenerator[Told]:
        """What one listener tells."""
        try:
            async for event in follow(
                self._session, self._url(address, "watch"), {"cluster": cluster}
            ):
                head, _, data = event.partition(b"\n")
                name = head.removeprefix(b"event: ").decode()
                yield name, msgspec.json.decode(data.removeprefix(b"data: "))
        except FollowError as error:
            if error.refusal is not None and not error.refusal.retryable:
                raise error.refusal from None
            raise NoResponseError(str(error)) from error
