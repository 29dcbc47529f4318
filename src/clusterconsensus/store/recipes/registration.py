"""The key of a member of a group, or of a party of a double barrier."""

import asyncio
import logging
from functools import partial

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.keeper import CLOSED
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.model.atomic_operations import Applied, PutExpiring
from clusterconsensus.store.recipes.lease_guard import monitor_key, obtain

logger = logging.getLogger("clusterconsensus.store")


class Registration:
    """A key on a lease. From ``enter`` to ``leave`` it is put again whenever it is lost."""

    _lease: Acquisition

    def __init__(self, store: KeyStore, key: bytes, data: bytes, ttl: int) -> None:
        self._store = store
        self._key = key
        self._data = data
        self._ttl = ttl
        self._is_in_use = False
        self._rejoining: asyncio.Task[None] | None = None

    async def enter(self, timeout: float | None) -> None:
        """Put the key. A call that fails or is cancelled leaves nothing behind."""
        if self._is_in_use:
            raise RuntimeError("this object is already in use; create one for each member")
        self._is_in_use = True
        try:
            await self._join(timeout)
        except BaseException:
            self._is_in_use = False
            raise

    def leave(self) -> Acquisition:
        """Begin to delete the key, and return its acquisition, whose end the caller can await."""
        self._is_in_use = False
        if self._rejoining is not None:
            self._rejoining.cancel()
        if not self._lease.is_inherited:  # a forked child leaves the key to its parent
            self._lease.end_soon()
        return self._lease

    async def _join(self, timeout: float | None) -> None:
        """Put the key under a new lease, and arrange to rejoin when that is lost."""
        self._lease = await obtain(self._store, self._ttl, partial(self._attempt, timeout))
        self._lease.on_lost(self._on_lost)

    async def _attempt(self, timeout: float | None, lease: Acquisition) -> Acquisition:
        put = PutExpiring(self._key, self._data, lease.requested_id, lease.ttl)
        result = await lease.request(put, Applied, timeout)
        monitor_key(self._store, lease, self._key, result.revision)
        return lease

    def _on_lost(self) -> None:
        if self._lease.loss != CLOSED:
            self._rejoining = self._store.spawn(self._rejoin())

    async def _rejoin(self) -> None:
        """Put the key again after a loss, and retry until that succeeds or the store closes."""
        self._lease.end_soon()  # the store may still have the lost lease
        while True:
            try:
                return await self._join(None)
            except ParticipantClosedError:
                # Give up only if this store object is closing, and not just the member behind it.
                if self._store.internals.keeper.is_closing:
                    return None
            except ConsensusError as error:
                logger.debug("failed to rejoin as %r: %s", self._key, error)
            retry_seconds = min(1.0, self._ttl / 10)
            await asyncio.sleep(retry_seconds)
