"""Group membership: the processes that are alive, each with data about itself."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from functools import partial
from types import TracebackType
from typing import Self

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.caller.arguments import Duration, lease_ttl, text_key
from clusterconsensus.store.caller.base import KeyStore
from clusterconsensus.store.caller.keeper import CLOSED
from clusterconsensus.store.caller.lease import Lease, patience_after
from clusterconsensus.store.model.atomic_operations import Applied, PutExpiring
from clusterconsensus.store.model.errors import CompactedError
from clusterconsensus.store.model.keys import Text, encoded, prefix_range
from clusterconsensus.store.model.operations import Range
from clusterconsensus.store.recipes.lease_guard import monitor_key, obtain
from clusterconsensus.store.recipes.resumable import Resumable

logger = logging.getLogger("clusterconsensus.store")


class Group:
    """A group of live processes. A process that dies leaves it after ``ttl`` seconds.

    ::

        async with store.group("workers").join("host-a", b"10.0.0.1:8000"):
            ...

        print(await store.group("workers").members())
    """

    def __init__(self, verbs: KeyStore, name: Text, ttl: Duration = 10.0) -> None:
        self._store = verbs
        self._prefix = b"group/" + encoded(name) + b"/"
        self._ttl = lease_ttl(ttl)

    @property
    def all_of_it(self) -> Range:
        """The range of the group's keys."""
        return prefix_range(self._prefix)

    def join(self, name: str, data: Text = b"") -> Presence:
        """Belong to the group for the duration of the block."""
        key = self._prefix + text_key("a member's name", name)
        return Presence(self._store, key, encoded(data), self._ttl)

    def _name(self, key: bytes) -> str:
        return key[len(self._prefix) :].decode(errors="backslashreplace")

    async def members(self) -> dict[str, bytes]:
        """Return the data of each member, by name."""
        found = await self._store.range(self._prefix)
        return {self._name(kv.key): kv.value for kv in found.kvs}

    def watch(self) -> Resumable[dict[str, bytes]]:
        """Yield the members now and after each change.

        After a cancelled read or an outage, the next read continues at the same position.
        """
        present: dict[str, bytes] = {}
        start = 0  # the next revision to report; 0 if the members must be read

        async def resume() -> AsyncGenerator[dict[str, bytes], None]:
            nonlocal present, start
            while True:
                if not start:
                    found = await self._store.range(self._prefix)
                    present = {self._name(kv.key): kv.value for kv in found.kvs}
                    start = found.revision + 1
                    yield dict(present)
                watch = self._store.watch(self._prefix, prefix=True, revision=start)
                try:
                    async for revision, events in watch:
                        start = revision + 1
                        for event in events:
                            if event.deleted:
                                present.pop(self._name(event.kv.key), None)
                            else:
                                present[self._name(event.kv.key)] = event.kv.value
                        yield dict(present)
                except CompactedError:
                    pass  # events were missed: read the members again
                finally:
                    await watch.aclose()
                start = 0

        return Resumable(resume)


class Presence:
    """A process's membership of a group.

    If it is lost, because the process was frozen or partitioned or its key was deleted, the process
    joins again as soon as it can. The object can be entered again after its block has ended.
    """

    _lease: Lease

    def __init__(self, store: KeyStore, key: bytes, data: bytes, ttl: float) -> None:
        self._store = store
        self._key = key
        self._data = data
        self._ttl = ttl
        self._is_in_use = False
        self._rejoining: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self._enter(None)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._leave()._end(patience_after(error))

    async def _enter(self, timeout: float | None) -> None:
        if self._is_in_use:
            raise RuntimeError("this object is already in use; create one for each member")
        self._is_in_use = True
        try:
            await self._join(timeout)
        except BaseException:
            self._is_in_use = False
            raise

    def _leave(self) -> Lease:
        """Stop rejoining, and return the lease, which the caller must end."""
        self._is_in_use = False
        if self._rejoining is not None:
            self._rejoining.cancel()
        return self._lease

    async def _join(self, timeout: float | None) -> None:
        self._lease = await obtain(self._store, self._ttl, partial(self._attempt, timeout))
        self._lease.on_lost(self._on_lost)

    async def _attempt(self, timeout: float | None, lease: Lease, id: int) -> Lease:
        put = PutExpiring(self._key, self._data, id, lease.ttl)
        result = await lease._request(lambda: self._store._atomic(put, Applied, timeout))
        await lease._granted(timeout)
        monitor_key(self._store, lease, self._key, result.revision)
        return lease

    def _on_lost(self) -> None:
        if self._lease._loss != CLOSED:
            self._rejoining = self._store.spawn(self._rejoin())

    async def _rejoin(self) -> None:
        self._lease._finish()
        while True:
            try:
                return await self._join(None)
            except ParticipantClosedError:
                if self._store._keeper.is_closing:
                    return None
            except ConsensusError as error:
                logger.debug("failed to rejoin as %r: %s", self._key, error)
            await asyncio.sleep(min(1.0, self._ttl / 10))
