"""A store for unit tests of applications."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import tempfile
import uuid
from collections.abc import Sequence
from typing import Literal

from clusterconsensus import sync
from clusterconsensus.consensus.types import Member
from clusterconsensus.settings import Settings
from clusterconsensus.store.embedded import Store
from clusterconsensus.store.member.housekeeping import HistoryRetention
from clusterconsensus.store.model.errors import LeaseNotFoundError
from clusterconsensus.store.model.keys import Text, encoded
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.sync.bridge import Bridge, described_by
from clusterconsensus.transport.base import Receiver

LockKind = Literal["lock", "semaphore", "rwlock", "election"]


class _NoTransport:
    """The transport of a member that has no peers."""

    def __init__(self, settings: Settings) -> None:
        self.max_message_bytes = settings.max_message_bytes

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None: ...

    async def detach(self, cluster: str) -> None: ...

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None: ...

    def statistics(self) -> dict[str, int]:
        return {}


class TemporaryStore(Store):
    """An empty store for one test: a real member that opens no port and deletes its files on close.

    ::

        async with TemporaryStore() as store:
            await store.put("color", "red")

    Arguments:
        window: How much history is kept.
        settings: The member's limits and timeouts.
    """

    def __init__(
        self, *, window: HistoryRetention | None = None, settings: Settings | None = None
    ) -> None:
        self._root = os.path.join(tempfile.gettempdir(), f"clusterconsensus-{uuid.uuid4().hex}")
        self._cleanup = contextlib.ExitStack()
        super().__init__(
            "test",
            members={"test": "local"},
            directory=os.path.join(self._root, "data"),
            window=window,
            settings=settings,
            transport=_NoTransport(settings or Settings()),
        )

    async def start(self) -> None:
        """Start the member and wait until it is ready."""
        with contextlib.ExitStack() as cleanup:
            with contextlib.suppress(FileExistsError):  # a second start fails below
                os.mkdir(self._root, 0o700)
                cleanup.callback(shutil.rmtree, self._root, ignore_errors=True)
            await super().start()
            self._cleanup = cleanup.pop_all()
        try:
            await self.participant.wait_for_master()
        except BaseException:
            await self.aclose()
            raise

    async def aclose(self) -> None:
        """Stop the member and delete its files."""
        with self._cleanup:
            await super().aclose()

    async def lose_lock(self, name: Text, *, kind: LockKind = "lock") -> None:
        """Make the holder of a lock lose it, as if its lease had expired.

        Returns when the holder has been notified. Of several holders, the oldest loses the lock.

        Arguments:
            name: The lock's name.
            kind: ``"lock"``, ``"semaphore"``, ``"rwlock"`` or ``"election"``.

        Raises:
            LookupError: the lock is not held.
        """
        prefix = b"%s/%s/" % (kind.encode(), encoded(name))
        queue = [kv for kv in (await self.range(prefix)).kvs if b"/" not in kv.key[len(prefix) :]]
        if not queue:
            raise LookupError(f"{kind} {name!r} is not held")
        await self._expire([min(queue, key=lambda kv: kv.create_revision).lease])

    async def expire_leases(self) -> None:
        """End all leases, as a long outage would.

        All locks and queue claims are lost, and keys that have a lease or a TTL are deleted.
        """
        await self._expire(await self.participant.read(lambda _: list(self.state.leases)))

    async def _expire(self, ids: list[int]) -> None:
        async def revoke(id: int) -> None:
            with contextlib.suppress(LeaseNotFoundError):
                await self.change(RevokeLease(id))

        async def expire() -> None:
            for lease in filter(None, [self.internals.keeper.granted.get(id) for id in ids]):
                lease.lose("the test ended it")  # as on a real expiry, the holder learns first
            for id in ids:
                await revoke(id)

        await asyncio.shield(expire())  # the caller may be a holder, which is cancelled


@described_by(TemporaryStore)
class BlockingTemporaryStore(sync.Store):
    """``TemporaryStore`` for tests without an event loop.

    ::

        with BlockingTemporaryStore() as store:
            store.put("color", "red")
    """

    def __init__(
        self, *, window: HistoryRetention | None = None, settings: Settings | None = None
    ) -> None:
        self._store = TemporaryStore(window=window, settings=settings)
        sync.BaseStore.__init__(self, Bridge[Store](self._store, "the temporary store", None))

    def lose_lock(self, name: Text, *, kind: LockKind = "lock") -> None:
        self._call(lambda: self._store.lose_lock(name, kind=kind))

    def expire_leases(self) -> None:
        self._call(self._store.expire_leases)
