"""Who is there: each present process with something to say about itself, and gone when it is."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from types import TracebackType
from typing import TYPE_CHECKING, Self

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.errors import CompactedError, LeaseNotFoundError
from clusterconsensus.store.keys import Text, encoded, prefix_range
from clusterconsensus.store.lease import Lease
from clusterconsensus.store.operations import Range

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore


class Group:
    """
    ::

        async with store.group("workers").join("host-a", b"10.0.0.1:8000"):
            ...

        print(await store.group("workers").members())
    """

    def __init__(self, verbs: BaseStore, name: Text, ttl: float = 10.0) -> None:
        self._verbs = verbs
        self._prefix = b"group/" + encoded(name) + b"/"
        self._ttl = ttl

    @property
    def all_of_it(self) -> Range:
        """All keys of the group."""
        return prefix_range(self._prefix)

    def join(self, name: str, data: Text = b"") -> Presence:
        """Belong to the group for as long as the ``async with`` lasts."""
        return Presence(self._verbs, self._prefix + name.encode(), encoded(data), self._ttl)

    async def members(self) -> dict[str, bytes]:
        """The members by name, each with its data."""
        found = await self._verbs.range(self._prefix)
        return {kv.key[len(self._prefix) :].decode(): kv.value for kv in found.kvs}

    async def watch(self) -> AsyncGenerator[dict[str, bytes], None]:
        """The members, now and after each change."""
        while True:
            found = await self._verbs.range(self._prefix)
            present = {kv.key[len(self._prefix) :].decode(): kv.value for kv in found.kvs}
            yield dict(present)
            watch = self._verbs.watch(self._prefix, prefix=True, revision=found.revision + 1)
            try:
                async for _, events in watch:
                    for event in events:
                        name = event.kv.key[len(self._prefix) :].decode()
                        if event.deleted:
                            present.pop(name, None)
                        else:
                            present[name] = event.kv.value
                    yield dict(present)
            except CompactedError:
                pass  # a snapshot took the place of the history: look again
            finally:
                await watch.aclose()


class Presence:
    """Being in a group. Should the lease be lost, because the process was frozen or nobody could be
    reached for too long, it joins again as soon as it can."""

    def __init__(self, verbs: BaseStore, key: bytes, data: bytes, ttl: float) -> None:
        self._verbs = verbs
        self._key = key
        self._data = data
        self._ttl = ttl
        self._lease: Lease | None = None
        self._staying: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self._enter()
        self._staying = asyncio.create_task(self._stay())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._staying is not None:
            self._staying.cancel()
        if self._lease is not None:
            await self._lease.end()

    async def _enter(self) -> None:
        while True:
            lease = self._lease = Lease(self._verbs, self._ttl)
            await lease.start()
            try:
                await self._verbs.put(self._key, self._data, lease=lease)
            except LeaseNotFoundError:  # the process was frozen since: begin again
                self._verbs.spawn(lease.end())
            except BaseException:
                self._verbs.spawn(lease.end())
                raise
            else:
                return

    async def _stay(self) -> None:
        while True:
            assert self._lease is not None
            await self._lease.wait_lost()
            while not self._lease.alive:
                try:
                    await self._enter()
                except ConsensusError:
                    await asyncio.sleep(self._ttl / 10)
