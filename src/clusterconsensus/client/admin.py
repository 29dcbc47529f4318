"""A client for admin listeners, used by the command line.

A frozen member accepts connections but never responds. Requests are therefore staggered: the next
address is tried while the earlier attempt is still pending.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, aclosing
from typing import Any, TypeVar
from urllib.parse import urlencode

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
"""Delay before the next address is tried in parallel."""
SILENT_SECONDS = KEEP_ALIVE_SECONDS + 1.0
"""A member whose event stream is silent for this long is considered frozen."""
SNAPSHOT_SECONDS = 600.0
"""Maximum time that a member may take to produce a snapshot."""
CHUNK_BYTES = 256 * 1024

AnswerT = TypeVar("AnswerT")
StreamEvent = tuple[str, dict[str, Any]]
"""The name and data of one stream event."""


class NoResponseError(Exception):
    """A listener failed to give a valid response."""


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
        """Return the cluster's name, requesting it from a listener if none was given.

        Raises:
            NotAppliedError: no listener responded.
            SettingsError: no name was given, and the listener does not serve exactly one cluster.
        """
        if self._cluster is None:
            found = await self._clusters()
            if len(found) != 1:
                names = ", ".join(found) or "none has started yet"
                raise SettingsError(f"select a cluster with --cluster: {names}")
            self._cluster = found[0]
        return self._cluster

    async def _clusters(self) -> list[str]:
        """Return the names of the clusters that the first responding listener serves."""

        async def ask(address: str) -> list[str]:
            try:
                async with self._session.get(self._url(address, "status")) as response:
                    content = await response.read()
                    if response.status == 200:
                        return [status["cluster"] for status in msgspec.json.decode(content)]
                    if response.status == 403:
                        raise DeniedError(msgspec.json.decode(content)["detail"])
                    raise NoResponseError(f"HTTP status {response.status}")
            except (aiohttp.ClientError, ConnectError, OSError, msgspec.MsgspecError) as error:
                raise NoResponseError(reason_of(error)) from error

        return await self._first(ask)

    async def get(self, path: str, query: Mapping[str, object], kind: type[AnswerT]) -> AnswerT:
        """Request JSON about the cluster from the first listener that can provide it.

        Raises:
            NotAppliedError: no listener provided it in time.
            ConsensusError: a listener rejected the request.
        """
        target = f"{path}?{urlencode({**query, 'cluster': await self.cluster()})}"

        async def ask(address: str) -> AnswerT:
            try:
                async with self._session.get(self._url(address, target)) as response:
                    content = await response.read()
                if response.status == 200:
                    return msgspec.json.decode(content, type=kind)
                if response.status == 404:
                    raise NoResponseError(f"this member's version has no /{path}; upgrade it")
                if response.content_type != "application/json":
                    raise NoResponseError(f"HTTP status {response.status}")
                refusal = calls.error(msgspec.json.decode(content, type=Failure))
            except (aiohttp.ClientError, ConnectError, OSError, msgspec.MsgspecError) as error:
                raise NoResponseError(reason_of(error)) from error
            if isinstance(refusal, (DeniedError, SettingsError)):
                raise refusal
            raise NoResponseError(str(refusal))

        return await self._first(ask)

    async def _first(self, ask: Callable[[str], Coroutine[Any, Any, AnswerT]]) -> AnswerT:
        """Return the first response. Later requests try that listener first and silent ones last.

        Raises:
            NotAppliedError: no listener responded in time.
            ConsensusError: raised by ``ask``.
        """
        reasons = dict.fromkeys(self.addresses, f"timed out after {duration(self._timeout)}")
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
        failures = self._describe_failures(
            [f"{address}: {reason}" for address, reason in reasons.items()]
        )
        raise NotAppliedError(f"no admin listener responded: {failures}")

    def _describe_failures(self, reasons: list[str]) -> str:
        """Join the failure reasons of all addresses, and mention an expired certificate."""
        return "; ".join(reasons) + ("" if self.tls is None else self.tls.expired())

    async def client(self, *addresses: str) -> Client:
        """Create a ``Client`` for the given addresses, or for all. Use it with ``async with``."""
        cluster, seconds = await self.cluster_and_timeout()
        return Client(addresses or self.addresses, cluster, tls=self.tls, timeout=seconds)

    async def cluster_and_timeout(self) -> tuple[str, float]:
        """Return the cluster's name and the seconds of the timeout that remain."""
        began = time.monotonic()
        cluster = await self.cluster()
        left = self._timeout - (time.monotonic() - began)
        return cluster, max(left, min(self._timeout, NEXT_SECONDS))

    async def snapshot(self) -> AsyncGenerator[bytes, None]:
        """Yield a fresh snapshot in chunks, from the first member that sends one.

        Raises:
            NotAppliedError: no member responded, or the connection broke; discard earlier chunks.
            ConsensusError: the member rejected the request.
        """
        # moves frozen members to the end, since the snapshot timeout is long
        await self._clusters()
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
                ) as response:
                    if response.status != 200:
                        raise calls.error(msgspec.json.decode(await response.read(), type=Failure))
                    async for chunk in response.content.iter_chunked(CHUNK_BYTES):
                        begun = True
                        yield chunk
                    return
            except (aiohttp.ClientError, ConnectError, OSError, msgspec.MsgspecError) as error:
                reasons.append(f"{address}: {reason_of(error)}")
                if begun:
                    break
        raise NotAppliedError(f"no snapshot was received: {self._describe_failures(reasons)}")

    async def watch(self) -> AsyncGenerator[StreamEvent]:
        """Yield the events of the first listener that responds, until its stream ends.

        Raises:
            NotAppliedError: no listener responded, or the stream timed out.
            ConsensusError: the listener rejected the request.
        """
        cluster = await self.cluster()
        async with AsyncExitStack() as streams:

            async def begin(address: str) -> tuple[str, AsyncGenerator[StreamEvent], StreamEvent]:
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
                raise NotAppliedError(f"the event stream of {address} timed out") from None
            except NoResponseError as error:
                raise NotAppliedError(f"{address}: {error}") from error

    async def _events(self, address: str, cluster: str) -> AsyncGenerator[StreamEvent]:
        """Yield the events of one listener."""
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
